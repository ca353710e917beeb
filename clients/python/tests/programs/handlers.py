"""Uses the client inside one of its calls, as a signal handler does."""

import sys

import understudy

db = understudy.Client()
places = set()


def handle(frame, event, _):
    place = (frame.f_code, frame.f_lasti)
    if event == "c_return" and frame.f_globals["__name__"].startswith("understudy") and place not in places:
        places.add(place)
        db.increment("n")


db.put("n", "0")
sys.setprofile(handle)
db.put("k", "v")
sys.setprofile(None)
assert int(db.get("n")) == len(places) > 5
print("done")
