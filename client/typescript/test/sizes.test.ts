// Many calls, refused events and leases at once.
import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Admission } from "../src/admission.js";
import type { ChronosError } from "../src/index.js";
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
  watchBatches,
} from "./support.js";

describe("many calls at once", { concurrency: true }, () => {
  it("wait in order beyond their timeout, while earlier ones are served", async () => {
    const admission = new Admission(1);
    const at = performance.now() + 300;
    const served: string[] = [];
    const ids = numbered(30).map(({ id }) => id);
    await Promise.all(ids.map((id) => admission.run(() => sleep(20, served.push(id)), { at })));
    assert.deepEqual(served, ids);
  });

  it("time out if none is served", async () => {
    const admission = new Admission(1);
    const call = () => admission.run(() => gate().opened, { at: performance.now() + 10 });
    void call();
    await fails(call(), "timeout", /behind earlier ones/);
  });

  it("hold up neither publishes nor acks", async (t) => {
    const { db, topic } = await setUp(t);
    const url = await intercept({}, async (path) => {
      if (path.includes("/event?")) await gate().opened;
      return undefined;
    });
    const far = await client(t, url);
    const cancels = numbered(400).map(({ id }) => fails(far.cancel(topic, id), "closed"));
    await far.publish(topic, { id: "a", json: 1 });
    far.worker(topic, "g", () => undefined);
    await outcome(db, topic, "a", "acked");
    await far.close();
    await Promise.all(cancels);
  });
});

describe("a batch of which half is refused", { concurrency: true }, () => {
  for (const [cause, bad, replace, most] of [
    ["a malformed time", { at: "soon" }, false, 2],
    ["a long delay", { after: "9d" }, false, 5],
    ["a replacement's long delay", { after: "9d" }, true, 10],
  ] as const) {
    it(`takes at most ${most} requests for ${cause}`, async (t) => {
      const { topic } = await setUp(t, { settings: { max_delay_ms: "1d" } });
      const { url, batches } = await watchBatches();
      const db = await client(t, url);
      const calls = numbered(20).map(async (event, n) => {
        const call = db.publish(topic, n % 2 ? { ...event, ...bad } : event, { replace });
        if (n % 2) assert.equal((await fails(call, "invalid_argument")).status, 400);
        else assert.equal((await call).offset, n / 2);
      });
      await Promise.all(calls);
      assert(batches.size <= most, `${batches.size} requests`);
    });
  }
});

describe("a worker's leases", { concurrency: true }, () => {
  it("share a renewal, except while a node cannot reach a partition", async (t) => {
    const { db, topic } = await setUp(t, { partitions: 3 });
    await db.publishMany(topic, numbered(12));
    let isDown = false;
    const renewed = new Set<string>();
    const url = await intercept({}, (path, body) => {
      const partitions = path.endsWith("/extend") ? partitionsOf(body) : "";
      const details = { unreachable: [0] };
      const problem = { code: "overloaded", detail: "no leader", retryable: true, details };
      renewed.add(partitions);
      const isRefused = isDown && partitions.includes("0");
      return Promise.resolve(isRefused ? [503, JSON.stringify(problem)] : undefined);
    });
    const { open, opened } = gate();
    (await client(t, url)).worker(topic, "g", () => opened, { concurrency: 12 });
    await until(() => renewed.has("012"));
    isDown = true;
    renewed.clear();
    await until(() => renewed.has("0") && renewed.has("12"));
    isDown = false;
    renewed.clear();
    await until(() => renewed.has("012"));
    open();
  });

  it("are not renewed early until a watch ends", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ack_timeout_ms: "1h" } });
    await db.publish(topic, { id: "a", json: 1 });
    const news = gate();
    const paths: string[] = [];
    const count = (word: string) => paths.filter((path) => path.endsWith(word)).length;
    const url = await intercept({}, async (path) => {
      paths.push(path);
      if (!path.endsWith("/watch")) return undefined;
      if (count("/watch") > 1) await news.opened;
      return [200, '{"interval_ms":3600000}'];
    });
    (await client(t, url)).worker(topic, "g", (_, { signal }) => once(signal, "abort"));
    await until(async () => {
      const before = count("/extend");
      await sleep(3000);
      return count("/watch") > 1 && count("/extend") === before;
    });
    await db.cancel(topic, "a", { running: true });
    news.open();
    await outcome(db, topic, "a", "stopped");
  });

  for (const [when, status, body] of [
    ["a node cannot watch", 200, '{"interval_ms":0}'],
    ["a proxy refuses watches", 403, "forbidden"],
  ] as const) {
    it(`are renewed often if ${when}`, async (t) => {
      const { db, topic } = await setUp(t, { settings: { ack_timeout_ms: "1h" } });
      await db.publish(topic, { id: "a", json: 1 });
      const watched = gate();
      const url = await intercept({}, (path) => {
        if (!path.endsWith("/watch")) return Promise.resolve(undefined);
        watched.open();
        return Promise.resolve([status, body]);
      });
      (await client(t, url)).worker(topic, "g", (_, { signal }) => once(signal, "abort"));
      await watched.opened;
      await db.cancel(topic, "a", { running: true });
      await outcome(db, topic, "a", "stopped");
    });
  }

  it("are reported if only their ack finds them with another worker", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ack_timeout_ms: "1h" } });
    await db.publish(topic, { json: 1 });
    const cable = await Cable.lay();
    cable.swallows = "extend";
    const codes: string[] = [];
    const onError = (error: unknown) => codes.push((error as ChronosError).code);
    const repeated = gate();
    const options = { onError, prefetch: 0 };
    (await client(t, cable.url)).worker(topic, "g", () => repeated.opened, options);
    await fetch(`${given("URL")}/api/v1/topics/${topic}/groups/g/release`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify({ receipts: [await until(() => cable.receipt)] }),
    });
    db.worker(topic, "g", repeated.open);
    assert.equal(await until(() => codes[0]), "lease_lost");
  });

  it("are reported if they run out while an ack is on its way", async (t) => {
    const { db, topic } = await setUp(t, { settings: { ack_timeout_ms: 2000 } });
    await db.publish(topic, { json: 1 });
    const cable = await Cable.lay();
    const codes: string[] = [];
    const onError = (error: unknown) => codes.push((error as ChronosError).code);
    (await client(t, cable.url)).worker(topic, "g", () => (cable.state = "silent"), { onError });
    assert.equal(await until(() => codes[0]), "lease_lost");
  });
});

/** Return the partitions of a request's receipts, such as "012". Each begins with its partition. */
function partitionsOf(body: string): string {
  const { receipts } = JSON.parse(body) as { receipts: string[] };
  return [...new Set(receipts.map((one) => Buffer.from(one, "base64url")[0]))].sort().join("");
}
