// Lists and searches events, shows one, and cancels, reschedules or fires them.

import { eachTopic, get, overview, path, query, request, topicIn } from "./api.js";
import { confirm, dryRun } from "./confirm.js";
import { h } from "./dom.js";
import { content, indented, inputTime, moment, plural } from "./format.js";
import { dueOn } from "./timeline.js";
import {
  badge,
  button,
  card,
  empty,
  failure,
  field,
  go,
  heading,
  href,
  link,
  mono,
  muted,
  omissions,
  pager,
  properties,
  refresh,
  select,
  submitted,
  table,
  time,
  topicMenu,
} from "./widgets.js";

export const PREVIEW_BYTES = 120;
const PAYLOAD_BYTES = 4096;

const stateBadge = ({ state }) => badge(state, { pending: "info", fired: "good" }[state]);
export const keyOf = ({ key, key_base64 }) => ({ key, key_base64 });
const eventLink = (topic, event) =>
  mono(link(event.message_id, "event", { topic, id: event.message_id, ...keyOf(event) }));

export async function events(params) {
  const data = await overview();
  const results = params.q && params.by !== "key" ? findById : listPending;
  return [
    heading(
      "Events",
      "Pending events in order of due time. A search by id also finds fired and cancelled ones.",
      button("Refresh", refresh),
    ),
    filters(data.topics, params),
    await results(data, params).catch(failure),
  ];
}

function filters(topics, params) {
  // An unchanged field keeps its exact time, which a local time does not identify when DST ends.
  const bound = (fields, name) =>
    fields[name] &&
    (Date.parse(fields[name]) === Date.parse(inputTime(params[name]))
      ? params[name]
      : Date.parse(fields[name]));
  const search = (fields) =>
    go("events", {
      ...fields,
      by: fields.q && fields.by,
      start: bound(fields, "start"),
      end: bound(fields, "end"),
    });
  const timeInput = (name) =>
    h("input", { name, type: "datetime-local", step: 1, value: inputTime(params[name]) });
  return h(
    "form.filters",
    { onsubmit: submitted(search) },
    field("Topic", topicMenu(topics, params.topic)),
    field(
      "Search by",
      select(
        { name: "by" },
        [
          ["id", "Id"],
          ["key", "Key"],
        ],
        params.by,
      ),
    ),
    field("Exact value", h("input.wide", { name: "q", value: params.q, autocomplete: "off" })),
    field("Due from", timeInput("start")),
    field("Due before", timeInput("end")),
    h("button.primary", {}, "Search"),
  );
}

async function findById({ topics }, params) {
  const found = await eachTopic(
    params.topic ? [params.topic] : topics.map(({ name }) => name),
    async (topic) => {
      try {
        const event = await get(path`/topics/${topic}/event`, {
          message_id: params.q,
          max_payload: PREVIEW_BYTES,
        });
        return card(topic, null, eventTable(topic, [event]));
      } catch (error) {
        if (error.status !== 404) throw error;
      }
    },
  );
  const byKey = h(
    "a.button",
    { href: href("events", { ...params, by: "key" }) },
    "Search by key instead",
  );
  return [
    omissions(found),
    found.rows.length
      ? found.rows
      : empty(
          "No event has this id",
          "The ids of finished events are kept for the topic's deduplication window.",
          byKey,
        ),
  ];
}

async function listPending({ axes, topics }, params) {
  const filter = {
    start: params.start && Number(params.start),
    end: params.end && Number(params.end),
    key: params.q,
  };
  if ([filter.start, filter.end].some(Number.isNaN))
    throw new Error("The start and end in the URL must be epoch milliseconds.");
  const known = new Map(topics.map((topic) => [topic.name, knownCount(axes, topic, filter)]));
  const names = params.topic
    ? [params.topic]
    : [...known.keys()].filter((name) => known.get(name) !== 0);
  const found = await eachTopic(names, async (topic) => {
    const page = await get(path`/topics/${topic}/events`, {
      ...filter,
      cursor: params.cursor,
      limit: params.topic ? 50 : 5,
      max_payload: PREVIEW_BYTES,
    });
    if (!page.events.length && !page.next) return null;
    const count = page.next || params.cursor ? known.get(topic) : page.events.length;
    const more = params.topic
      ? pager("events", params, page.next)
      : page.next &&
        h("div.pager", {}, link(`Show all in ${topic}`, "events", { ...params, topic }));
    return card(
      [topic, " ", count > 0 && muted(plural(count, "event"))],
      bulkActions(topic, filter),
      eventTable(topic, page.events),
      more,
    );
  });
  return [
    omissions(found),
    found.rows.length
      ? found.rows
      : empty(
          "No pending events match",
          "They may have fired already. Try a wider time range or another topic.",
        ),
  ];
}

