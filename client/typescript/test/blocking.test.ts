// This test blocks the event loop, so it has a file of its own.
import assert from "node:assert/strict";
import { it } from "node:test";
import type { ChronosError, Delivery } from "../src/index.js";
import { gate, numbered, outcome, setUp } from "./support.js";

it("calls that together block for a whole lease are each reported once, and acked", async (t) => {
  const { db, topic } = await setUp(t, { settings: { ack_timeout_ms: 4000 } });
  await db.publishMany(topic, numbered(2));
  const { open, opened } = gate();
  const reports: string[] = [];
  const onError = (error: unknown, event?: Delivery) =>
    reports.push(`${String(event?.id)} ${(error as ChronosError).code}`);
  let calls = 0;
  async function handler() {
    if (++calls === 2) open();
    await opened;
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2100);
  }
  const worker = db.worker(topic, "g", handler, { concurrency: 2, onError });
  await opened;
  await worker.close();
  await outcome(db, topic, "e1", "acked");
  assert.deepEqual(reports.sort(), ["e0 lease_lost", "e1 lease_lost"]);
});
