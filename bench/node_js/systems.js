// The two job queues behind one interface. Each is used as its manual suggests.
import { Queue, Worker } from "bullmq";
import { connect } from "../../client/typescript/dist/src/index.js";

const NAME = "bench";

async function chronosdb(port) {
  const db = await connect(`http://127.0.0.1:${port}`);
  await db.createTopic(NAME);
  return {
    addMany: (jobs) =>
      db.publishMany(
        NAME,
        jobs.map((json) => ({ json })),
      ),
    addAt: (json, at) => db.publish(NAME, { json, at }),
    work: (handle, concurrency) =>
      db.worker(NAME, NAME, (event) => handle(event.json), { concurrency }),
    async unfinished() {
      const response = await fetch(`http://127.0.0.1:${port}/api/v1/topics/${NAME}/groups`);
      return (await response.json()).groups[0]?.lag;
    },
    close: () => db.close(),
  };
}

async function bullmq(port) {
  const connection = { host: "127.0.0.1", port };
  const queue = new Queue(NAME, { connection, defaultJobOptions: { removeOnComplete: true } });
  await queue.waitUntilReady();
  return {
    addMany: (jobs) => queue.addBulk(jobs.map((data) => ({ name: NAME, data }))),
    addAt(data, at) {
      const timestamp = Date.now();
      return queue.add(NAME, data, { timestamp, delay: at - timestamp });
    },
    work: (handle, concurrency) =>
      new Worker(NAME, async (job) => handle(job.data), { connection, concurrency }),
    unfinished: () => queue.getJobCountByTypes("active", "waiting"),
    close: () => queue.close(),
  };
}

export const SYSTEMS = { chronosdb, bullmq };
