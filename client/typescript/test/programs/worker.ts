// Runs jobs until SIGTERM, and logs the start and the end of each: worker URLS TOPIC LOG
import { openSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, type Delivery } from "../../src/index.js";

async function main(urls = "", topic = "", path = "") {
  const log = openSync(path, "a");
  async function run({ json }: Delivery<{ n: number; at: number; ms: number }>) {
    writeSync(log, `start ${json.n} ${Date.now() - json.at}\n`);
    await sleep(json.ms);
    writeSync(log, `end ${json.n} 0\n`);
  }
  const db = await connect(urls, { timeout: "2m" });
  db.worker(topic, "g", run, { concurrency: 16 });
  process.once("SIGTERM", () => void db.close());
  writeSync(log, `ready ${process.pid} 0\n`);
}

void main(...process.argv.slice(2));
