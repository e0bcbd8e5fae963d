// Lists and searches events, shows one, and cancels, restores, reschedules or fires them.

import { eachTopic, get, isInternal, nullIf, overview, path, query, request, topicIn } from "./api.js";
import { PREVIEW_BYTES, contentColumn, details, eventLink, fetchEvent, keyLink, knownNames, nameColumns } from "./content.js";
import { confirm, dryRun } from "./dialogs.js";
import { h } from "./dom.js";
import { againButton } from "./failures.js";
import { content, moment, plural } from "./format.js";
import { dueTime, publishButton, timeFields } from "./publish.js";
import { lastCancelId, noteCancel, restoreButton, undoNotice } from "./restore.js";
import { eachRow, selectable } from "./selection.js";
import { STATUSES, hasFailed, statusBadge } from "./statuses.js";
import { relatives, stateBadge, story } from "./story.js";
import { dueOn } from "./timeline.js";
import {
  button,
  card,
  empty,
  failure,
  field,
  filterInput,
  fromNow,
  go,
  heading,
  link,
  linkButton,
  mono,
  muted,
  omissions,
  pager,
  refresh,
  select,
  submitted,
  table,
  time,
  timeBound,
  timeInput,
  toolbar,
  topicMenu,
} from "./widgets.js";

const FIRE = {
  verb: "Fire",
  done: "Fired",
  effect: "Delivery starts at once. This cannot be undone.",
};
const RESCHEDULE = {
  verb: "Reschedule",
  done: "Rescheduled",
  effect: "Give either a delay or a time. A time in the past fires at once.",
};
const WITHDRAW = {
  verb: "Withdraw",
  done: "Withdrew",
  isFinal: true,
  effect:
    "Groups that have not started an event never get it. One that all have started is skipped.",
};
const STOP = {
  verb: "Stop",
  done: "Stopped",
  isFinal: true,
  effect: "No group retries it, and groups that have not started it never get it.",
};
const STOP_RUNNING = {
  ...STOP,
  effect: "Its running handlers are told to stop, in every group, and it never starts again.",
};
/** The dialog for each option of a cancel that reaches fired events. */
const REACHES = { queued: WITHDRAW, retries: STOP, running: STOP_RUNNING };
const CANCEL = {
  verb: "Cancel",
  done: "Cancelled",
  isFinal: true,
  effect: "A cancelled event does not fire. It can be restored during the deduplication window.",
};
const STATES = {
  pending: {
    time: "Due",
    intro:
      "Pending events in order of due time. A search by id also finds fired and cancelled ones.",
  },
  fired: {
    time: "Fired",
    intro: "Fired events, newest first. Open one to see what each group did with it.",
    order: { by: "fired", newest_first: true },
  },
  cancelled: {
    time: "Cancelled",
    intro: "Cancelled events, in the order of their cancellation. Choose a period to restore them.",
    order: { by: "cancelled" },
  },
};

const stateOf = (params) => (Object.hasOwn(STATES, params.state) ? params.state : "pending");

/** Name exactly this event. Its id alone would also reach the id's earlier and later events. */
const targetOf = (topic, { message_id, partition, offset }, options) =>
  path`/topics/${topic}/event` + query({ message_id, partition, offset, ...options });
const placeOf = (topic) => (event) => `${topic}/${event.partition}/${event.offset}`;

export async function events(params) {
  const data = await overview();
  const find = params.q && !["key", "text"].includes(params.by) ? findById : list;
  const results = await find(data, params).catch(failure);
  return [
    heading(
      "Events",
      STATES[stateOf(params)].intro,
      button("Refresh", refresh),
      publishButton(data.topics, params.topic),
    ),
    undoNotice(),
    filters(data.topics, params),
    results,
  ];
}

