// Runs one case of bench/pieces/bullmq.py, given as JSON, and prints its measurements as JSON.
import { randomBytes, randomInt } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { SYSTEMS } from "./systems.js";

const BATCH = 1000;
/** Jobs are added for this long before lateness counts. */
const WARM_UP_S = 3;
const MISSING_AFTER_MS = 30_000;

const { system, port, concurrency, events, rate, seconds } = JSON.parse(process.argv[2]);
const queue = await SYSTEMS[system](port);
const job = (n) => ({ n, text: randomBytes(120).toString("hex") });

/** Start a worker. `finish` waits until it has handled `count` jobs, and their acks are durable. */
function work(count, observe = () => {}) {
  const seen = new Set();
  let [twice, onLast] = [0, undefined];
  const last = new Promise((resolve) => (onLast = resolve));
  const worker = queue.work((data) => {
    observe(data);
    twice += seen.has(data.n);
    if (seen.add(data.n).size === count) onLast();
  }, concurrency);
  return async function finish() {
    for (let before = -1; seen.size > before && seen.size < count;) {
      before = seen.size;
      await Promise.race([last, sleep(MISSING_AFTER_MS, undefined, { ref: false })]);
    }
    while (seen.size === count && (await queue.unfinished()) > 0) await sleep(5);
    const endedAt = performance.now();
    await worker.close();
    return { endedAt, missing: count - seen.size, twice };
  };
}

async function backlog() {
  for (let first = 0; first < events; first += BATCH) {
    const length = Math.min(BATCH, events - first);
    await queue.addMany(Array.from({ length }, (_, n) => job(first + n)));
  }
  await queue.unfinished(); // The first call loads code.
  const beganAt = performance.now();
  const { endedAt, ...faults } = await work(events)();
  return { "jobs/s": (events / (endedAt - beganAt)) * 1000, ...faults };
}

async function steady() {
  const count = Math.round(rate * (WARM_UP_S + seconds));
  const [lateness, added] = [[], []];
  let early = 0;
  // Only jobs that come due while others are added count: an idle Redis wakes ten times a second.
  const from = Date.now() + WARM_UP_S * 1000;
  const counts = (at) => from <= at && at < from + seconds * 1000;
  const finish = work(count, ({ at }) => {
    early += Date.now() < at;
    if (counts(at)) lateness.push(performance.timeOrigin + performance.now() - at);
  });
  const beganAt = performance.now();
  for (let n = 0; n < count; n++) {
    const waitMs = beganAt + (n * 1000) / rate - performance.now();
    if (waitMs > 0) await sleep(waitMs);
    const at = Date.now() + randomInt(1000, 2000);
    added.push(queue.addAt({ ...job(n), at }, at));
  }
  await Promise.all(added);
  const { missing, twice } = await finish();
  return { lateness, early, missing, twice };
}

console.log(JSON.stringify(await (rate ? steady() : backlog())));
await queue.close();
