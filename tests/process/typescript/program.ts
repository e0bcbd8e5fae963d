// Uses the generated types with only the fields that a user would give, and runs the example worker.
import createClient from "openapi-fetch";
import type { paths } from "./chronos.js";
import { work } from "./worker.js";

declare const process: { argv: string[] };

function ok<T>(reply: { data?: T; error?: { detail: string } }): T {
  if (reply.error) throw new Error(reply.error.detail);
  return reply.data as T;
}

const baseUrl = process.argv[2];
const api = createClient<paths>({ baseUrl });
const path = { topic: "mail" };
const params = { path };
const settings = { max_attempts: 2, backoff_ms: "10ms" };
ok(await api.PUT("/api/v1/topics/{topic}", { params, body: { settings } }));
ok(await api.POST("/api/v1/topics/{topic}/events", { params, body: { id: 1, json: { to: "Ann" } } }));
const events = [
  { id: 2, json: {}, after: 0.05 },
  { id: "..", payload: "later", after: "1d" },
];
ok(await api.POST("/api/v1/topics/{topic}/batch", { params, body: { events } }));
const later = { path, query: { message_id: ".." } };
ok(await api.DELETE("/api/v1/topics/{topic}/event", { params: later }));
const found = ok(await api.GET("/api/v1/topics/{topic}/event", { params: later }));
const state: "pending" | "fired" | "cancelled" = found.state;
const count: number = ok(
  await api.POST("/api/v1/topics/{topic}/cancel", { params, body: { key: "none" } }),
).count;
ok(
  await api.PUT("/api/v1/schedules/{name}", {
    params: { path: { name: "yearly" } },
    body: { topic: "mail", payload: "", cron: "@yearly" },
  }),
);
const again = await api.PATCH("/api/v1/topics/{topic}/event", { params: later, body: { at: "now" } });

const stop = new AbortController();
const handled: string[] = [];
await work(
  baseUrl,
  { ...path, group: "sender" },
  async (event) => {
    if (handled.push(`${event.message_id}/${event.attempt}`) === 3) stop.abort();
    if (!JSON.parse(event.payload ?? "{}").to) throw new Error("no recipient ".repeat(200));
  },
  stop.signal,
);
const refused = again.error?.details.outcome === "cancelled";
console.log(JSON.stringify({ state, count, refused, handled }));
