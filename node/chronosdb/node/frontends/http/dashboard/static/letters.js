// Dead letters by topic and cause, and retrying or purging them.

import { get, overview, path, request, topicIn } from "./api.js";
import { PREVIEW_BYTES, contentColumn, details, fetchEvent, keyLink, keyOf, nameColumns } from "./content.js";
import { confirm, dryRun } from "./dialogs.js";
import { h } from "./dom.js";
import { moment, number, plural } from "./format.js";
import { selectable } from "./selection.js";
import {
  badge,
  button,
  card,
  counts,
  empty,
  failure,
  field,
  filterInput,
  fromNow,
  go,
  heading,
  href,
  input,
  link,
  linkButton,
  meter,
  mono,
  muted,
  pager,
  refresh,
  submitted,
  table,
  time,
  timeBound,
  timeInput,
  toolbar,
  traceback,
} from "./widgets.js";

const SUFFIX = ".dlq";
const CAUSES_SHOWN = 20;
/** A tally reads letters. It rests for this many times its duration, and is reused for a minute. */
const TALLY_REST = 20;
const TALLY_FRESH_MS = 60_000;
const FAILURE_HEADERS = [
  "reason",
  "group",
  "attempts",
  "topic",
  "partition",
  "offset",
  "message_id",
  "schedule_ts",
];

const ERROR_HEADERS = ["chronos.error_type", "chronos.error_place", "chronos.traceback"];

const reasonOf = (letter) => letter.failure?.reason ?? "";
const idOf = (letter) => letter.failure?.message_id ?? letter.message_id;
const none = () =>
  empty(
    "No dead letters",
    "An event that fails its last attempt appears here, if you may see its .dlq topic.",
  );

/** The last tally of each topic, for as long as a view keeps its parameters. */
const tallies = new WeakMap();

/** Return a topic's dead letters `by_group`, or null if they are hidden or unavailable. */
export async function lettersByGroup(params, data, topic) {
  const letters = topicIn(data, topic + SUFFIX);
  if (!letters || letters.unknown) return null;
  const total = letters.dead_letters;
  if (total === 0) return { by_group: {}, more: false };
  if (!tallies.has(params)) tallies.set(params, new Map());
  const last = tallies.get(params).get(topic);
  const began = performance.now();
  if (last && began < last.restUntil + (last.total === total ? TALLY_FRESH_MS : 0))
    return last.tally;
  let tally = null;
  try {
    tally = await get(path`/topics/${topic}/dead-letters/causes`);
  } catch (error) {
    if (error.status !== 403) return null;
  }
  // Repeating a denied request would only fill the audit log.
  const restUntil = tally ? began + TALLY_REST * (performance.now() - began) : Infinity;
  tallies.get(params).set(topic, { tally, total, restUntil });
  return tally;
}

export async function deadLetters(params) {
  const topics = (await overview()).topics
    .filter((topic) => topic.name.endsWith(SUFFIX) && (topic.dead_letters !== 0 || topic.unknown))
    .map((topic) => ({ name: topic.name.slice(0, -SUFFIX.length), count: topic.dead_letters }))
    .sort((a, b) => b.count - a.count);
  const topic = params.topic ?? topics[0]?.name;
  const [total, panels] = topic
    ? await lettersOf({ ...params, topic }).catch((error) => [null, failure(error)])
    : [0, none()];
  // The counters may not include a retry or purge that has just finished.
  for (const one of topics) if (one.name === topic) one.count = total ?? one.count;
  const tabs = topics.map(({ name, count }) =>
    h(
      "a.button",
      { href: href("dead-letters", { topic: name }), "aria-current": name === topic },
      name,
      count > 0 && muted(number(count)),
    ),
  );
  return [
    heading(
      "Dead letters",
      "Events that ran out of attempts. A retry goes only to the group that failed.",
      button("Refresh", refresh),
    ),
    topics.length > 0 && toolbar(tabs),
    panels,
  ];
}