/** Return the number of matching events if the timeline's counters have it. */
function knownCount(axes, topic, { start, end, key }) {
  if (!topic || topic.unknown) return undefined;
  if (!topic.pending || !(start || end || key)) return topic.pending;
  const axis = axes.find(({ step_ms }) => step_ms === end - start);
  return axis && !key
    ? dueOn(axes, axis, topic)[(start - axis.start_ms) / axis.step_ms]
    : undefined;
}

const eventTable = (topic, rows) =>
  table(rows, [
    ["Id", (event) => eventLink(topic, event)],
    ["State", stateBadge],
    ["Due", (event) => time(event.schedule_ts)],
    ["Key", (event) => mono(content(event, "key"))],
    ["Payload", (event) => mono(content(event, "payload")), "rest"],
  ]);

export async function event(params) {
  const { topic, id } = params;
  const found = await fetchEvent(topic, params);
  const target = path`/topics/${topic}/event` + query({ message_id: id, ...keyOf(found) });
  const tools = actions(
    "",
    { subject: `${id} in ${topic}` },
    (when) => request("PATCH", target, when),
    () => request("DELETE", target),
  );
  return [
    heading(
      [h("bdi", {}, id), " ", stateBadge(found)],
      ["Event in ", link(topic, "events", { topic })],
      found.state === "pending" && tools,
    ),
    details(found, [
      ["Due", time(found.schedule_ts)],
      ["Published", time(found.published_ts)],
      ["Expires", found.expires_ts ? time(found.expires_ts) : muted("never")],
      ["Key", keyLink(topic, found)],
      ["Partition", found.partition],
      ["Offset", found.offset],
    ]),
  ];
}

export const fetchEvent = (topic, params) =>
  get(path`/topics/${topic}/event`, {
    message_id: params.id,
    ...keyOf(params),
    max_payload: PAYLOAD_BYTES,
  });

export const keyLink = (topic, event) =>
  event.key
    ? link(event.key, "events", { topic, by: "key", q: event.key })
    : content(event, "key") || muted("none");

/** Show [name, value] pairs about an event, and its headers and payload. */
export function details(event, pairs) {
  const size = [
    plural(event.payload_bytes, "byte"),
    event.payload_base64 && ", in hexadecimal",
    event.payload_bytes > PAYLOAD_BYTES && "; the first 4 KiB are shown",
  ];
  const headers = Object.entries(event.meta).map(([name, value]) => [
    name,
    typeof value === "string" ? value : JSON.stringify(value),
  ]);
  return [
    h(
      "div.pair",
      {},
      card("Details", null, properties(pairs)),
      card("Headers", null, headers.length ? properties(headers) : h("div.idle", {}, "No headers")),
    ),
    card("Payload", muted(size), h("pre", {}, indented(content(event, "payload")))),
  ];
}

function bulkActions(topic, filter) {
  const selection = { ...filter, all: true };
  const cancel = path`/topics/${topic}/cancel`;
  const subject = [
    `All pending events in ${topic}`,
    filter.key && `with key ${filter.key}`,
    filter.start && `due from ${moment(filter.start)}`,
    filter.end && `due before ${moment(filter.end)}`,
  ]
    .filter(Boolean)
    .join("\n");
  const move = (when) =>
    request("POST", path`/topics/${topic}/reschedule`, { ...selection, ...when });
  const count = dryRun(cancel, selection, (data) =>
    knownCount(data.axes, topicIn(data, topic), filter),
  );
  return actions(" all", { subject, count }, move, (resume) =>
    request("POST", cancel, { ...selection, ...resume }),
  );
}

function actions(suffix, scope, move, cancel) {
  const ask = (action) => confirm({ noun: "event", ...scope, ...action });
  return [
    button(`Fire${suffix} now`, () =>
      ask({
        verb: "Fire",
        done: "Fired",
        effect: "Delivery starts at once. This cannot be undone.",
        run: (resume) => move({ at: "now", ...resume }),
      }),
    ),
    button(`Reschedule${suffix}`, () =>
      ask({
        verb: "Reschedule",
        done: "Rescheduled",
        effect: "Give either a delay or a time. A time in the past fires at once.",
        fields: [
          field(
            "Delay from now",
            h("input", { name: "after", placeholder: "10m, 2h, 3d", autocomplete: "off" }),
          ),
          field("Time", h("input", { name: "at", type: "datetime-local" })),
        ],
        run: (resume, { after, at }) => {
          if (!after === !at) throw new Error("Fill in exactly one of the two fields.");
          return move({ ...(after ? { after } : { at: Date.parse(at) }), ...resume });
        },
      }),
    ),
    button(
      `Cancel${suffix || " event"}`,
      () =>
        ask({
          verb: "Cancel",
          done: "Cancelled",
          isFinal: true,
          effect: "A cancelled event never fires. This cannot be undone.",
          run: cancel,
        }),
      "danger",
    ),
  ];
}
