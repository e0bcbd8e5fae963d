import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { Reject } from "../src/index.js";
import { partitionOf } from "../src/partitioning.js";
import {
  all,
  Cable,
  client,
  fails,
  given,
  numbered,
  setUp,
  until,
  watchBatches,
} from "./support.js";

const LATER = Date.UTC(2200, 0, 1);

describe("creating a topic", () => {
  it("accepts other partitions only with exist_ok", async (t) => {
    const { db, topic } = await setUp(t, { partitions: 4 });
    await fails(db.createTopic(topic), "conflict");
    assert.equal((await db.createTopic(topic, { exist_ok: true })).partitions, 4);
  });
});

describe("publishing", { concurrency: true }, () => {
  it("stores an event as it was given", async (t) => {
    const { db, topic } = await setUp(t);
    const id = "a/../b?c=+ü";
    const fields = { json: { to: "Zoë" }, key: "k", meta: { n: 1.5, none: null } };
    await db.publish(topic, { id, ...fields, at: new Date(LATER), expires_after: "1h" });
    const event = await db.get(topic, id);
    assert(event);
    const { json, key, meta, state, schedule_ts, expires_ts } = event;
    assert.deepEqual({ json, key, meta }, fields);
    assert.deepEqual([state, schedule_ts, expires_ts], ["pending", LATER, LATER + 3_600_000]);
  });

  it("counts a delay in its own unit", async (t) => {
    const { db, topic } = await setUp(t);
    const before = Date.now();
    const { schedule_ts } = await db.publish(topic, { json: 1, after: "3d" });
    const publishedAt = Number(schedule_ts) - 3 * 86_400_000;
    assert(before - 1000 <= publishedAt && publishedAt <= Date.now() + 1000);
  });

  it("shares one request among concurrent calls, in their order", async (t) => {
    const [{ topic }, { url, batches }] = [await setUp(t), await watchBatches()];
    const db = await client(t, url);
    const results = await Promise.all(numbered(300).map((event) => db.publish(topic, event)));
    assert(results.every(({ id, offset }, n) => id === `e${n}` && offset === n));
    assert.equal(batches.size, 1);
  });

  it("fails only the bad events of a shared request", async (t) => {
    const { db, topic } = await setUp(t, { partitions: 4 });
    await db.publish(topic, { id: "e3", json: "taken" });
    const events = numbered(12).map((event, n) => (n === 7 ? { ...event, at: "soon" } : event));
    const outcomes = events.map((event, n) => {
      const published = db.publish(topic, event);
      if (n === 3) return fails(published, "conflict");
      if (n === 7) return fails(published, "invalid_argument", /^invalid at/);
      return published.then(({ duplicate }) => assert.equal(duplicate, false));
    });
    await Promise.all(outcomes);
  });

  it("stores once if the response is lost", async (t) => {
    const [{ topic }, cable] = [await setUp(t), await Cable.lay()];
    const db = await client(t, `${cable.url},${given("URL")}`);
    cable.state = "deaf";
    const { id, duplicate } = await db.publish(topic, {
      json: 1,
      after: "1h",
      expires_after: "1h",
    });
    const stored = await all(db.pending(topic));
    assert.deepEqual([duplicate, stored.map((event) => event.id)], [true, [id]]);
  });

  it("publishes and lists more events than a request or page holds", async (t) => {
    const { db, topic } = await setUp(t, { partitions: 2 });
    const events = numbered(1100).map((event, n) => ({ ...event, at: LATER + n }));
    const ids = (some: { id: string }[]) => some.map(({ id }) => id);
    assert.deepEqual(ids(await db.publishMany(topic, events)), ids(events));
    assert.deepEqual(ids(await all(db.pending(topic))), ids(events));
  });

  it("splits events that are too large for one request", async (t) => {
    const { db, topic } = await setUp(t);
    const event = { payload: "x".repeat(3_000_000) };
    assert.equal((await db.publishMany(topic, [event, event, event])).length, 3);
  });

  it("says which of many events failed, and which are stored", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publish(topic, { id: "e1", json: "taken" });
    const error = await fails(db.publishMany(topic, numbered(3)), "conflict", /^events\[1\]/);
    assert.deepEqual(error.details.stored, [0, 2]);
  });

  it("finds an event's partition as the node does", async (t) => {
    const { db, topic } = await setUp(t, { partitions: 7 });
    for (const event of [{ id: "a" }, { id: "größe" }, { id: "b", key: "ключ" }]) {
      const { partition } = await db.publish(topic, { ...event, json: 1 });
      assert.equal(partitionOf(JSON.stringify(event), 7), partition);
    }
  });

  it("stores as many of a shared request's events as their partition has room for", async (t) => {
    const { db, topic } = await setUp(t, { settings: { max_pending: 4 } });
    await db.publish(topic, { id: "first", json: 1, at: LATER });
    const calls = numbered(4).map((event) => db.publish(topic, { ...event, at: LATER }));
    await Promise.all(calls.slice(0, 3));
    await db.cancel(topic, "first");
    assert.equal((await calls[3])?.offset, 4);
  });

  it("does not overtake an earlier cancel of the same id", async (t) => {
    const { db, topic } = await setUp(t);
    const ids = Array.from({ length: 100 }, (_, n) => `e${n}`);
    const renew = (id: string) => [
      db.cancel(topic, id),
      db.publish(topic, { id, json: 1, at: LATER }, { replace: true }),
    ];
    await Promise.all(ids.flatMap(renew));
    assert.equal(await db.countPending(topic), 100);
  });

  it("replaces a pending event", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publish(topic, { id: "a", json: 1, at: LATER });
    await db.publish(topic, { id: "a", json: 2, at: LATER }, { replace: true });
    assert.equal((await db.get(topic, "a"))?.json, 2);
  });

  it("passes a deadline on to replacements", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publish(topic, { id: "a", json: 1, after: "2d" }, { replace: true, max_wait: "1h" });
    const first = await db.get(topic, "a");
    await db.publish(topic, { id: "a", json: 2, after: "3d" }, { replace: true });
    const second = await db.get(topic, "a");
    assert.deepEqual([second?.json, second?.schedule_ts], [2, first?.schedule_ts]);
  });

  it("keeps a pending event", async (t) => {
    const { db, topic } = await setUp(t);
    const events = [1, 2].map((json) => ({ id: "a", json, at: LATER }));
    const results = await db.publishMany(topic, events, { if_pending: "keep" });
    assert.deepEqual(
      results.map(({ duplicate }) => duplicate),
      [false, true],
    );
  });

  it("keeps an event that is due until a handler starts it", async (t) => {
    const { db, topic } = await setUp(t);
    const options = { if_pending: "keep", until: "started" } as const;
    await db.publish(topic, { id: "a", json: 1 }, options);
    const second = await db.publish(topic, { id: "a", json: 2 }, options);
    assert.equal(second.duplicate, true);
  });

  it("finishes publishes before it closes", async (t) => {
    const { db, topic } = await setUp(t);
    const published = db.publish(topic, { json: 1 });
    await db.close();
    assert.equal((await published).offset, 0);
  });

  it("limits the publishes that wait", async (t) => {
    const db = await client(t);
    await db.close(); // Nothing is sent, so the test is quick.
    const event = { payload: "x".repeat(4 * 1024 * 1024) };
    const calls = Array.from({ length: 32 }, () => fails(db.publish("absent", event), "closed"));
    await fails(db.publish("absent", event), "overloaded", /await some/);
    await Promise.all(calls);
  });

  it("refuses an event that no request can hold", async (t) => {
    const { db, topic } = await setUp(t);
    await fails(db.publish(topic, { payload: "x".repeat(9_000_000) }), "too_large");
  });
});

