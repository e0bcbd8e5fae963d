// Uses the client that OpenAPI Generator has written to ./chronos; see ../http.md.
// The argument is a node's URL, such as http://localhost:8080.
import { Configuration, ConsumingApi, EventsApi, TopicsApi } from "./chronos";

async function main(basePath: string) {
  const config = new Configuration({ basePath });
  const events = new EventsApi(config);
  const consuming = new ConsumingApi(config);
  const topic = "parcels";
  const group = "couriers";

  const settings = { ack_timeout_ms: "5m", max_attempts: 3 };
  await new TopicsApi(config).createTopic({ topic, topicInput: { settings } });

  const meta = { city: "Oslo", kg: 2.5, urgent: true };
  for (const [messageId, after] of Object.entries({ soon: "10ms", later: "1h" })) {
    await events.publish({ topic, eventInput: { messageId, after, json: { parcel: 7 }, meta } });
  }

  const pulled = await consuming.pull({ topic, group, pullOptions: { wait: "20s" } });
  for (const event of pulled.events) {
    console.log(event.payload, event.meta.city, event.meta.kg, event.scheduleTs);
    await consuming.ack({ topic, group, receipts: { receipts: [event.receipt] } });
  }

  console.log((await events.cancelEvent({ topic, messageId: "later" })).outcome);
}

main(process.argv[2]);
