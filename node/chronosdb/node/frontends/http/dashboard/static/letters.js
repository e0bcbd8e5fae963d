// Dead letters by topic and reason, and retrying or purging them.

import { get, overview, path, request } from "./api.js";
import { confirm, dryRun } from "./confirm.js";
import { h } from "./dom.js";
import { PREVIEW_BYTES, eventLink } from "./events.js";
import { content, number, plural, relative } from "./format.js";
import {
  button,
  card,
  counts,
  empty,
  failure,
  heading,
  href,
  link,
  meter,
  mono,
  muted,
  pager,
  table,
  toolbar,
} from "./widgets.js";

const SUFFIX = ".dlq";
/** Reasons are free text and have no counters, so they are tallied over one page of this size. */
const SAMPLE = 1000;
const REASONS_MAX = 20;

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
    ),
    topics.length > 0 && toolbar(tabs),
    topic ? await lettersOf({ ...params, topic }).catch(failure) : none(),
  ];
}

async function lettersOf(params) {
  const { topic, reason, cursor } = params;
  const route = path`/topics/${topic}/dead-letters`;
  const [sample, page] = await Promise.all([
    get(route, { limit: SAMPLE, max_payload: 0 }),
    get(route, { reason, cursor, limit: 50, max_payload: PREVIEW_BYTES }),
  ]);
  if (!sample.dead_letters.length && !sample.next) return none();
  const columns = [
    ["Id", (letter) => eventLink(topic + SUFFIX, letter, idOf(letter))],
    ["Failed", (letter) => relative(letter.published_ts)],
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
  return [
    reasons(topic, sample),
    card(
      reason ? mono(reason) : "Oldest first",
      reason && link("All reasons", "dead-letters", { topic }),
      page.dead_letters.length
        ? table(page.dead_letters, columns)
        : h("div.idle", {}, "No dead letters on this page match"),
      pager("dead-letters", params, page.next),
    ),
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
  const ask = (action) => () => {
    const route = path`/topics/${topic}/dead-letters/${action.verb.toLowerCase()}`;
    confirm({
      ...action,
      subject,
      noun: "dead letter",
      count: selection.ids ? null : dryRun(route, selection),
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