describe("pending events", { concurrency: true }, () => {
  it("reports the outcome of a cancel", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publish(topic, { id: "a", json: 1, at: LATER });
    assert.equal(await db.cancel(topic, "a"), "cancelled");
    assert.equal(await db.reschedule(topic, "a", { at: "now" }), "cancelled");
    assert.equal(await db.cancel(topic, "b"), "not_found");
  });

  it("withdraws a due event only on request", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publish(topic, { id: "a", json: 1 });
    await until(async () => (await db.get(topic, "a"))?.state === "fired");
    assert.equal(await db.cancel(topic, "a"), "already_fired");
    assert.equal(await db.cancel(topic, "a", { queued: true }), "cancelled");
  });

  it("moves an event, and filters by time and key", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publishMany(
      topic,
      numbered(3).map((one) => ({ ...one, key: one.id, after: "1h" })),
    );
    assert.equal(await db.reschedule(topic, "e1", { at: new Date(LATER) }), "rescheduled");
    const moved = await all(db.pending(topic, { start: new Date(LATER) }));
    assert.deepEqual(
      moved.map(({ id }) => id),
      ["e1"],
    );
    assert.equal(await db.countPending(topic, { key: "e2" }), 1);
  });

  it("cancels the events of a key, and needs `all` without a filter", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publishMany(
      topic,
      ["a", "a", "b"].map((key) => ({ key, json: 1, at: LATER })),
    );
    await fails(db.cancelWhere(topic, {}), "invalid_argument", /all/);
    await fails(db.cancelWhere(topic, { key: undefined, start: "now" }), "invalid_argument", /key/);
    assert.equal((await db.cancelWhere(topic, { key: "a" })).count, 2);
    assert.equal(await db.countPending(topic), 1);
    const cancelled = await all(db.replay(topic, { by: "cancelled" }));
    assert.deepEqual(
      cancelled.map(({ key }) => key),
      ["a", "a"],
    );
  });

  it("selects pending events by their job's name", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publishMany(
      topic,
      ["a", "a", "b"].map((task) => ({ meta: { task }, json: 1, at: LATER })),
    );
    assert.equal(await db.countPending(topic, { task: "b" }), 1);
    assert.equal((await db.cancelWhere(topic, { task: "a" })).count, 2);
    const left = await all(db.pending(topic));
    assert.deepEqual(
      left.map(({ task }) => task),
      ["b"],
    );
    assert.equal((await db.deadLetters.purge(topic, { task: "a", since: "now" })).count, 0);
  });

  it("lists, retries and purges dead letters", async (t) => {
    const { db, topic } = await setUp(t);
    await db.publishMany(topic, numbered(3));
    const worker = db.worker(topic, "g", () => new Reject("no"));
    await until(async () => (await all(db.deadLetters.list(topic, { reason: "no" }))).length === 3);
    await worker.close();
    assert.equal((await db.deadLetters.retry(topic, { ids: ["e1"] })).count, 1);
    assert.equal((await db.deadLetters.purge(topic, { all: true })).count, 2);
  });

  it("tells a missing event from a missing topic", async (t) => {
    const { db, topic } = await setUp(t);
    assert.deepEqual(
      [await db.get(topic, "a"), await db.story(topic, "a")],
      [undefined, undefined],
    );
    await fails(db.get("absent", "a"), "not_found");
    await fails(db.cancel("absent", "a"), "not_found");
    await fails(db.get(undefined as unknown as string, "a"), "invalid_argument", /topic must/);
  });
});

