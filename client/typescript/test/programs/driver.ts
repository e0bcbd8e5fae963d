// The driver of this client for tests/conformance, whose README describes it.
import { AsyncLocalStorage } from "node:async_hooks";
import { existsSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, Reject, type Delivery } from "../../src/index.js";

interface Given {
  http: string;
  topic: string;
  publish?: { id: string; key?: string; replace?: boolean; after?: string }[];
  cancel?: number;
  concurrency: number;
  mode: "shared" | "keyed" | null;
  timeout: number;
  grace: number;
}

interface Job {
  tenant?: string;
  block?: number;
  sleep?: number;
  until?: string;
  every?: number;
  then?: "crash" | "hang" | "fail" | "panic" | "reject";
}

const tenant = new AsyncLocalStorage<string>();

function say(...words: unknown[]): void {
  writeSync(1, `${JSON.stringify(words)}\n`);
}

async function handle({ id, attempt, json: job }: Delivery<Job>): Promise<void> {
  say("start", id, attempt, tenant.getStore());
  if (job.tenant) tenant.enterWith(job.tenant);
  if (job.block) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, job.block * 1000);
  if (job.sleep) await sleep(job.sleep * 1000);
  const everyMs = (job.every ?? 0.02) * 1000;
  while (job.until && !existsSync(job.until)) await sleep(everyMs, undefined, { ref: false });
  if (job.then === "crash") process.kill(process.pid, "SIGKILL");
  if (job.then === "hang") await new Promise(() => undefined);
  if (job.then === "fail") throw new Error("as asked");
  // eslint-disable-next-line @typescript-eslint/only-throw-error -- JavaScript can throw anything
  if (job.then === "panic") throw undefined;
  if (job.then === "reject") throw new Reject("as asked");
  say("end", id);
}

async function main({ http, topic, publish, cancel, concurrency, mode, timeout, grace }: Given) {
  const db = await connect(`http://${http}`, { timeout: "60s" });
  if (publish) {
    const ids = Array.from({ length: cancel ?? 0 }, (_, n) => String(n));
    const cancels = ids.map(async (id) => say(await db.cancel(topic, id, { key: id }), id));
    for (const { replace, ...event } of publish) {
      db.publish(topic, { ...event, json: {} }, { replace }).then(
        () => say("published", event.id),
        () => say("refused", event.id),
      );
    }
    await Promise.all(cancels);
    return db.close();
  }
  process.once("SIGTERM", () => void db.close({ grace: `${grace}s` }));
  const options = {
    concurrency,
    mode: mode ?? undefined,
    timeout: `${timeout}s`,
    stuckAfter: "2s",
  };
  await db.worker(topic, "g", handle, options).closed;
}

void main(JSON.parse(process.argv[2] ?? "") as Given);
