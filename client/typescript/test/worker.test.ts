import assert from "node:assert/strict";
import { once } from "node:events";
import { hostname } from "node:os";
import { describe, it, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Reject, RetryLater, type ChronosError, type Delivery } from "../src/index.js";
import {
  Cable,
  client,
  fails,
  gate,
  given,
  intercept,
  numbered,
  outcome,
  setUp,
  until,
} from "./support.js";

/** Long enough to be renewed on a machine that stalls for seconds. */
const LEASE_MS = 8000;
/** No lease ends within a test, unless the test sets its own. */
const PATIENT = { ack_timeout_ms: "1h", backoff_ms: 1 };
const quiet = { onError: () => undefined };

/** A handler that runs until it is aborted, and keeps the codes of the reasons. */
function abortable() {
  const state = { calls: 0, codes: [] as string[] };
  async function handler(_event: Delivery, { signal }: { signal: AbortSignal }) {
    state.calls += 1;
    await once(signal, "abort");
    state.codes.push((signal.reason as ChronosError).code);
    signal.throwIfAborted();
  }
  return { state, handler };
}

describe("a worker", { concurrency: true }, () => {
  it("handles each event once, with batched pulls and acks", async (t) => {
    const { topic } = await setUp(t, { partitions: 3, settings: PATIENT });
    const cable = await Cable.lay();
    const db = await client(t, cable.url);
    await db.publishMany(topic, numbered(800));
    await until(async () => (await db.countPending(topic)) === 0);
    const seen: number[] = [];
    const worker = db.worker<number>(topic, "g", ({ json }) => seen.push(json), {
      concurrency: 16,
    });
    await until(() => seen.length >= 800);
    await worker.close();
    assert.deepEqual(
      seen.sort((a, b) => a - b),
      numbered(800).map(({ json }) => json),
    );
    assert(cable.requests("pull") < 200 && cable.requests("ack") < 200);
    assert.equal((await db.story(topic, "e799"))?.groups[0]?.state, "acked");
  });

  it("runs as many calls at once as its concurrency, and leaves the rest", async (t) => {
    const { db, topic } = await setUp(t, { settings: PATIENT });
    await db.publishMany(topic, numbered(9));
    const { open, opened } = gate();
    let [running, most] = [0, 0];
    async function handler() {
      most = Math.max(most, ++running);
      await opened;
      await sleep(1);
      running -= 1;
    }
    db.worker(topic, "g", handler, { concurrency: 3 });
    await until(() => running === 3);
    await outcome(db, topic, "e3", "waiting");
    open();
    await outcome(db, topic, "e8", "acked");
    assert.equal(most, 3);
  });

  it("retries a failure, and records its trace, host and process", async (t) => {
    const { db, topic } = await setUp(t, { settings: PATIENT });
    await db.publish(topic, { id: "a", json: 1 });
    class MailError extends Error {
      password = "hunter2";
    }
    function sendMail({ attempt }: Delivery) {
      if (attempt === 1) throw new MailError("no route \ud83d", { cause: new RangeError("port") });
    }
    const reported: unknown[] = [];
    db.worker(topic, "g", sendMail, { onError: (error) => reported.push(error) });
    const [failure] = (await outcome(db, topic, "a", "acked")).failures;
    assert(failure && reported[0] instanceof MailError);
    assert.deepEqual([failure.reason, failure.error_type], ["MailError: no route �", "MailError"]);
    assert.match(failure.error_place, /^sendMail .*worker\.test\.js:\d+/);
    assert.match(failure.traceback, /at sendMail[^]*Caused by: RangeError: port/);
    assert.doesNotMatch(failure.traceback, /hunter2/);
    assert.deepEqual([failure.worker?.host, failure.worker?.pid], [hostname(), process.pid]);
  });

  it("fails events no faster than it can report them", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ...PATIENT, max_attempts: 1 } });
    await db.publishMany(topic, numbered(30));
    const cable = await Cable.lay();
    let [calls, unreported] = [0, 0];
    function handler({ id }: Delivery) {
      unreported = Math.max(unreported, calls++ - cable.requests("nack"));
      throw new Error(id);
    }
    (await client(t, cable.url)).worker(topic, "g", handler, quiet);
    await outcome(db, topic, "e29", "dead");
    assert(unreported <= 16, `${unreported} failures waited`);
  });

  it("records a thrown value that is no Error", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ...PATIENT, max_attempts: 1 } });
    await db.publish(topic, { id: "a", json: 1 });
    // eslint-disable-next-line @typescript-eslint/prefer-promise-reject-errors -- the subject
    db.worker(topic, "g", () => Promise.reject({ status: 502 }), quiet);
    assert.equal((await outcome(db, topic, "a", "dead")).failures[0]?.reason, "{ status: 502 }");
  });

  it("takes a returned Reject as a thrown one", async (t) => {
    const { db, topic } = await setUp(t, { settings: PATIENT });
    await db.publish(topic, { id: "a", json: 1 });
    db.worker(topic, "g", () => new Reject("no"));
    await outcome(db, topic, "a", "dead");
  });

  it("refuses options in the place of a retry's reason", () => {
    assert.throws(() => new RetryLater("1s", { counts: false } as never), /must be a string/);
  });

  it("retries later on request", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ...PATIENT, max_attempts: 1 } });
    await db.publish(topic, { id: "a", json: 1 });
    db.worker(topic, "g", () => Promise.reject(new RetryLater("2h", "busy", { counts: false })));
    const { next_ts, failures } = await until(async () =>
      (await db.story(topic, "a"))?.groups.find((group) => group.failures.length > 0),
    );
    assert.equal(Math.round((Number(next_ts) - Date.now()) / 3_600_000), 2);
    assert.deepEqual([failures[0]?.reason, failures[0]?.counts], ["busy", false]);
  });

  it("aborts and fails a call at its timeout", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ...PATIENT, max_attempts: 1 } });
    await db.publish(topic, { id: "a", json: 1 });
    const { state, handler } = abortable();
    db.worker(topic, "g", handler, { timeout: "50ms", ...quiet });
    const { failures } = await outcome(db, topic, "a", "dead");
    assert.deepEqual([state.codes, failures[0]?.error_type], [["timeout"], "TimeoutError"]);
  });

  it("keeps the place and the event of a call that ignores its timeout, and then acks it", async (t) => {
    const { db, topic } = await setUp(t, {
      settings: { ...PATIENT, backoff_ms: "1h", backoff_max_ms: "1h" },
    });
    await db.publishMany(topic, numbered(2));
    const { open, opened } = gate();
    const codes: string[] = [];
    const onError = (error: unknown) => void codes.push((error as ChronosError).code);
    db.worker(topic, "g", () => opened, { timeout: "50ms", onError });
    await until(() => codes.includes("timeout"));
    await sleep(200);
    await outcome(db, topic, "e0", "running");
    await outcome(db, topic, "e1", "waiting");
    open();
    await outcome(db, topic, "e1", "acked");
    await outcome(db, topic, "e0", "acked");
  });

  it("runs a job longer than its lease once, even if its node falls silent", async (t) => {
    const { topic } = await setUp(t, { settings: { ...PATIENT, ack_timeout_ms: LEASE_MS } });
    const cable = await Cable.lay();
    const db = await client(t, `${cable.url},${given("URL")}`);
    await db.publish(topic, { id: "a", json: 1 });
    const ended = gate();
    db.worker(topic, "g", async () => {
      cable.state = "silent";
      await sleep(LEASE_MS + 300);
      ended.open();
    });
    await ended.opened;
    assert.deepEqual((await outcome(db, topic, "a", "acked")).failures, []);
  });

  it("keeps the lease of a finished job while a silent node holds up its ack", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ack_timeout_ms: LEASE_MS } });
    const cable = await Cable.lay();
    await db.publish(topic, { id: "a", json: 1 });
    const far = await client(t, `${cable.url},${given("URL")}`);
    far.worker(topic, "g", () => (cable.state = "silent"));
    await until(() => cable.state === "silent");
    let repeats = 0;
    db.worker(topic, "g", () => repeats++);
    await outcome(db, topic, "a", "acked");
    cable.cut();
    assert.equal(repeats, 0);
  });

  for (const verdict of ["ack", "nack"]) {
    it(`does not repeat a job that is delivered again before its ${verdict} arrives`, async (t) => {
      const { db, topic } = await setUp(t, { settings: PATIENT });
      const cable = await Cable.lay();
      cable.swallows = verdict;
      await db.publish(topic, { id: "a", json: 1 });
      const started: string[] = [];
      (await client(t, cable.url)).worker(topic, "g", ({ id }) => {
        started.push(id);
        if (verdict === "nack") throw new Reject("no");
      });
      // The group forgets the delivery, as a new leader does.
      await postToGroup(topic, "release", { receipts: [await until(() => cable.receipt)] });
      await db.publish(topic, { id: "b", json: 1 });
      await until(() => started.length > 1);
      cable.swallows = undefined;
      await outcome(db, topic, "a", verdict === "ack" ? "acked" : "dead");
      assert.deepEqual(started, ["a", "b"]);
    });
  }

  it("aborts a call whose lease it cannot renew", async (t) => {
    const { topic } = await setUp(t, { settings: { ack_timeout_ms: 1000, max_attempts: 1000 } });
    const cable = await Cable.lay();
    const db = await client(t, cable.url);
    await db.publish(topic, { id: "a", json: 1 });
    const { state, handler } = abortable();
    db.worker(topic, "g", handler, quiet);
    await until(() => state.calls);
    cable.state = "silent";
    assert.equal(await until(() => state.codes[0]), "lease_lost");
    cable.state = "up";
  });

  it("lets a call go on while its connections are refused", async (t) => {
    const { topic } = await setUp(t, { settings: { ack_timeout_ms: LEASE_MS } });
    const cable = await Cable.lay();
    const db = await client(t, cable.url);
    await db.publish(topic, { id: "a", json: 1 });
    const { state, handler } = abortable();
    db.worker(topic, "g", handler, quiet);
    await until(() => state.calls);
    cable.cut();
    await sleep(LEASE_MS + 1000);
    assert.deepEqual(state.codes, []);
    cable.state = "up";
    assert.equal(await until(() => state.codes[0]), "lease_lost");
  });

  it("aborts a call that is stopped, and does not retry it", async (t) => {
    const { db, topic } = await setUp(t, { settings: PATIENT });
    await db.publish(topic, { id: "a", json: 1 });
    const { state, handler } = abortable();
    db.worker(topic, "g", handler);
    await until(() => state.calls);
    assert.equal(await db.cancel(topic, "a", { running: true }), "partly_cancelled");
    assert.deepEqual((await outcome(db, topic, "a", "stopped")).failures, []);
    assert.deepEqual(state, { calls: 1, codes: ["stopped"] });
  });

  it("aborts a call whose lease the node has ended", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ack_timeout_ms: LEASE_MS } });
    await db.publish(topic, { id: "a", json: 1 });
    const { state, handler } = abortable();
    const reported: unknown[] = [];
    db.worker(topic, "g", handler, { onError: (error) => reported.push(error) });
    await until(() => state.calls);
    await resetGroup(topic, "latest");
    assert.equal(await until(() => state.codes[0]), "lease_lost");
    assert.match(String(reported[0]), /reset of the group/);
  });

  it("starts another event that has a running one's offset, as after a restore", async (t) => {
    const place = { partition: 0, offset: 0, attempt: 1, lease_ms: 3_600_000 };
    const ids = ["before", "after"];
    const url = await intercept({}, async (path) => {
      if (!path.includes("/groups/")) return undefined;
      if (!path.endsWith("/pull")) return [204, ""];
      const id = ids.shift() ?? (await sleep(100));
      const event = { ...place, message_id: id, receipt: id, payload: "", meta: {} };
      return [200, JSON.stringify({ events: id ? [{ ...event, payload_bytes: 0 }] : [] })];
    });
    const { state, handler } = abortable();
    (await client(t, url)).worker("t", "g", handler, { concurrency: 2, ...quiet });
    await until(() => state.calls === 2);
    assert.deepEqual(state.codes, ["lease_lost"]);
  });

  it("continues a call on the new lease if its event is delivered again", async (t) => {
    const { db, topic } = await setUp(t, { settings: PATIENT });
    await db.publish(topic, { id: "a", json: 1 });
    const { open, opened } = gate();
    const started: string[] = [];
    // A renewal between the reset and the second delivery would rightly end the call's lease.
    const cable = await Cable.lay();
    cable.swallows = "extend";
    const far = await client(t, cable.url);
    far.worker(topic, "g", ({ id }) => started.push(id) && opened, { concurrency: 2 });
    await until(() => started.length);
    await resetGroup(topic, "earliest");
    await db.publish(topic, { id: "b", json: 1 });
    await until(() => started.length === 2);
    open();
    await outcome(db, topic, "a", "acked");
    assert.deepEqual(started, ["a", "b"]);
  });

  it("reports an outage, and works on after it", async (t) => {
    const [{ db, topic }, cable] = [await setUp(t, { settings: PATIENT }), await Cable.lay()];
    const reported: unknown[] = [];
    const far = await client(t, cable.url);
    cable.cut();
    far.worker(topic, "g", () => undefined, { onError: (error) => reported.push(error) });
    await db.publish(topic, { id: "a", json: 1 });
    await until(() => cable.requests("pull") > 2);
    cable.state = "up";
    await outcome(db, topic, "a", "acked");
    assert.deepEqual(
      reported.map((error) => (error as ChronosError).code),
      ["connection_lost"],
    );
  });

  it("stops with an error if its topic is missing", async (t) => {
    const db = await client(t);
    await fails(db.worker("absent", "g", () => undefined).closed, "not_found", /absent/);
  });

  it("hands back the events that it fetched ahead if its handler turns slow", async (t) => {
    const { db, topic } = await setUp(t, { settings: PATIENT });
    const slow = await fetchAhead(t, topic);
    const attempts: number[] = [];
    db.worker(topic, "g", ({ attempt }) => attempts.push(attempt));
    await until(() => attempts.length === 3);
    slow.open();
    assert.deepEqual(attempts, [1, 1, 1]);
  });

  it("hands back an event that a pull brings while it closes", async (t) => {
    const { db, topic } = await setUp(t, { settings: PATIENT });
    await db.publish(topic, { id: "a", json: 1 });
    let calls = 0;
    await db.worker(topic, "g", () => calls++).close();
    db.worker(topic, "g", () => undefined);
    assert.deepEqual([calls, (await outcome(db, topic, "a", "acked")).failures], [0, []]);
  });

  it("aborts a call after the grace period, which is no failure", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ...PATIENT, max_attempts: 1 } });
    await db.publish(topic, { id: "a", json: 1 });
    const { state, handler } = abortable();
    const worker = db.worker(topic, "g", handler, quiet);
    await until(() => state.calls);
    await worker.close({ grace: "10ms" });
    const { attempt, failures } = await outcome(db, topic, "a", "retrying");
    assert.deepEqual([state.codes, attempt, failures], [["closed"], 2, []]);
  });
});

/** Start a worker whose first calls are fast. It then blocks in "e0", with "e1" to "e3" buffered. */
async function fetchAhead(t: TestContext, topic: string) {
  const db = await client(t);
  const { open, opened } = gate();
  const started: string[] = [];
  db.worker(topic, "g", ({ id, json }) => {
    if (json !== "fast") started.push(id);
    return json === "fast" || opened;
  });
  const fast = await db.publishMany(topic, Array<{ json: string }>(40).fill({ json: "fast" }));
  await outcome(db, topic, String(fast.at(-1)?.id), "acked");
  await db.publishMany(topic, numbered(4));
  await until(() => started.length);
  return { open };
}

function resetGroup(topic: string, to: string) {
  return postToGroup(topic, "reset", { to, force: true });
}

async function postToGroup(topic: string, action: string, body: object) {
  const response = await fetch(`${given("URL")}/api/v1/topics/${topic}/groups/g/${action}`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
  });
  assert(response.ok, await response.text());
}
