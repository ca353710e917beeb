"""mypy checks that an application can name every type, and gets no `Any`."""

from typing_extensions import assert_type

import understudy
from understudy import Commit, Entry, Position, compare, prefix, step


def blocking(db: understudy.Client, durability: understudy.Durability, consistency: understudy.Consistency) -> None:
    when: list[understudy.Compare] = [compare.absent("k")]
    then: list[understudy.Step] = [step.put("k", "v")]
    assert_type(db.txn(when=when, then=then, durability=durability), understudy.Outcome)
    assert_type(db.get("k", consistency=consistency), bytes | None)
    assert_type(db.transact(lambda tx: tx.get("k")), bytes | None)
    assert_type(list(db.scan(prefix("k"))), list[Entry])

    with db.lock("door") as lock, db.watch("k", after=Position.parse("0/1@1")) as watch:
        assert_type(lock.lease.id, int)
        assert_type(watch.poll(1), Commit | None)


async def awaited(db: understudy.asyncio.Client) -> None:
    async with db.election("chief", "a") as election, await db.consume("feed") as consumer:
        assert_type(election.guard, understudy.Compare)
        assert_type([commit async for commit in consumer], list[Commit])
