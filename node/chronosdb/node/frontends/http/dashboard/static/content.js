// An event's key, headers and payload.

import { get, path } from "./api.js";
import { ask } from "./dialogs.js";
import { h } from "./dom.js";
import { content, indented, plural, size } from "./format.js";
import { button, card, link, mono, muted, properties } from "./widgets.js";

export const PREVIEW_BYTES = 120;
const PAYLOAD_BYTES = 256 * 1024;

export const keyOf = ({ key, key_base64 }) => ({ key, key_base64 });

/** Link to exactly this event. A later one may have taken its id, as a Celery task's retry does. */
export function eventLink(topic, event) {
  const { message_id: id, partition, offset } = event;
  return mono(link(id, "event", { topic, id, ...keyOf(event), partition, offset }));
}

/** The jobs' names that this tab has shown. The filter suggests them. */
export const knownNames = new Set();

/** Return the column of the jobs' names, if any row has one. `onName` gives a name's link. */
export function nameColumns(rows, onName = (task) => task) {
  for (const { task } of rows) if (task) knownNames.add(task);
  const name = ({ task }) => task && mono(onName(task));
  return rows.some(({ task }) => task) ? [["Name", name, "name"]] : [];
}

/** Return the headers of a Celery task's message, or an empty object for another payload. */
export function celeryHeaders({ payload }) {
  try {
    const { headers, content_type } = JSON.parse(payload);
    return content_type && typeof headers.id === "string" ? headers : {};
  } catch {
    return {};
  }
}

/** Show a job's result or progress. */
export function jsonValue(value) {
  const text = JSON.stringify(value);
  const isCut = text.length > PAYLOAD_BYTES;
  return h("pre.long", { tabindex: 0 }, indented(text.slice(0, PAYLOAD_BYTES), isCut), isCut && "…");
}

/** Return the column of the payloads, in which a Celery or Django task shows its arguments. */
export const contentColumn = (rows) => [
  rows.some((row) => "arguments" in row) ? "Arguments" : "Payload",
  (row) => mono(row.arguments ?? content(row, "payload")),
  "rest",
];

export const keyLink = (topic, event) =>
  event.key
    ? link(event.key, "events", { topic, by: "key", q: event.key })
    : content(event, "key") || muted("none");

/** The event that was fetched last. Its payload is not fetched again while its page refreshes. */
let known = {};

/** Get an event, or its "story", with the part of its payload that a page shows. */
export async function fetchEvent(topic, params, route = "event") {
  const identify = (event) =>
    [topic, event.partition, event.offset, event.published_ts, event.payload_bytes].join();
  if (known.id === params.id) {
    const event = await read(topic, params, 0, route);
    if (identify(event) === known.identity) return { ...event, ...known.content };
  }
  const event = await read(topic, params, PAYLOAD_BYTES, route);
  const { payload, payload_base64 } = event;
  known = { id: params.id, identity: identify(event), content: { payload, payload_base64 } };
  return event;
}

const read = (topic, params, max_payload, route = "event") =>
  get(path`/topics/${topic}/${route}`, {
    message_id: params.id,
    ...keyOf(params),
    ...(route === "story" && { partition: params.partition, offset: params.offset }),
    max_payload,
  });

/** Show [name, value] pairs about an event or schedule, and its headers and payload. */
export function details(event, pairs, topic) {
  const isCut = event.payload_bytes > PAYLOAD_BYTES;
  const about = [
    plural(event.payload_bytes, "byte"),
    event.payload_base64 && ", in hexadecimal",
    isCut && `; the first ${size(PAYLOAD_BYTES)} are shown`,
  ];
  const headers = Object.entries(event.meta).map(([name, value]) => [
    name,
    typeof value === "string" ? value : JSON.stringify(value),
  ]);
  const route = event.groups ? "story" : "event";
  const whole = async () =>
    isCut ? read(topic, { ...event, id: event.message_id }, undefined, route) : event;
  const payload = h("pre.long", { tabindex: 0 }, indented(content(event, "payload"), isCut));
  // A Django task's payload has the status at its enqueue, which would pass for the present one.
  const stored = h("details.stored", {}, h("summary", {}, "The message as it was sent"), payload);
  const job = [
    ...(event.task ? [["Name", h("span.reason", {}, event.task)]] : []),
    ...("arguments" in event
      ? [["Arguments", event.arguments ? h("span.reason", {}, event.arguments) : muted("none")]]
      : []),
  ];
  const failed = (error) => ask({ title: "Could not download this", effect: error.message });
  return [
    h(
      "div.pair.uneven.top",
      {},
      card("Details", null, properties([...job, ...pairs])),
      card("Headers", null, headers.length ? properties(headers) : h("div.idle", {}, "No headers")),
    ),
    card(
      "Payload",
      [muted(about), button("Download", () => whole().then(download).catch(failed))],
      event.payload_bytes > 0 && ("arguments" in event ? stored : payload),
    ),
  ];
}

function download({ payload, payload_base64, message_id, name }) {
  const bytes = payload ?? Uint8Array.from(atob(payload_base64), (c) => c.charCodeAt(0));
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  const extension = payload === undefined ? "bin" : /^\s*[{[]/.test(payload) ? "json" : "txt";
  h("a", { href, download: `${message_id ?? name}.${extension}` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