describe("topics and schedules", { concurrency: true }, () => {
  it("limits the keys of a fair group", async (t) => {
    const { db, topic } = await setUp(t);
    await db.createGroup(topic, "fair", { mode: "fair" });
    const controls = await db.updateGroup(topic, "fair", { settings: { key_rate: 0.5 } });
    assert.equal(controls.key_rate, 0.5);
  });

  it("creates, changes and deletes a topic", async (t) => {
    const { db, topic } = await setUp(t, { partitions: 2, settings: { ack_timeout_ms: "5m" } });
    await db.updateTopic(topic, { settings: { max_attempts: 3 } });
    const { partitions, settings } = await db.topic(topic);
    assert.deepEqual([partitions, settings.ack_timeout_ms, settings.max_attempts], [2, 300_000, 3]);
    await db.deleteTopic(topic);
    assert(!(await db.topics()).some(({ name }) => name === topic));
  });

  it("stores, pauses, triggers and deletes a schedule", async (t) => {
    const { db, topic } = await setUp(t);
    const timetable = { every: "1d", start: new Date(LATER), catch_up: "latest" };
    const made = await db.schedules.put(topic, { topic, json: [1], ...timetable });
    assert.deepEqual([made.json, made.every_ms, made.start_ms], [[1], 86_400_000, LATER]);
    assert.equal((await db.schedules.pause(topic)).paused, true);
    assert.equal((await db.schedules.resume(topic)).paused, false);
    assert.deepEqual((await db.get(topic, await db.schedules.trigger(topic)))?.json, [1]);
    assert((await all(db.schedules.list())).some(({ name }) => name === topic));
    await db.schedules.delete(topic);
    await fails(db.schedules.get(topic), "not_found");
  });

  it("does not repeat a trigger that may have arrived", async (t) => {
    const [{ topic }, cable] = [await setUp(t), await Cable.lay()];
    const db = await client(t, `${cable.url},${given("URL")}`);
    await db.schedules.put(topic, { topic, json: 1, cron: "@yearly" });
    cable.state = "deaf";
    await fails(db.schedules.trigger(topic), "connection_lost");
  });
});
