// This test replaces the process's clock, so it has a file of its own.
import assert from "node:assert/strict";
import { it } from "node:test";
import { Cable, client, numbered, outcome, setUp, until } from "./support.js";

it("a worker hands back what it had pulled before its machine was suspended", async (t) => {
  const { topic } = await setUp(t, { settings: { ack_timeout_ms: "1h" } });
  const cable = await Cable.lay();
  const db = await client(t, cable.url);
  await db.publishMany(topic, numbered(2));
  await until(async () => (await db.countPending(topic)) === 0);
  const now = Date.now.bind(Date);
  let pullsAtSuspend = 0;
  let pullsAtNextStart = 0;
  function handler() {
    if (pullsAtSuspend) {
      pullsAtNextStart = cable.requests("pull");
      return;
    }
    pullsAtSuspend = cable.requests("pull");
    t.mock.method(Date, "now", () => now() + 1000);
  }
  const worker = db.worker(topic, "g", handler, { concurrency: 2 });
  await outcome(db, topic, "e1", "acked");
  await worker.close();
  assert(pullsAtNextStart > pullsAtSuspend);
});
