"""A web service with sessions, a rate limit, a cache, pages, payments and a queue. Its login checks no password.

pip install flask gunicorn
gunicorn --preload --workers 2 shop:app
python shop.py    # a worker, which prints the receipts
"""

import logging
import secrets
import time
from collections.abc import Callable

from flask import Flask, Response, abort, jsonify, request

import understudy
from understudy import compare, step
from understudy.tuples import pack
from understudy.tuples import range as under

REQUESTS_A_MINUTE = 100
PAGE_SIZE = 10

app = Flask(__name__)
# In an outage, a call must give up before gunicorn kills its worker, after 30 seconds.
db = understudy.Client(timeout=20)
log = logging.getLogger(__name__)


def log_in(user: str) -> str:
    session = secrets.token_hex(16)
    db.put(pack(("session", session)), user, ttl=3600)
    return session


def is_within_rate(user: str, most: int) -> bool:
    return db.increment(pack(("rate", user)), ttl=60) <= most


def cached(key: bytes, compute: Callable[[], bytes]) -> bytes:
    if (value := db.get(key)) is None:
        value = compute()
        db.put(key, value, ttl=5, durability="off")
    return value


def page(keys: understudy.Range, cursor: str, size: int) -> tuple[list[bytes], str | None]:
    entries = list(db.scan(keys, after=bytes.fromhex(cursor), limit=size))
    return [entry.value for entry in entries], entries[-1].key.hex() if len(entries) == size else None


def pay(tx: understudy.Transaction, user: str, payment: str, cents: int) -> int:
    if paid := tx.get(pack(("payment", user, payment))):
        return int(paid)
    tx.put(pack(("payment", user, payment)), str(cents))
    tx.increment(pack(("spent", user)), cents)
    tx.put(pack(("job", user, payment)), f"{user} has paid {cents}")
    return cents


def work_off(handle: Callable[[bytes], object], attempts: int = 5, delay: float = 10) -> None:
    with db.lease(ttl=10) as lease:
        for job in db.scan(under(("job",))):
            claim, tries = pack(("claim", job.key)), pack(("tries", job.key, job.version.lsn))
            is_same = compare.version(job.key, "==", job.version)
            take = [step.increment(tries), step.put(claim, "", lease=lease.id)]
            if not (claimed := db.txn(when=[is_same, compare.absent(claim)], then=take)):
                continue

            finish = [step.delete(job.key), step.delete(tries), step.delete(claim)]
            if claimed.results[0] > attempts:
                finish.append(step.put(pack(("failed", job.key)), job.value))
            else:
                try:
                    handle(job.value)
                except Exception:
                    log.exception("a job has failed")
                    db.put(claim, "", ttl=delay, when=[compare.version(claim, "==", claimed.position)])
                    continue
            db.txn(when=[is_same], then=finish, otherwise=[step.delete(tries)])


def work(handle: Callable[[bytes], object]) -> None:
    while True:
        try:
            with db.watch(under(("job",)), under(("claim",))) as changes:
                work_off(handle)
                next(changes)
        except understudy.Error:
            log.exception("the worker starts again")
            time.sleep(1)


def caller() -> str:
    user = db.get(pack(("session", request.cookies.get("session", ""))))
    if user is None:
        abort(401)
    if not is_within_rate(user.decode(), REQUESTS_A_MINUTE):
        abort(429)
    return user.decode()


@app.post("/login")
def post_login() -> Response:
    response = jsonify()
    response.set_cookie("session", log_in(request.form["user"]), httponly=True, samesite="Strict")
    return response


@app.put("/payments/<payment>")
def put_payment(payment: str) -> Response:
    """The browser chooses the id, so it may repeat the request."""
    user = caller()
    cents = request.form.get("cents", 0, type=int)
    if not 0 < cents < 10**9:
        abort(400)
    return jsonify(cents=db.transact(lambda tx: pay(tx, user, payment, cents)))


@app.get("/payments")
def get_payments() -> Response:
    try:
        payments, cursor = page(under(("payment", caller())), request.args.get("cursor", ""), PAGE_SIZE)
    except ValueError:
        abort(400)
    return jsonify(cents=[int(cents) for cents in payments], cursor=cursor)


@app.get("/revenue")
def get_revenue() -> Response:
    def total() -> bytes:
        return b"%d" % sum(int(entry.value) for entry in db.scan(under(("spent",))))

    caller()
    return jsonify(cents=int(cached(pack(("cache", "revenue")), total)))


@app.errorhandler(understudy.Unavailable)
@app.errorhandler(understudy.OutcomeUnknown)
def try_again(_: Exception) -> tuple[str, int]:
    return "try again", 503


if __name__ == "__main__":
    work(lambda receipt: print(receipt.decode(), flush=True))