function filters(topics, params) {
  const search = (fields) =>
    go("events", {
      ...fields,
      by: fields.q && fields.by,
      status: fields.state === "fired" ? fields.status : null,
      start: timeBound(fields.start, params.start),
      end: timeBound(fields.end, params.end),
    });
  const verb = STATES[stateOf(params)].time;
  const onchange = ({ target }) => target.form.requestSubmit();
  const statuses = [["", "Any"], ...Object.keys(STATUSES).map((name) => [name, name])];
  return h(
    "form.filters",
    { onsubmit: submitted(search) },
    field("Topic", topicMenu(topics, params.topic)),
    field(
      "State",
      select(
        { name: "state", onchange },
        [
          ["", "Pending"],
          ["fired", "Fired"],
          ["cancelled", "Cancelled"],
        ],
        params.state,
      ),
    ),
    stateOf(params) === "fired" &&
      field("Status", select({ name: "status", onchange }, statuses, params.status)),
    field("Job name", filterInput("task", params.task, "input.wide", "names")),
    h("datalist", { id: "names" }, [...knownNames].sort().map((value) => h("option", { value }))),
    field(
      "Search by",
      select(
        { name: "by" },
        [
          ["id", "Id"],
          ["key", "Key"],
          ["text", "Any text"],
        ],
        params.by,
      ),
    ),
    field("Value", filterInput("q", params.q, "input.wide")),
    h(
      "div.filters",
      {},
      field(`${verb} from`, timeInput("start", params.start)),
      field(`${verb} before`, timeInput("end", params.end)),
      h("button.primary", {}, "Search"),
    ),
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
        return card(topic, null, table([event], columns(topic, [event])));
      } catch (error) {
        if (error.status !== 404) throw error;
      }
    },
  );
  const others = toolbar(
    linkButton("Search by key instead", "events", { ...params, by: "key" }),
    linkButton("Search in payloads and headers", "events", { ...params, by: "text" }),
  );
  return [
    omissions(found),
    found.rows.length
      ? found.rows
      : empty(
          "No event has this id",
          "The ids of finished events are kept for the topic's deduplication window.",
          others,
        ),
  ];
}

async function list({ axes, topics }, params) {
  const state = stateOf(params);
  const { order } = STATES[state];
  const contains = params.by === "text" ? params.q : undefined;
  const filter = {
    start: params.start && Number(params.start),
    end: params.end && Number(params.end),
    key: contains ? undefined : params.q,
    task: params.task,
  };
  if ([filter.start, filter.end].some(Number.isNaN))
    throw new Error("The start and end in the URL must be epoch milliseconds.");
  const countOf = (topic) =>
    order || (contains && topic.pending) ? undefined : knownCount(axes, topic, filter);
  const known = new Map(topics.map((topic) => [topic.name, countOf(topic)]));
  const names = params.topic
    ? [params.topic]
    : [...known.keys()].filter(
        (name) => known.get(name) !== 0 && !(isInternal(name) && (order || !name.endsWith(".dlq"))),
      );
  const found = await eachTopic(names, async (topic) => {
    const read = (more) =>
      get(path`/topics/${topic}/${order ? "replay" : "events"}`, {
        ...filter,
        ...order,
        ...more,
        contains,
        cursor: params.cursor,
        limit: params.topic ? 50 : 5,
        max_payload: PREVIEW_BYTES,
      });
    const { status } = params;
    const outcomes = state === "fired" && { outcomes: true, status };
    const page = await read(outcomes);
    if (!page.events.length && !page.next) return null;
    const count = page.next || params.cursor ? known.get(topic) : page.events.length;
    const more = params.topic
      ? pager("events", params, page.next)
      : page.next &&
        h("div.pager", {}, link(`Show all in ${topic}`, "events", { ...params, topic }));
    return card(
      [topic, " ", count > 0 && muted(plural(count, "event"))],
      // A bulk change cannot select by text, so it would reach events that are not listed.
      !contains && { pending: bulkActions, fired: pendingLink, cancelled: restoreAll }[state](topic, filter),
      page.events.length
        ? { pending: pendingTable, fired: firedTable, cancelled: cancelledTable }[state](
            topic,
            page.events,
            params,
          )
        : h("div.idle", {}, "No match so far. The search continues on the next page."),
      more,
    );
  });
  return [
    omissions(found),
    found.rows.length
      ? found.rows
      : empty(
          `No ${state} events match`,
          (await similarNames(names, params)) ?? "Try a wider time range or another topic.",
          linkButton(`Look among ${order ? "pending" : "fired"} events`, "events", {
            ...params,
            cursor: null,
            status: null,
            state: order ? null : "fired",
          }),
        ),
  ];
}

