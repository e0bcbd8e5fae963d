// A worker beside other things: in a program that does not watch it, and behind a proxy.
import assert from "node:assert/strict";
import type http from "node:http";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { ChronosError, Client } from "../src/index.js";
import { performance } from "../src/timers.js";
import { client, fails, gate, intercept, outcome, setUp, until } from "./support.js";

describe("a worker", () => {
  it("only reports a hanging call, unless the program uses `closed`", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publish(topic, { id: "a", json: 1 });
    const codes: string[] = [];
    const now = performance.now.bind(performance);
    const onError = (error: unknown) => {
      if (codes.length === 0) t.mock.method(performance, "now", () => now() + 31_000);
      codes.push((error as ChronosError).code);
    };
    const worker = db.worker(topic, "g", () => gate().opened, { timeout: "10ms", onError });
    await until(() => codes.includes("worker_stuck"));
    assert.deepEqual(codes, ["timeout", "worker_stuck"]);
    await fails(worker.closed, "worker_stuck");
  });
});

describe("an idle pull", { concurrency: true }, () => {
  for (const [name, headers, pullWait, expected] of [
    ["waits long by default", {}, undefined, 15_000],
    ["waits briefly behind a proxy that names itself", { server: "nginx" }, undefined, 1000],
    ["waits as long as `pullWait` says", { server: "nginx" }, "4s", 4000],
  ] as const) {
    it(name, async (t) => {
      const { topic } = await setUp(t);
      const { url, waitsMs } = await proxy(headers);
      (await client(t, url)).worker(topic, "g", () => undefined, { pullWait });
      assert.equal(await until(() => waitsMs[0]), expected);
    });
  }

  it("waits less after a proxy's timeout", async (t) => {
    const { topic } = await setUp(t);
    const { url, waitsMs } = await proxy({});
    (await client(t, url)).worker(topic, "g", () => undefined, { onError: () => undefined });
    assert((await until(() => waitsMs[1])) < 15_000);
  });
});

describe("a worker whose pulls leave out partitions", { concurrency: true }, () => {
  // Only the last node reaches all leaders. During each pull, another request finds its own node.
  for (const [serving, expected] of [
    [0, [0, 1, 2]],
    [1, [0, 1, 2]],
    [2, [0, 2]],
  ] as const) {
    it(`asks each node once, while other requests move to node ${serving}`, async (t) => {
      const { db, topic } = await setUp(t);
      await db.publish(topic, { id: "a", json: 1 });
      const asked: number[] = [];
      const node = (index: number) =>
        intercept({}, async (path) => {
          if (path.endsWith(topic)) return index === serving ? undefined : [503, ""];
          if (!path.endsWith("/pull")) return undefined;
          asked.push(index);
          if (index === 2) return undefined;
          await far.topic(topic);
          return [200, JSON.stringify({ events: [], unreachable: [0] })];
        });
      const far: Client = await client(t, (await Promise.all([0, 1, 2].map(node))).join());
      far.worker(topic, "g", () => undefined);
      await until(() => asked.length >= expected.length);
      assert.deepEqual(asked.slice(0, expected.length), expected);
      await outcome(db, topic, "a", "acked");
    });
  }
});

/** Start a proxy that answers each pull with 504 after a while, and records its wait. */
async function proxy(headers: http.OutgoingHttpHeaders) {
  const waitsMs: number[] = [];
  const url = await intercept(headers, async (path, body) => {
    if (!path.endsWith("/pull")) return undefined;
    waitsMs.push(parseInt((JSON.parse(body) as { wait: string }).wait));
    await sleep(1200);
    return [504, ""];
  });
  return { url, waitsMs };
}
