// These tests replace the process's timers, so they have a file of their own.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { it } from "node:test";
import { gate, given, setUp } from "./support.js";

it("fake timers hang no publish, call or ack", { timeout: 90_000 }, async (t) => {
  const { db, topic } = await setUp(t);
  t.mock.timers.enable();
  await db.publish(topic, { id: "a", json: 1 });
  const { open, opened } = gate();
  const worker = db.worker(topic, "g", open);
  await opened;
  await worker.close();
  assert.equal((await db.story(topic, "a"))?.groups[0]?.state, "acked");
});

it("a fake clock ends no lease", { timeout: 90_000 }, async (t) => {
  const { db, topic } = await setUp(t);
  await db.publish(topic, { json: 1 });
  const errors: unknown[] = [];
  const { open, opened } = gate();
  const later = performance.now() + 3_600_000;
  const handler = () => {
    t.mock.method(performance, "now", () => later);
    open();
  };
  const worker = db.worker(topic, "g", handler, { onError: (error) => errors.push(error) });
  await opened;
  await worker.close();
  assert.deepEqual(errors, []);
});

it("the package does not keep fake timers that were there first", async (t) => {
  const { db, topic } = await setUp(t);
  const program = `
    const [index, url, topic] = process.argv.slice(1);
    const { timers } = require("node:test").mock;
    timers.enable();
    require(index).connect(url).then(async (db) => {
      await db.publish(topic, { id: "a", json: 1 });
      timers.reset();
      db.worker(topic, "g", () => void db.close());
    });`;
  const values = [join(__dirname, "../src/index.js"), given("URL"), topic];
  execFileSync(process.execPath, ["--no-warnings", "-e", program, ...values], { timeout: 90_000 });
  assert.equal((await db.story(topic, "a"))?.groups[0]?.state, "acked");
});
