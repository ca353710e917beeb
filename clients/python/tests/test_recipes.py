"""Runs the functions of docs/guide/recipes.md."""

import re
from types import SimpleNamespace

import pytest
from support import ROOT, until

from understudy import prefix
from understudy.tuples import pack
from understudy.tuples import range as under


class DiedError(BaseException):
    """No recipe catches it."""


@pytest.fixture
def recipes(db):
    page = {}
    exec("\n".join(re.findall(r"```python\n(.*?)```", (ROOT / "docs/guide/recipes.md").read_text(), re.DOTALL)), page)
    with page["db"]:
        yield SimpleNamespace(**page)
    db.drop_slot("mail")


def add(db, recipes, email, city):
    return db.transact(lambda tx: recipes.add_user(tx, email, city))


def test_the_program_of_the_readme_sells_the_last_item_once(db):
    db.put("stock", "1")
    for _ in range(2):
        page = {}
        exec(re.search(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[1], page)
        page["db"].close()
    assert db.get_many(["stock", "sold", "session/ann"]) == [b"0", b"1", b"cart 7"]


def test_the_indexes_are_unique_and_find_by_city(db, recipes):
    assert [add(db, recipes, email, city) for email, city in ("ax", "by", "cx")] == [1, 2, 3]
    with pytest.raises(ValueError, match="taken"):
        add(db, recipes, "a", "z")
    assert [user["email"] for user in recipes.users_in("x")] == ["a", "c"]
    assert recipes.users_in("z") == []


def test_the_queue_delivers_again_only_after_its_worker_has_died(db, recipes):
    handled = []

    def die(job):
        recipes.work_off(handled.append)
        raise DiedError

    for number in (1, 2):
        db.put(pack(("job", number)), str(number))
    with pytest.raises(DiedError):
        recipes.work_off(die)
    assert handled == [b"2"]
    recipes.work_off(handled.append)
    assert handled == [b"2", b"1"]

    db.put(pack(("job", 3)), "first")
    recipes.work_off(lambda _: db.put(pack(("job", 3)), "again"))
    recipes.work_off(handled.append)
    assert handled[2:] == [b"again"]


def test_a_job_that_fails_waits_holds_up_no_other_and_is_set_aside(db, recipes):
    tried = []

    def handle(job):
        tried.append(job)
        assert job != b"bad"

    for number, job in enumerate(("bad", "good")):
        db.put(pack(("job", number)), job)
    recipes.work_off(handle, delay=3600)
    recipes.work_off(handle)
    assert tried == [b"bad", b"good"]

    db.delete(under(("claim",)))
    until(lambda: recipes.work_off(handle, attempts=2, delay=1) or not db.count(under(("job",))))
    assert tried[2:] == [b"bad"]
    assert [entry.value for entry in db.scan(prefix(""))] == [b"bad"]
    assert db.count(under(("failed",))) == 1


def test_a_job_that_replaces_a_failing_one_has_its_own_attempts(db, recipes):
    db.put(pack(("job", 1)), "bad")
    recipes.work_off(int, attempts=1, delay=3600)
    db.put(pack(("job", 1)), "mended")
    db.delete(under(("claim",)))

    handled = []
    recipes.work_off(handled.append, attempts=1)
    assert handled == [b"mended"]


def test_a_worker_goes_on_after_it_has_lost_its_lease(db, recipes, monkeypatch):
    def handle(job):
        if job == b"last":
            raise DiedError
        leases[-1].revoke()

    def lease(ttl):
        leases.append(db.lease(ttl))
        return leases[-1]

    leases = []
    monkeypatch.setattr(recipes.db, "lease", lease)
    for number, job in enumerate(("first", "last")):
        db.put(pack(("job", number)), job)
    with pytest.raises(DiedError):
        recipes.work(handle)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_after_a_key_stays_within_its_range(db, reverse):
    keys = sorted([b"a", b"b/1", b"b/2", b"b/3", b"c"], reverse=reverse)
    for key in keys:
        db.put(key, "")
    for place, cursor in enumerate([b"", *keys]):
        expected = [key for key in keys[place:] if key.startswith(b"b/")]
        options = {"after": cursor, "reverse": reverse}
        assert [entry.key for entry in db.scan(prefix("b/"), **options)] == expected
        pairs = db.transact(lambda tx, options=options: tx.scan(prefix("b/"), **options))
        assert [key for key, _ in pairs] == expected


def test_the_outbox_repeats_only_what_was_not_sent(db, recipes):
    tried = []

    def send(email):
        tried.append(email)
        if len(tried) in (2, 4):
            raise DiedError

    for email in "abc":
        add(db, recipes, email, "x")
    for _ in range(2):
        with pytest.raises(DiedError):
            recipes.relay(send)
    assert tried == [b"a", b"b", b"b", b"c"]


def test_the_cache_follows(db, recipes):
    db.put("price/tea", "3")
    copies = recipes.follow(prefix("price/"))
    assert next(copies) == {b"price/tea": b"3"}
    db.put("price/pot", "9")
    db.delete("price/tea")
    assert next(copies) == {b"price/tea": b"3", b"price/pot": b"9"}
    assert next(copies) == {b"price/pot": b"9"}
    copies.close()