/** Return the number of letters, or null if there are too many to tell, and the panels. */
async function lettersOf(params) {
  const { topic, group, reason, cause, task, q, cursor } = params;
  const route = path`/topics/${topic}/dead-letters`;
  const [since, before] = [params.since, params.before].map((ms) => ms && Number(ms));
  if ([since, before].some(Number.isNaN))
    throw new Error("The times in the URL must be epoch milliseconds.");
  const selection = { group, reason, cause, task, since, before };
  const filter = { ...selection, contains: q, cursor, limit: 50, max_payload: PREVIEW_BYTES };
  const tally = await get(`${route}/causes`);
  const page = await get(route, { ...filter, newest_first: !params.oldest });
  const total = tally.more ? null : tally.count;
  if (total === 0) return [total, none()];
  const here = { ...params, cursor: null };
  const columns = [
    [
      "Id",
      (letter) =>
        mono(link(idOf(letter), "dead-letter", { topic, id: letter.message_id, ...keyOf(letter) })),
    ],
    ...nameColumns(page.dead_letters, (name) => link(name, "dead-letters", { ...here, task: name })),
    ["Failed", (letter) => fromNow(letter.published_ts)],
    ["Group", (letter) => letter.failure?.group],
    ["Attempts", (letter) => letter.failure?.attempts, "number"],
    ["Reason", (letter) => mono(reasonOf(letter))],
    contentColumn(page.dead_letters),
  ];
  const search = h(
    "form",
    { onsubmit: submitted((fields) => go("dead-letters", { ...here, ...fields })) },
    input("q", {
      value: q,
      type: "search",
      placeholder: "Search in letters",
      "aria-label": "Search in letters",
    }),
  );
  const selected = (ticked) =>
    letterActions(
      topic,
      `The selected dead letters of ${topic}`,
      (pressed) => ({ ids: ticked(pressed).map((letter) => letter.message_id) }),
      " selected",
    );
  const list = card(
    [params.oldest ? "Oldest first " : "Newest first ", muted(cause ?? reason ?? (group && `of ${group}`))],
    [
      (cause || reason) && linkButton("All causes", "dead-letters", { topic }),
      group && linkButton("All groups", "dead-letters", { topic }),
      search,
      // A bulk change cannot select by text, so it would reach letters that are not listed.
      !q && matchActions(topic, selection),
      linkButton("Reverse", "dead-letters", { ...here, oldest: params.oldest ? null : 1 }),
    ],
    page.dead_letters.length
      ? selectable(page.dead_letters, columns, (letter) => letter.message_id, selected)
      : h("div.idle", {}, "No dead letters on this page match"),
    pager("dead-letters", params, page.next),
  );
  return [total, [causes(topic, tally), filters(here), list]];
}

function filters(params) {
  const narrow = (fields) =>
    go("dead-letters", {
      ...params,
      ...fields,
      since: timeBound(fields.since, params.since),
      before: timeBound(fields.before, params.before),
    });
  return h(
    "form.filters",
    { onsubmit: submitted(narrow) },
    field("Job name", filterInput("task", params.task)),
    field("Exact reason", filterInput("reason", params.reason, "input.wide")),
    field("Failed from", timeInput("since", params.since)),
    field("Failed before", timeInput("before", params.before)),
    h("button.primary", {}, "Filter"),
  );
}

function matchActions(topic, selection) {
  const { group, reason, cause, task, since, before } = selection;
  const criteria = [
    task && `named ${task}`,
    group && `of the group ${group}`,
    cause && `with the cause “${cause}”`,
    reason && `with the reason “${reason}”`,
    since && `that failed from ${moment(since)}`,
    before && `that failed before ${moment(before)}`,
  ].filter(Boolean);
  const subject = [`All dead letters of ${topic}`, ...criteria].join("\n");
  return criteria.length > 0 && letterActions(topic, subject, selection, " matches");
}

