import assert from "node:assert/strict";
import { describe, it, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Handler } from "../src/index.js";
import { all, Cable, client, fails, gate, intercept, numbered, setUp, until } from "./support.js";

const quiet = { onError: () => undefined };

/** Run one job, which has one attempt, and return its outcome. */
async function outcomeOf(t: TestContext, handler: Handler) {
  const { db, topic } = await setUp(t, { settings: { max_attempts: 1 } });
  const sent = await db.publish(topic, { json: 0 });
  db.worker(topic, "g", handler, quiet);
  const [outcome] = (await db.wait(topic, sent.id, { place: sent })).groups;
  assert(outcome);
  return outcome;
}

describe("a job", { concurrency: true }, () => {
  it("has the result that it had when it was reported, with all its digits", async (t) => {
    const { status, result } = await outcomeOf(t, (_event, { report }) => {
      const value = { id: 2n ** 70n };
      report("succeeded", { result: value });
      value.id = 0n;
    });
    assert.deepEqual([status, result], ["succeeded", { id: 2n ** 70n }]);
  });

  it("gets no result from its handler's return value", async (t) => {
    assert.equal((await outcomeOf(t, () => "secret")).result, null);
  });

  it("can fail without becoming a dead letter", async (t) => {
    const { status, state, failures } = await outcomeOf(t, (_event, { report }) =>
      report("failed", { error: new RangeError("no") }),
    );
    assert.deepEqual([status, state, failures[0]?.error_type], ["failed", "acked", "RangeError"]);
  });

  it("has failed if its handler throws after a report", async (t) => {
    const { state } = await outcomeOf(t, (_event, { report }) => {
      report("succeeded", { result: 1 });
      throw new Error("later");
    });
    assert.equal(state, "dead");
  });

  const mistakes: [RegExp, Handler][] = [
    [/limit is 1048576/, (_, job) => job.report("succeeded", { result: "é".repeat(600_000) })],
    [/only a success has a result/, (_, job) => job.report("failed", { result: 1 })],
    [/must be one of/, (_, job) => job.report("lost" as "failed")],
    [/limit is 4096/, (_, job) => job.progress("x".repeat(5000))],
    [/cannot hold/, (_, job) => job.progress(undefined)],
  ];
  for (const [message, handler] of mistakes) {
    it(`gets the error ${message.source} in its handler`, async (t) => {
      assert.match(String((await outcomeOf(t, handler)).failures[0]?.reason), message);
    });
  }

  it("keeps its result among equal ones, and is listed if it fails", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publishMany(topic, numbered(40));
    const handler: Handler = ({ id }, { report }) =>
      id === "e7" ? report("failed") : report("succeeded", { result: true });
    db.worker(topic, "g", handler, { concurrency: 40 });
    const stories = await Promise.all(numbered(40).map(({ id }) => db.wait(topic, id)));
    assert.equal(stories.filter(({ groups }) => groups[0]?.result === true).length, 39);
    const failed = await all(db.groupEvents(topic, "g", { status: ["failed", "lost"] }));
    assert.deepEqual(
      failed.map(({ id }) => id),
      ["e7"],
    );
  });

  it("sends few of its values of progress, and the last one again", async (t) => {
    const { db, topic } = await setUp(t);
    const sent: unknown[] = [];
    // The first request for each value is lost, as the value is with a leader.
    const url = await intercept({}, (path, body) => {
      if (!path.endsWith("/progress")) return Promise.resolve(undefined);
      const { progress } = JSON.parse(body) as { progress: unknown };
      const isNew = !sent.includes(progress);
      sent.push(progress);
      return Promise.resolve(isNew ? [204, ""] : undefined);
    });
    const end = gate();
    await db.publish(topic, { id: "a", json: 0 });
    (await client(t, url)).worker(topic, "g", async (_event, { progress }) => {
      for (let n = 0; n <= 1000; n++) progress(n);
      await end.opened;
    });
    await until(async () => (await db.story(topic, "a"))?.groups[0]?.progress === 1000);
    end.open();
    assert.deepEqual([...new Set(sent)], [0, 1000]);
  });
});

describe("a wait", { concurrency: true }, () => {
  it("goes on through an outage, and does not poll", async (t) => {
    const { db, topic } = await setUp(t);
    const cable = await Cable.lay();
    await db.publish(topic, { id: "a", json: 0, after: "1h" });
    const waiting = (await client(t, cable.url, { timeout: "5s" })).wait(topic, "a");
    await until(() => cable.requests("story") >= 2);
    await sleep(1000);
    assert.equal(cable.requests("story"), 2);
    cable.cut();
    await db.cancel(topic, "a");
    await sleep(6000);
    cable.state = "up";
    assert.equal((await waiting).status, "cancelled");
  });

  it("follows a job that is retried under its id", async (t) => {
    const { db, topic } = await setUp(t);
    const cable = await Cable.lay();
    await db.publish(topic, { id: "a", json: 1 });
    const waiting = (await client(t, cable.url)).wait(topic, "a");
    await until(() => cable.requests("story") >= 2);
    db.worker(topic, "g", async ({ json }, { report }) => {
      if (json === 1)
        await db.publish(topic, { id: "a", json: 2, after: "300ms" }, { replace: true });
      report(json === 1 ? "retried" : "ignored");
    });
    assert.equal((await waiting).status, "ignored");
  });

  it("ends at its timeout, by its signal, with its client, or without its event", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publish(topic, { id: "a", json: 0 });
    await fails(db.wait(topic, "a", { timeout: "200ms" }), "timeout", /not known to have ended/);
    const signal = AbortSignal.timeout(200);
    await assert.rejects(db.wait(topic, "a", { signal }), { name: "TimeoutError" });
    await fails(db.wait(topic, "b"), "not_found");
    await Promise.all([fails(db.wait(topic, "a"), "closed"), sleep(200).then(() => db.close())]);
  });
});