/** Suggest the names that contain the filter's, unless some job has exactly that one. */
async function similarNames(topics, params) {
  if (!params.task) return null;
  const names = async (topic) => (await get(path`/topics/${topic}/tasks`, { sample: 2000 })).tasks;
  const recent = await eachTopic(topics, names).catch(() => ({ rows: [] }));
  for (const { task } of recent.rows) if (task) knownNames.add(task);
  if (knownNames.has(params.task)) return null;
  const links = [...knownNames]
    .filter((name) => name.toLowerCase().includes(params.task.toLowerCase()))
    .slice(0, 10)
    .map((task, i) => [i ? ", " : " Did you mean ", link(task, "events", { ...params, task })]);
  return ["The filter needs a job's whole name.", links, links.length > 0 && "?"];
}

/** Return the number of matching events if the timeline's counters have it. */
function knownCount(axes, topic, { start, end, key, task }) {
  if (!topic || topic.unknown || (task && topic.pending)) return undefined;
  if (!topic.pending || !(start || end || key)) return topic.pending;
  const axis = axes.find(({ step_ms }) => step_ms === end - start);
  return axis && !key
    ? dueOn(axes, axis, topic)[(start - axis.start_ms) / axis.step_ms]
    : undefined;
}

const DUE = ["Due", (event) => time(event.schedule_ts)];

/** Return the columns of a list. `states` are those that tell where each event stands. */
const columns = (topic, rows, params = {}, states = [["State", stateBadge], DUE]) => [
  ["Id", (event) => eventLink(topic, event), rows.some(({ reason }) => reason) && "short"],
  ...nameColumns(rows, (task) => link(task, "events", { ...params, topic, task, cursor: null })),
  ...states,
  ...(rows.some((event) => content(event, "key"))
    ? [["Key", (event) => mono(content(event, "key"))]]
    : []),
  contentColumn(rows),
];

const outcomeColumns = (rows) => [
  ...(rows[0].status ? [["Status", (row) => statusBadge(row.status)]] : []),
  ...(rows.some(({ reason }) => reason) ? [["Reason", ({ reason }) => mono(reason ?? ""), "half"]] : []),
  ["Fired", (event) => fromNow(event.fired_ts)],
  // Names and reasons need the room.
  ...(rows.some(({ task, reason }) => task || reason) ? [] : [DUE]),
];

const pendingLink = (topic, { task }) =>
  task && linkButton("Pending jobs of this name", "events", { topic, task });

const firedTable = (topic, rows, params) =>
  selectable(
    rows,
    columns(topic, rows, params, outcomeColumns(rows)),
    placeOf(topic),
    (ticked) => [
      rows.some(hasFailed) && againButton("Run selected again", topic, `The selected jobs in ${topic}`, ticked),
      !rows.every(hasFailed) && withdrawButton("Withdraw selected", topic, `The selected events in ${topic}`, ticked),
    ],
  );

const cancelledTable = (topic, rows, params) =>
  table(rows, columns(topic, rows, params, [["Cancelled", (event) => time(event.cancelled_ts)], DUE]));

function restoreAll(topic, { start, end, key, task }) {
  if (task) return null; // A restore cannot select by name.
  const subject = [
    `All cancelled events in ${topic}`,
    key && `with key ${key}`,
    start && `cancelled from ${moment(start)}`,
    end && `cancelled before ${moment(end)}`,
  ]
    .filter(Boolean)
    .join("\n");
  return start && restoreButton("Restore all", topic, subject, { since: start, until: end, key });
}

/** Return a button that withdraws the `chosen` events. `reach` is a key of `REACHES`. */
export const withdrawButton = (label, topic, subject, chosen, reach = "queued") =>
  button(
    label,
    (press) =>
      confirm({
        ...REACHES[reach],
        noun: "event",
        subject,
        ...eachRow(chosen(press.target), async (event) => {
          const changed = await request("DELETE", targetOf(topic, event, { [reach]: true }));
          return reach === "running" ? null : changed; // That it had started needs no note.
        }),
      }),
    "danger",
  );

