"""Uses Understudy through aetcd, a client that was written for etcd.

Usage: python etcd_api.py HOST:PORT, with the address that a node has in --etcd-listen.
"""

import asyncio
import sys

import aetcd


async def main(host: str, port: int) -> None:
    async with aetcd.Client(host, port) as client:
        first = await client.put(b"color", b"green")
        print("replaced:", await client.replace(b"color", b"green", b"red"))
        print("replaced again:", await client.replace(b"color", b"green", b"blue"))

        # A key with a lease disappears when its owner no longer renews the lease.
        lease = await client.lease(60)
        await client.put(b"color/owner", b"ann", lease=lease)
        await lease.refresh()
        print("keys:", [item.key.decode() for item in await client.get_prefix(b"color")])
        await lease.revoke()

        async with client.lock(b"door") as lock:
            print("locked:", await lock.is_acquired())

        # Revisions have gaps, but the next number is still the right start for a watch.
        watch = await client.watch_prefix(b"color", start_revision=first.header.revision + 1)
        async for event in watch:
            print(event.kind, event.kv.key.decode(), event.kv.value.decode())
            if event.kind == aetcd.EventKind.DELETE:
                break
        await watch.cancel()


if __name__ == "__main__":
    address, _, number = sys.argv[1].rpartition(":")
    asyncio.run(main(address, int(number)))
