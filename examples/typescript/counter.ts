// Increments a counter exactly once for each line of the input, and prints the new value.
// Usage: npm ci && npm run build && seq 3 | node dist/counter.js HOST:PORT,HOST:PORT,HOST:PORT
import { randomBytes } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { type Metadata, createChannel, createClient } from "nice-grpc";
import { type DeepPartial, KvDefinition, type Txn, type TxnResponse } from "./generated/understudy/v1/kv.js";

// A node that was down for long may be the next primary.
const options = { "grpc.max_reconnect_backoff_ms": 1000 };
const channels = process.argv[2].split(",").map((address) => createChannel(address, undefined, options));
const nodes = channels.map((channel) => createClient(KvDefinition, channel));
// The program stays with one node until a call fails there. Each node forwards to the primary.
let current = 0;

/** All attempts have the same request id, so the write takes effect once. After an error, it may have taken effect. */
async function write(txn: DeepPartial<Txn>): Promise<TxnResponse> {
  const request = { requestId: randomBytes(16), txn };
  for (const began = Date.now(); ; await sleep(50)) {
    let isFinal = false;
    const onTrailer = (trailer: Metadata): void => void (isFinal = trailer.has("grpc-retry-pushback-ms"));
    // Only a timeout finds a frozen node. It grows, so that a slow commit succeeds too.
    const signal = AbortSignal.timeout(1000 + Math.round((Date.now() - began) / 4));
    const node = current;
    try {
      return await nodes[node].txn(request, { signal, onTrailer });
    } catch (error) {
      if (isFinal || Date.now() > began + 60_000) throw error;
      current = (node + 1) % nodes.length;
    }
  }
}

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
while (!(await lines.next()).done) {
  const { results } = await write({ then: [{ increment: { key: Buffer.from("counter"), by: 1n } }] });
  console.log(results[0].increment!.value.toString());
}
channels.forEach((channel) => channel.close());