const pendingTable = (topic, rows, params) =>
  selectable(rows, columns(topic, rows, params), placeOf(topic), (ticked) =>
    actions(" selected", (change, pressed) => ({
      subject: `The selected events in ${topic}`,
      ...eachRow(ticked(pressed), (event, fields) => changeOne(topic, event, change(fields))),
    })),
  );

/** Move an event to the time `when`, or cancel it if that is null. */
const changeOne = (topic, event, when) =>
  request(when ? "PATCH" : "DELETE", targetOf(topic, event), when ?? undefined);

export async function event(params) {
  const { topic, id } = params;
  const told = (where) => fetchEvent(topic, { ...params, ...where }, "story");
  // A split may have moved the event.
  const found =
    (params.offset && (await told().catch(nullIf(404)))) ||
    (await told({ partition: null, offset: null }));
  const isQueued = found.groups.some(({ state }) => state === "waiting");
  const isRetrying = found.groups.some(({ state }) => state === "retrying");
  const isRunning = found.groups.some(({ state, stop_ts }) => state === "running" && !stop_ts);
  const tools = actions("", (change) => ({
    subject: `${id} in ${topic}`,
    run: (_resume, fields) => changeOne(topic, found, change(fields)),
  }));
  return [
    heading(
      [h("bdi", {}, id), " ", stateBadge(found)],
      [found.task ? [h("bdi", {}, found.task), " in "] : "Event in ", link(topic, "events", { topic })],
      pendingLink(topic, found),
      found.state === "pending" && tools,
      isQueued && withdrawButton("Withdraw", topic, `${id} in ${topic}`, () => [found]),
      isRetrying && withdrawButton("Stop retries", topic, `${id} in ${topic}`, () => [found], "retries"),
      isRunning && withdrawButton("Stop job", topic, `${id} in ${topic}`, () => [found], "running"),
    ),
    h("div.story", {}, story(topic, found)),
    details(
      found,
      [
        ...relatives(topic, found),
        ["Due", time(found.schedule_ts)],
        ["Published", time(found.published_ts)],
        ...(found.fired_ts ? [["Fired", time(found.fired_ts)]] : []),
        ["Expires", found.expires_ts ? time(found.expires_ts) : muted("never")],
        ["Key", keyLink(topic, found)],
        ["Partition", found.partition],
        ["Offset", found.offset],
      ],
      topic,
    ),
  ];
}

function bulkActions(topic, filter) {
  const selection = { ...filter, all: true };
  const route = (verb) => path`/topics/${topic}/${verb}`;
  const subject = [
    `All pending events in ${topic}`,
    filter.task && `named ${filter.task}`,
    filter.key && `with key ${filter.key}`,
    filter.start && `due from ${moment(filter.start)}`,
    filter.end && `due before ${moment(filter.end)}`,
  ]
    .filter(Boolean)
    .join("\n");
  const count = dryRun(route("cancel"), selection, (data) =>
    knownCount(data.axes, topicIn(data, topic), filter),
  );
  return actions(" all", (change) => ({
    subject,
    count,
    async run(resume, fields) {
      const when = change(fields);
      const result = await request("POST", route(when ? "reschedule" : "cancel"), {
        ...selection,
        ...when,
        ...resume,
        ...(!when && resume.cursor && lastCancelId() && { cancel_id: lastCancelId() }),
      });
      if (!when) noteCancel(topic, filter, result, resume.cursor);
      return result;
    },
  }));
}

/**
 * Make the buttons that change pending events.
 *
 * `scope(change, button)` returns the action's `subject`, `count` and `run`. `change(fields)`
 * returns the new due time, or null to cancel.
 */
function actions(suffix, scope) {
  const ask = (action, change) => (press) =>
    confirm({
      noun: "event",
      fields: action === RESCHEDULE && timeFields(),
      ...action,
      ...scope(change, press.target),
    });
  return [
    button(
      `Fire${suffix} now`,
      ask(FIRE, () => ({ at: "now" })),
    ),
    button(`Reschedule${suffix}`, ask(RESCHEDULE, dueTime)),
    button(
      `Cancel${suffix || " event"}`,
      ask(CANCEL, () => null),
      "danger",
    ),
  ];
}
