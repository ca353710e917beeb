// For each line of the input, increments a counter once under a lock, and prints the next value that a watch sees.
// Usage: npm ci && npm run build && seq 3 | node dist/main.js IP:PORT,IP:PORT,IP:PORT
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { ClientError, Status, createChannel, createClient } from "nice-grpc";
import { Compare, Durability, KvDefinition } from "./generated/understudy/v1/kv.js";
import type { Change, DeepPartial, Entry, Keys, Position, Txn, TxnResponse } from "./generated/understudy/v1/kv.js";
import { LeasesDefinition } from "./generated/understudy/v1/lease.js";

const channel = createChannel(`ipv4:${process.argv[2]}`, undefined, {
  // The recipe of docs/guide/grpc.md is the same in every language.
  "grpc.service_config": readFileSync(new URL("../../python/service_config.json", import.meta.url), "utf8"),
  "grpc.keepalive_time_ms": 1000,
  "grpc.keepalive_timeout_ms": 2000,
  "grpc.max_reconnect_backoff_ms": 1000,
});
const kv = createClient(KvDefinition, channel);
const leases = createClient(LeasesDefinition, channel);

const isOutage = (error: unknown): boolean =>
  error instanceof ClientError && [Status.UNAVAILABLE, Status.INTERNAL].includes(error.code);

/** Outlasts the retries of the channel. All attempts have the same request id, so the write takes effect once. */
async function once<T>(send: (requestId: Buffer) => Promise<T>): Promise<T> {
  const requestId = randomBytes(16);
  for (const end = Date.now() + 60_000; ; await sleep(100)) {
    try {
      return await send(requestId);
    } catch (error) {
      if (!isOutage(error) || Date.now() > end) throw error;
    }
  }
}

function run(txn: DeepPartial<Txn>): Promise<TxnResponse> {
  return once((requestId) => kv.txn({ requestId, txn, durability: Durability.DURABILITY_ON }));
}

/** Yields each change once. If its node fails, the watch resumes on another one. */
async function* watch(keys: Keys, after: Position | undefined): AsyncGenerator<Change, void> {
  for (; ; await sleep(100)) {
    try {
      for await (const message of kv.watch({ keys: [keys], after })) {
        yield* message.changes;
        after = message.position;
      }
    } catch (error) {
      if (!isOutage(error)) throw error;
    }
  }
}

/** Skips the application's own keys. A contender that was overwritten without its lease keeps its place. */
function isContender({ key, info }: Entry, prefix: Buffer): boolean {
  const rest = key.subarray(prefix.length).toString();
  return info!.lease ? /^-?[0-9a-f]+$/i.test(rest) : /^[0-9a-f]{16}$/i.test(rest) && info!.writeCount > 1n;
}

/** Waits for older contenders under `name/`. A paused holder can lose its lock, so each write needs the guard. */
async function withLock<T>(name: string, work: (guard: Compare) => Promise<T>): Promise<T> {
  const { lease } = await once((requestId) => leases.grant({ requestId, ttl: { seconds: 15n } }));
  const renewal = setInterval(() => void leases.keepAlive({ lease }).catch(console.error), 5000);
  try {
    const key = Buffer.from(`${name}/${lease.toString(16).padStart(16, "0")}`);
    const createdLsn = (await run({ then: [{ put: { key, lease } }] })).position!.lsn;
    const keys = { prefix: Buffer.from(`${name}/`) };
    for (;;) {
      const { results, position } = await run({ then: [{ range: { keys, keysOnly: true } }] });
      const queue = results[0].range!.entries.filter((entry) => isContender(entry, keys.prefix));
      if (!queue.some(({ info }) => info!.createdLsn === createdLsn)) throw new Error(`the lease for ${name} ended`);
      const older = queue.filter(({ info }) => info!.createdLsn < createdLsn);
      if (older.length === 0) return await work(Compare.create({ keys: { key }, createdLsn }));
      const stuck = older.find(({ info }) => !info!.lease && !info!.ttl);
      if (stuck) throw new Error(`the key ${stuck.key.toString()} blocks the lock and never expires; delete the key`);
      const wakeUp = watch(keys, position);
      await wakeUp.next();
      await wakeUp.return();
    }
  } finally {
    clearInterval(renewal);
    await once((requestId) => leases.revoke({ requestId, lease })).catch(console.error);
  }
}

const key = Buffer.from("visits");
const changes = watch({ key }, (await kv.get({ key })).readPosition);
for await (const line of createInterface({ input: process.stdin })) {
  const then = [{ increment: { key, by: 1n } }];
  const { succeeded } = await withLock("locks/visits", (guard) => run({ compares: [guard], then }));
  if (!succeeded) throw new Error(`the lock was lost, so "${line}" was not counted`);
  console.log((await changes.next()).value?.value?.toString());
}
await changes.return();
channel.close();