export async function deadLetter(params) {
  const { topic } = params;
  const letter = await fetchEvent(topic + SUFFIX, params);
  const { meta } = letter;
  // An event that was published directly to the dead-letter topic has no failure headers.
  const hasFailed = FAILURE_HEADERS.every((name) => name in meta);
  const id = hasFailed ? String(meta.message_id) : letter.message_id;
  const own = Object.entries(meta)
    .filter(([name]) => ![...FAILURE_HEADERS, ...ERROR_HEADERS].includes(name))
    .map(([name, value]) => [name.replace(/^original\./, ""), value]);
  const about = hasFailed && [
    ["Reason", meta.reason ? h("span.reason", {}, meta.reason) : muted("none given")],
    ["Group", link(meta.group, "group", { topic, name: meta.group })],
    ["Attempts", meta.attempts],
    ["Was due", time(meta.schedule_ts)],
  ];
  return [
    heading(
      [h("bdi", {}, id), " ", badge("dead letter", "bad")],
      ["Dead letter of ", link(topic, "dead-letters", { topic })],
      hasFailed && linkButton("The event's story", "event", { topic, id, ...keyOf(letter) }),
      letterActions(topic, `${id} in ${topic}`, { ids: [letter.message_id] }),
    ),
    (hasFailed &&
      meta["chronos.traceback"] &&
      card(
        "Traceback",
        muted(meta["chronos.error_place"]),
        traceback(meta["chronos.traceback"]),
      )) ||
      null,
    details(
      { ...letter, meta: hasFailed ? Object.fromEntries(own) : meta },
      [...(about || []), ["Failed", time(letter.published_ts)], ["Key", keyLink(topic, letter)]],
      topic + SUFFIX,
    ),
  ];
}

function causes(topic, { causes: rows, count, more }) {
  const scope = [
    more && "among the newest ",
    plural(count, "dead letter"),
    rows.length > CAUSES_SHOWN && `, top ${CAUSES_SHOWN} causes`,
  ];
  const named = ({ cause, reason }) => [
    cause ? mono(link(cause, "dead-letters", { topic, cause })) : muted("none given"),
    reason !== cause && h("div.muted", {}, mono(reason)),
  ];
  return card(
    ["By cause ", muted(scope)],
    letterActions(topic, `All dead letters of ${topic}`, { all: true }, " all"),
    table(rows.slice(0, CAUSES_SHOWN), [
      ["Cause and latest reason", named, "rest"],
      ["Groups", (row) => row.groups.slice(0, 3).join(", ") + (row.groups.length > 3 ? ", …" : "")],
      ["First", (row) => fromNow(row.first_ts)],
      ["Last", (row) => fromNow(row.last_ts)],
      counts("Count", "count"),
      ["", (row) => meter(row.count, rows[0].count), "fifth"],
      [
        "",
        ({ cause }) =>
          letterActions(topic, `All dead letters of ${topic}\nwith the cause “${cause}”`, {
            cause,
          }),
        "actions",
      ],
    ]),
  );
}

/** Make the buttons for a selection, which may be a function of the pressed button. */
export function letterActions(topic, subject, select, suffix = "") {
  const ask = (action) => (press) => {
    const selection = select instanceof Function ? select(press.target) : select;
    const route = path`/topics/${topic}/dead-letters/${action.verb.toLowerCase()}`;
    const counted = (data) => {
      const letters = topicIn(data, topic + SUFFIX);
      return selection.all && !letters?.unknown && letters?.dead_letters;
    };
    confirm({
      ...action,
      subject,
      noun: "dead letter",
      count: selection.ids
        ? () => ({ count: selection.ids.length })
        : dryRun(route, selection, counted),
      run: (resume) => request("POST", route, { ...selection, ...resume }),
    });
  };
  return [
    button(
      `Retry${suffix}`,
      ask({
        verb: "Retry",
        done: "Retried",
        effect:
          "Each is delivered again to the group that failed, under its original id. It is skipped if that group is gone.",
      }),
    ),
    button(
      `Purge${suffix}`,
      ask({
        verb: "Purge",
        done: "Purged",
        isFinal: true,
        effect: "A purged dead letter is no longer listed or retried.",
      }),
      "danger",
    ),
  ];
}
