// Publishes numbered jobs one at a time, without ids of its own: producer URLS FIRST STOP
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../src/index.js";

async function main(urls = "", first = "", stop = "") {
  const db = await connect(urls, { timeout: "2m" });
  const published = [];
  for (let n = Number(first); n < Number(stop); n++) {
    const at = Date.now() + (n % 2000);
    published.push(db.publish("jobs", { json: { n, at, ms: n % 10 }, at }));
    if (n % 10 === 0) await sleep(10);
  }
  await Promise.all(published);
}

void main(...process.argv.slice(2));
