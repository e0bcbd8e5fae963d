// One step of a test in test_clients.py, with KafkaJS. The last line of output is the result.
const assert = require("node:assert");
const { Kafka } = require("kafkajs");

const [servers, name, step, argument] = process.argv.slice(2);
const kafka = new Kafka({ brokers: servers.split(",") });

async function using(client, work) {
  await client.connect();
  try {
    return await work(client);
  } finally {
    await client.disconnect();
  }
}

const record = (partition, value, delay = "0") => ({ partition, value, headers: { "chronos-delay-ms": delay } });
const send = (sender, ...messages) =>
  sender.send({ topic: name, messages }).then(
    () => "ok",
    (error) => error.type,
  );

const steps = {
  create: (numPartitions) =>
    using(kafka.admin(), (admin) => admin.createTopics({ topics: [{ topic: name, numPartitions }] })),

  schedule: (delays) =>
    using(kafka.producer(), (producer) => {
      const start = Date.now();
      const messages = delays
        .map((delay) => String(start + delay))
        .map((due) => ({ key: "key", value: due, headers: { "chronos-schedule-ts": due } }));
      return producer.send({ topic: name, messages });
    }),

  consume: (count) =>
    using(kafka.consumer({ groupId: name }), async (consumer) => {
      const received = [];
      await consumer.subscribe({ topic: name, fromBeginning: true });
      return new Promise((resolve) =>
        consumer.run({
          eachMessage: async ({ message }) => {
            received.push([Number(message.offset), Number(message.value), Date.now()]);
            if (received.length === count) resolve(received);
          },
        }),
      );
    }),

  sendAfterRefusal: () =>
    using(kafka.producer({ idempotent: true }), async (producer) => [
      await send(producer, record(0, "a", "soon"), record(1, "b")),
      await send(producer, record(1, "c")),
      await send(producer, record(1, "d")),
    ]),

  sendAfterAbort: () =>
    using(kafka.producer({ idempotent: true, transactionalId: name }), async (producer) => {
      const first = await producer.transaction();
      const outcomes = [await send(first, record(0, "a", "soon"), record(1, "b"))];
      await first.abort();
      const second = await producer.transaction();
      outcomes.push(await send(second, record(1, "b")), await send(second, record(1, "c")));
      await second.commit();
      return outcomes;
    }),

  reset: () =>
    using(kafka.admin(), async (admin) => {
      await admin.resetOffsets({ groupId: name, topic: name, earliest: true });
      const [{ partitions }] = await admin.fetchOffsets({ groupId: name, topics: [name], resolveOffsets: true });
      return partitions.map(({ offset }) => offset);
    }),

  delete: () =>
    using(kafka.admin(), async (admin) => {
      assert((await admin.listGroups()).groups.some((group) => group.groupId === name));
      assert.equal((await admin.describeGroups([name])).groups[0].state, "Empty");
      await admin.deleteGroups([name]);
      await admin.deleteTopics({ topics: [name] });
    }),
};

steps[step](JSON.parse(argument)).then((result) => console.log(JSON.stringify(result ?? null)));
