// Each use of extra tries, against a frozen node and against a slow one.
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { describe, it, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ChronosError, connect } from "../src/index.js";
import { Link } from "../src/link.js";
import { ExtraTries } from "../src/tries.js";
import {
  Cable,
  client,
  fails,
  gate,
  intercept,
  numbered,
  outcome,
  setUp,
  until,
} from "./support.js";

async function cabled(t: TestContext, timeout = "2m") {
  const { topic } = await setUp(t);
  const cable = await Cable.lay();
  return { cable, topic, db: await client(t, cable.url, { timeout }) };
}

/** Run one long job, and return once its lease is being renewed. */
async function working(t: TestContext) {
  const { open, opened } = gate();
  t.after(open);
  const { cable, topic, db } = await cabled(t);
  const errors: unknown[] = [];
  await db.publish(topic, { json: 1 });
  db.worker(topic, "g", () => opened, { pullWait: "1s", onError: (error) => errors.push(error) });
  await until(() => cable.requests("extend") > 1);
  return { cable, errors };
}

describe("extra tries", { concurrency: true }, () => {
  it("are refilled by successes", () => {
    const tries = new ExtraTries();
    const spend = () => Array.from({ length: 20 }).filter(() => tries.take()).length;
    assert.deepEqual([spend(), spend()], [4, 0]);
    for (let n = 0; n < 100; n++) tries.succeeded(performance.now());
    assert.equal(spend(), 4);
  });

  it("cost a frozen node at most five connections of a new client", async () => {
    const cable = await Cable.lay();
    cable.state = "silent";
    await fails(connect(cable.url, { timeout: "8s" }), "timeout");
    assert(cable.connections <= 5, `${cable.connections} connections`);
  });

  it("leave a new client its first connection to a slow node", async (t) => {
    const cable = await Cable.lay();
    cable.delayMs = 4000;
    await client(t, cable.url);
    assert(cable.connections <= 5, `${cable.connections} connections`);
  });

  it("get a publish past a frozen connection", async (t) => {
    const { cable, topic, db } = await cabled(t, "11s");
    cable.forget();
    await db.publish(topic, { json: 1 });
  });

  it("do not repeat a publish that replaces", async (t) => {
    const { cable, topic, db } = await cabled(t);
    cable.delayMs = 1500;
    await db.publish(topic, { id: "a", json: 1 }, { replace: true });
    assert.equal(cable.requests("batch"), 1);
  });

  it("do not repeat a publish to a topic that forgets its ids", async (t) => {
    const { cable, topic, db } = await cabled(t);
    await db.updateTopic(topic, { settings: { dedup_window_ms: 0 } });
    cable.delayMs = 2500;
    await db.publish(topic, { json: 1 });
    assert.equal(cable.requests("batch"), 1);
  });

  it("stop once a node is known to publish slowly", async (t) => {
    const { cable, topic, db } = await cabled(t);
    cable.delayMs = 2500;
    await db.publish(topic, { json: 1 });
    const before = cable.requests("batch");
    await db.publish(topic, { json: 2 });
    assert.equal(cable.requests("batch"), before + 1);
  });

  it("prefer the answer of the try that has stored the event", async () => {
    const { open, opened } = gate();
    const attempt = (_: AbortSignal, isExtra: boolean) => {
      if (isExtra) setImmediate(open);
      return isExtra ? Promise.resolve("duplicate") : opened.then(() => "stored");
    };
    const doubts = (answer: string) => answer === "duplicate";
    assert.equal(await new ExtraTries().race(attempt, { doubts }), "stored");
  });

  it("call no new event a duplicate because its request has one", async (t) => {
    const { cable, topic, db } = await cabled(t);
    const known = { id: "known", json: 1 };
    await (await client(t)).publish(topic, known);
    cable.delayMs = 2500;
    const results = await db.publishMany(topic, [known, { id: "new", json: 2 }]);
    assert.deepEqual(
      results.map(({ duplicate }) => duplicate),
      [true, false],
    );
  });

  it("call no new event a duplicate because its first response is late", async (t) => {
    const { cable, topic, db } = await cabled(t);
    cable.delayMs = 4000;
    const published = db.publish(topic, { id: "new", json: 1 });
    await until(() => cable.delayed > 0);
    cable.delayMs = 0;
    assert.equal((await published).duplicate, false);
  });

  it("wait for an open try that may have stored what a failed one has not", async () => {
    const { open, opened } = gate();
    const attempt = async (_: AbortSignal, isExtra: boolean) => {
      if (isExtra) open();
      await opened;
      if (isExtra) return sleep(50, "stored");
      throw new ChronosError("connection_lost", "status 502", { retryable: true });
    };
    assert.equal(await new ExtraTries().race(attempt, { doubtsError: () => true }), "stored");
  });

  it("get a duplicate past a frozen connection if its partition takes a new event", async (t) => {
    const { cable, topic, db } = await cabled(t);
    await db.publishMany(topic, numbered(1));
    cable.forget();
    const beganAt = performance.now();
    await db.publishMany(topic, numbered(2));
    assert(performance.now() - beganAt < 11_000);
  });

  it("get a duplicate past a frozen connection if it is older than the call", async (t) => {
    const { cable, topic, db } = await cabled(t);
    await (await client(t)).publishMany(topic, numbered(1));
    await sleep(3000);
    cable.forget();
    const beganAt = performance.now();
    const [result] = await db.publishMany(topic, numbered(1));
    assert.equal(result?.duplicate, true);
    assert(!("age_ms" in result));
    assert(performance.now() - beganAt < 11_000);
  });

  for (const [name, id, age_ms, offset] of [
    ["do not wait for the first try if the original is older", "a", 60_000, 2],
    ["do not wait for the first try if the client has made up the id", undefined, 0, 2],
    ["wait for the first try if the original is as young as the call", "a", 400, 1],
    ["wait for the first try if the node does not tell the original's age", "a", undefined, 1],
  ] as const) {
    it(name, async (t) => {
      const { topic } = await setUp(t);
      const { open, opened } = gate();
      let tries = 0;
      // The offset tells whose answer the call has returned.
      const url = await intercept({}, async (path) => {
        if (!path.includes("/batch")) return undefined;
        const isFirst = ++tries === 1;
        if (isFirst) await opened;
        else if (offset === 1) setTimeout(open, 300);
        const found = isFirst
          ? { offset: 1, duplicate: false }
          : { offset: 2, duplicate: true, age_ms };
        return [200, JSON.stringify({ results: [{ message_id: "a", partition: 0, ...found }] })];
      });
      const result = await (await client(t, url)).publish(topic, { id, json: 1 });
      assert.equal(result.offset, offset);
      assert.equal(result.duplicate, age_ms === 60_000);
    });
  }

  it("get an ack past a frozen connection", async (t) => {
    const { cable, topic, db } = await cabled(t);
    const direct = await client(t);
    await db.publishMany(topic, numbered(1));
    let endedAt = 0;
    db.worker(topic, "g", () => {
      cable.forget();
      endedAt = performance.now();
    });
    await outcome(direct, topic, "e0", "acked");
    assert(performance.now() - endedAt < 11_000);
  });

  it("get pulls past a node that a balancer keeps choosing", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publishMany(topic, numbered(8));
    let pulls = 0;
    const url = await intercept({}, (path) =>
      path.endsWith("/pull") && pulls++ % 2 === 0
        ? new Promise(() => undefined)
        : Promise.resolve(undefined),
    );
    const attempts: number[] = [];
    const errors: unknown[] = [];
    const onError = (error: unknown) => errors.push(error);
    const options = { concurrency: 1, prefetch: 0, pullWait: "2s", onError };
    (await client(t, url)).worker(
      topic,
      "g",
      ({ attempt }) => void attempts.push(attempt),
      options,
    );
    await until(() => attempts.length === 8);
    assert.deepEqual(new Set(attempts), new Set([1]));
    assert(errors.length < 4, `${errors.length} pulls took their whole time`);
  });

  it("leave a slow node the time to answer a pull after a silence", async (t) => {
    const { cable, topic, db } = await cabled(t);
    await db.publishMany(topic, numbered(1));
    cable.swallows = "pull";
    const { open, opened } = gate();
    const onError = () => Object.assign(cable, { swallows: undefined, delayMs: 4200 });
    db.worker(topic, "g", open, { pullWait: "3s", onError });
    await opened;
  });

  it("get a renewal past a frozen connection", async (t) => {
    const { cable, errors } = await working(t);
    cable.forget();
    const before = cable.requests("extend");
    await sleep(11_000);
    assert(cable.requests("extend") > before + 2);
    assert.deepEqual(errors, []);
  });

  it("cost a frozen node at most five connections of a worker", async (t) => {
    const { cable } = await working(t);
    cable.state = "silent";
    const before = cable.connections;
    await sleep(11_000);
    const opened = cable.connections - before;
    cable.cut();
    assert(opened <= 5, `${opened} connections`);
  });

  it("leave a worker its connection to a slow node", async (t) => {
    const { cable, errors } = await working(t);
    cable.delayMs = 2000;
    await sleep(6000);
    const before = cable.connections;
    await sleep(5000);
    assert.equal(cable.connections, before);
    assert.deepEqual(errors, []);
  });

  it("are not needed for a poll whose response keeps arriving", async (t) => {
    async function trickle(response: http.ServerResponse) {
      for (let n = 0; n < 20; n++) await sleep(200, response.write("x"));
      response.end();
    }
    const server = http.createServer((_, response) => void trickle(response));
    await once(server.listen(0, "127.0.0.1"), "listening");
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    const link = new Link(url, undefined, undefined);
    t.after(() => [server, link].forEach((one) => void one.close()));
    const poll = { method: "GET", target: "/", body: undefined, signal: undefined };
    assert.equal((await link.exchange({ ...poll, purpose: "polls" }, 3000)).text.length, 20);
  });
});
