// However a call ends, a handler that honours its signal has cleaned up as a plain call would have,
// by the time that anything else can tell that it has ended.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { gate, outcome, setUp, until } from "./support.js";

/** Waits until `signal` aborts, and calls `onWaiting` once it does so. */
type Body = (signal: AbortSignal, onWaiting: () => void) => Promise<unknown>;

const BODIES: Record<string, Body> = {
  timer(signal, onWaiting) {
    onWaiting();
    return sleep(3_600_000, undefined, { signal });
  },
  async fetch(signal, onWaiting) {
    const server = http.createServer(onWaiting).listen(0, "127.0.0.1");
    await once(server, "listening");
    try {
      await fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}/`, { signal });
    } finally {
      server.closeAllConnections();
      await once(server.close(), "close");
    }
  },
  async subprocess(signal, onWaiting) {
    const child = spawn(process.execPath, ["-e", "process.stdin.resume()"], { signal });
    const exited = new Promise((resolve) => child.once("exit", resolve));
    onWaiting();
    try {
      await once(child, "exit");
    } finally {
      await exited;
    }
  },
};
const PATIENT = { settings: { ack_timeout_ms: "1h", backoff_ms: 1 } };
const quiet = { onError: () => undefined };

/** Runs a body inside a lock whose release takes longer than a retry does to arrive. */
class Locked {
  state = "unused";
  readonly waiting = gate();

  async run(body: Body, signal: AbortSignal): Promise<void> {
    this.state = "held";
    try {
      await body(signal, this.waiting.open);
    } finally {
      await sleep(200);
      this.state = "released";
    }
  }
}

for (const [name, body] of Object.entries(BODIES)) {
  describe(`a call that waits for a ${name}`, { concurrency: true }, () => {
    it("releases its lock as a plain call", async () => {
      const lock = new Locked();
      const controller = new AbortController();
      const call = lock.run(body, controller.signal);
      await lock.waiting.opened;
      controller.abort();
      await assert.rejects(call);
      assert.equal(lock.state, "released");
    });

    it("has released it when it is retried after a timeout", async (t) => {
      const { db, topic } = await setUp(t, PATIENT);
      await db.publish(topic, { json: 1 });
      const lock = new Locked();
      let found: string | undefined;
      db.worker(
        topic,
        "g",
        ({ attempt }, { signal }) => (attempt > 1 ? (found = lock.state) : lock.run(body, signal)),
        { ...quiet, concurrency: 2, timeout: "500ms" },
      );
      assert.equal(await until(() => found), "released");
    });

    it("has released it when it is listed as stopped", async (t) => {
      const { db, topic } = await setUp(t, PATIENT);
      await db.publish(topic, { id: "a", json: 1 });
      const lock = new Locked();
      db.worker(topic, "g", (_event, { signal }) => lock.run(body, signal), quiet);
      await lock.waiting.opened;
      await db.cancel(topic, "a", { running: true });
      await outcome(db, topic, "a", "stopped");
      assert.equal(lock.state, "released");
    });

    it("has released it when its worker has closed", async (t) => {
      const { db, topic } = await setUp(t, PATIENT);
      await db.publish(topic, { id: "a", json: 1 });
      const lock = new Locked();
      const worker = db.worker(topic, "g", (_event, { signal }) => lock.run(body, signal), quiet);
      await lock.waiting.opened;
      await worker.close({ grace: "0" });
      assert.equal(lock.state, "released");
    });
  });
}

it("reports a cleanup that takes too long, and hands its event back", async (t) => {
  const { db, topic } = await setUp(t, PATIENT);
  await db.publish(topic, { id: "a", json: 1 });
  const started = gate();
  const reports: string[] = [];
  async function hang(_event: unknown, { signal }: { signal: AbortSignal }) {
    started.open();
    await once(signal, "abort");
    await gate().opened;
  }
  const worker = db.worker(topic, "g", hang, { onError: (error) => reports.push(String(error)) });
  await started.opened;
  await worker.close({ grace: "0" });
  assert(reports.some((text) => text.includes("still runs 3000 ms after it was aborted")));
});
