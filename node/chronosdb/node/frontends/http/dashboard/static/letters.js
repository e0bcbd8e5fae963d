// Dead letters by topic and reason, and retrying or purging them.

import { get, overview, path, request, topicIn } from "./api.js";
import { confirm, dryRun } from "./confirm.js";
import { h } from "./dom.js";
import { PREVIEW_BYTES, details, fetchEvent, keyLink, keyOf } from "./events.js";
import { content, number, plural } from "./format.js";
import {
  badge,
  button,
  card,
  counts,
  empty,
  failure,
  fromNow,
  heading,
  href,
  link,
  meter,
  mono,
  muted,
  pager,
  refresh,
  table,
  time,
  toolbar,
} from "./widgets.js";

const SUFFIX = ".dlq";
/** Reasons are free text and have no counters, so they are tallied over one page of this size. */
const SAMPLE = 1000;
const REASONS_MAX = 20;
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

const reasonOf = (letter) => letter.failure?.reason ?? "";
const idOf = (letter) => letter.failure?.message_id ?? letter.message_id;
const none = () =>
  empty(
    "No dead letters",
    "An event that fails its last attempt appears here, if you may see its .dlq topic.",
  );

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
  const { topic, reason, cursor } = params;
  const route = path`/topics/${topic}/dead-letters`;
  const [sample, page] = await Promise.all([
    get(route, { limit: SAMPLE, max_payload: 0 }),
    get(route, { reason, cursor, limit: 50, max_payload: PREVIEW_BYTES }),
  ]);
  const total = sample.next ? null : sample.dead_letters.length;
  if (total === 0) return [total, none()];
  const columns = [
    [
      "Id",
      (letter) =>
        mono(link(idOf(letter), "dead-letter", { topic, id: letter.message_id, ...keyOf(letter) })),
    ],
    ["Failed", (letter) => fromNow(letter.published_ts)],
    ["Group", (letter) => letter.failure?.group],
    ["Attempts", (letter) => letter.failure?.attempts, "number"],
    ["Reason", (letter) => mono(reasonOf(letter))],
    ["Payload", (letter) => mono(content(letter, "payload")), "rest"],
    [
      "",
      (letter) => actions(topic, `${idOf(letter)} in ${topic}`, { ids: [letter.message_id] }),
      "actions",
    ],
  ];
  const list = card(
    reason ? mono(reason) : "Oldest first",
    reason && link("All reasons", "dead-letters", { topic }),
    page.dead_letters.length
      ? table(page.dead_letters, columns)
      : h("div.idle", {}, "No dead letters on this page match"),
    pager("dead-letters", params, page.next),
  );
  return [total, [reasons(topic, sample), list]];
}

export async function deadLetter(params) {
  const { topic } = params;
  const letter = await fetchEvent(topic + SUFFIX, params);
  const { meta } = letter;
  // An event that was published directly to the dead-letter topic has no failure headers.
  const hasFailed = FAILURE_HEADERS.every((name) => name in meta);
  const id = hasFailed ? String(meta.message_id) : letter.message_id;
  const own = Object.entries(meta)
    .filter(([name]) => !FAILURE_HEADERS.includes(name))
    .map(([name, value]) => [name.replace(/^original\./, ""), value]);
  const about = hasFailed && [
    ["Reason", meta.reason || muted("none given")],
    ["Group", link(meta.group, "group", { topic, name: meta.group })],
    ["Attempts", meta.attempts],
    ["Was due", time(meta.schedule_ts)],
  ];
  return [
    heading(
      [h("bdi", {}, id), " ", badge("dead letter", "bad")],
      ["Dead letter of ", link(topic, "dead-letters", { topic })],
      actions(topic, `${id} in ${topic}`, { ids: [letter.message_id] }),
    ),
    details({ ...letter, meta: hasFailed ? Object.fromEntries(own) : meta }, [
      ...(about || []),
      ["Failed", time(letter.published_ts)],
      ["Key", keyLink(topic, letter)],
    ]),
  ];
}

function reasons(topic, { dead_letters: letters, next }) {
  const rows = [...Map.groupBy(letters, reasonOf)]
    .map(([reason, same]) => ({ reason, count: same.length }))
    .sort((a, b) => b.count - a.count);
  const scope = [
    next && "among the oldest ",
    plural(letters.length, "dead letter"),
    rows.length > REASONS_MAX && `, top ${REASONS_MAX} reasons`,
  ];
  return card(
    ["By reason ", muted(scope)],
    actions(topic, `All dead letters of ${topic}`, { all: true }, " all"),
    table(rows.slice(0, REASONS_MAX), [
      [
        "Reason",
        ({ reason }) =>
          reason ? mono(link(reason, "dead-letters", { topic, reason })) : muted("none given"),
        "rest",
      ],
      counts("Count", "count"),
      ["", (row) => meter(row.count, rows[0].count), "fifth"],
      [
        "",
        ({ reason }) =>
          actions(topic, `All dead letters of ${topic}\nwith the reason “${reason}”`, { reason }),
        "actions",
      ],
    ]),
  );
}

function actions(topic, subject, selection, suffix = "") {
  const counted = (data) => {
    const letters = topicIn(data, topic + SUFFIX);
    return selection.all && !letters?.unknown && letters?.dead_letters;
  };
  const ask = (action) => () => {
    const route = path`/topics/${topic}/dead-letters/${action.verb.toLowerCase()}`;
    confirm({
      ...action,
      subject,
      noun: "dead letter",
      count: selection.ids ? null : dryRun(route, selection, counted),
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
