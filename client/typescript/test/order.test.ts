// Generated streams, of which the node refuses some events. The others keep their order.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { client, fails, intercept, numbered, setUp } from "./support.js";

const OVERLOADED = JSON.stringify({ code: "overloaded", detail: "slow down", retryable: true });

function seeded(seed: number): () => number {
  let state = 7919 * seed;
  return () => (state = (state * 48_271) % 2_147_483_647) / 2_147_483_647;
}

describe("a stream with refusals keeps its order", { concurrency: true }, () => {
  for (const seed of [1, 2, 3, 4]) {
    it(`with seed ${seed}`, async (t) => {
      const random = seeded(seed);
      const settings = { max_delay_ms: "1d", max_pending: 8 };
      const { db, topic } = await setUp(t, { partitions: 1 + (seed % 2), settings });
      const events = numbered(60).map((event) => {
        const code = (["conflict", "invalid_argument"] as const)[Math.floor(20 * random())];
        const after = code === "invalid_argument" ? "9d" : "300ms";
        return { event: { ...event, after }, code };
      });
      for (const { event, code } of events) {
        if (code === "conflict") await db.publish(topic, { id: event.id, json: "other" });
      }
      const url = await intercept({}, (path) => {
        const isRefused = path.includes("/batch") && random() < 0.1;
        return Promise.resolve(isRefused ? [503, OVERLOADED] : undefined);
      });
      const far = await client(t, url);
      const results = await Promise.all(
        events.map(async ({ event, code }) => {
          const call = far.publish(topic, event);
          return code ? fails(call, code).then(() => []) : [await call];
        }),
      );
      const last = new Map<number, number>();
      for (const { id, partition, offset } of results.flat()) {
        assert(offset > (last.get(partition) ?? -1), `${id} has overtaken an earlier event`);
        last.set(partition, offset);
      }
    });
  }
});
