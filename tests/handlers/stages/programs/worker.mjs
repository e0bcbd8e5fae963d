// A TypeScript worker with the jobs of jobs.py. Its argument is the path of the built package.
import { appendFileSync, existsSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const { connect, Reject } = createRequire(import.meta.url)(process.argv[2]);
const { urls, topic, group, options, log: file } = JSON.parse(process.env.GENERATOR);
const db = await connect(urls);

function log(what, name) {
  const seconds = Number(process.hrtime.bigint()) / 1e9;
  appendFileSync(file, `${what} ${name} ${process.pid} ${seconds}\n`);
}

async function handle(event, { signal }) {
  const [, name, seconds, then] = /job<([^;]+);([^;]+);(\w*)>/.exec(event.text) ?? [];
  if (!name) return;
  log("start", name);
  try {
    await sleep(1000 * Number(seconds), undefined, { signal });
  } catch (error) {
    log({ closed: "fail", stopped: "stopped" }[signal.reason?.code] ?? "end", name);
    throw error;
  }
  const marker = `failed-${group}-${name}`;
  const fails = ["fail", "reject"].includes(then) && !existsSync(marker);
  log(fails ? "fail" : "end", name);
  if (!fails) return;
  writeFileSync(marker, "");
  throw then === "reject" ? new Reject("as asked") : new Error("as asked");
}

process.once("SIGTERM", () => void db.close());
const worker = db.worker(topic, group, handle, options);
log("ready", "-");
await worker.closed;
