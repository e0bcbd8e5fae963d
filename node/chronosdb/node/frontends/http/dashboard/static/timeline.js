// The first screen: pending events by due time and topic, and the last hour.

import { ApiError, get, isInternal } from "./api.js";
import { barChart, sparkline, swatch } from "./charts.js";
import { h } from "./dom.js";
import { DAY_MS, clock, date, duration, minute, number, plural, size, sum } from "./format.js";
import { history } from "./history.js";
import { newTopicButton } from "./topics.js";
import {
  badge,
  card,
  counts,
  empty,
  heading,
  href,
  link,
  linkButton,
  muted,
  notice,
  pager,
  table,
} from "./widgets.js";

const COLORS = 8;
const OTHER = "var(--other)";
const PAGE_ROWS = 100;
const OVERDUE_MS = 5000;
const PAUSED_SHOWN = 5;
const BUCKETS = { hour: "minute", day: "half hour", month: "day", year: "week" };

/** The busiest topics get a color each, and keep it while the page is open. */
const colors = new Map();
const colorOf = (topic) => colors.get(topic.name) ?? OTHER;

const isHidden = ({ name, pending }) => (name.endsWith(".dlq") ? !pending : isInternal(name));

/** Return a topic's pending events in each bucket of one of the axes. */
export function dueOn(axes, axis, topic) {
  const first = sum(axes.slice(0, axes.indexOf(axis)).map(({ size }) => size));
  return Array.from({ length: axis.size }, (_, i) => topic.due[first + i] ?? 0);
}

export async function timeline(params) {
  const [data, past] = await Promise.all([
    get("/timeline", { topic: params.topic }),
    history(params.topic),
  ]);
  if (!data.topics.length) return [heading("Timeline", "What fires when"), firstSteps()];
  if (data.topics.every((topic) => topic.unknown === topic.partitions))
    throw new ApiError(503, "No partition reported its events.");
  const { axes } = data;
  const hasEvents = (one) => data.topics.some((topic) => dueOn(axes, one, topic).some(Boolean));
  const axis = axes.find(({ name }) => name === params.range) ?? axes.find(hasEvents) ?? axes[0];
  const letters = new Map(data.topics.map((topic) => [topic.name, topic.dead_letters]));
  const topics = data.topics
    .filter((topic) => params.topic || params.internal || !isHidden(topic))
    .sort((a, b) => b.pending - a.pending)
    .map((topic) => ({
      ...topic,
      shown: dueOn(axes, axis, topic),
      letters: letters.get(`${topic.name}.dlq`),
    }));
  for (const { name, pending } of topics.toSorted((a, b) => sum(b.shown) - sum(a.shown))) {
    if (pending && !colors.has(name) && colors.size < COLORS)
      colors.set(name, `var(--series-${colors.size})`);
  }
  const pending = plural(sum(topics.map((topic) => topic.pending)), "pending event");
  return [
    heading(
      "Timeline",
      `${pending} in ${params.topic ?? plural(topics.length, "topic")}`,
      params.topic &&
        h("a.button", { href: href("timeline", { range: params.range }) }, "All topics"),
      h("span.live", {}, "Live"),
    ),
    warnings(data.topics),
    h(
      "div.tiles",
      {},
      axes.map((one) => rangeTile(axes, one, topics, params, one === axis)),
    ),
    dueChart(axis, topics),
    past,
    topicTable(axis, topics, params),
  ];
}

function firstSteps() {
  const commands = "chronos topic create orders\nchronos publish orders hello --after 10m";
  return empty(
    "No topics yet",
    "There is no topic that you may see. Create one and schedule an event:",
    h("pre", {}, commands),
    newTopicButton(),
  );
}

function warnings(topics) {
  const unknown = sum(topics.map((topic) => topic.unknown));
  const late = topics.find((topic) => topic.pending && topic.overdue_ms > OVERDUE_MS);
  return h(
    "div.notices",
    {},
    unknown > 0 &&
      notice([
        `${plural(unknown, "partition")} did not report, so the counts may be too low. `,
        link("Check the cluster", "cluster"),
      ]),
    late &&
      notice(`Events in ${late.name} have been waiting to fire for ${duration(late.overdue_ms)}.`),
    pausedGroups(topics),
  );
}

function pausedGroups(topics) {
  const paused = topics.flatMap((one) => one.paused.map((name) => ({ topic: one.name, name })));
  const links = paused
    .slice(0, PAUSED_SHOWN)
    .map((one, i) => [i > 0 && ", ", link(`${one.name} of ${one.topic}`, "group", one)]);
  const rest = paused.length - links.length;
  return (
    paused.length > 0 &&
    notice([
      `${plural(paused.length, "group")} paused: `,
      links,
      rest > 0 && [" and ", link(`${number(rest)} more`, "groups")],
      ". Due events wait until a group is resumed.",
    ])
  );
}

function rangeTile(axes, axis, topics, params, isChosen) {
  const rows = topics.map((topic) => dueOn(axes, axis, topic));
  const totals = Array.from({ length: axis.size }, (_, i) => sum(rows.map((row) => row[i])));
  return h(
    "a.tile",
    { href: href("timeline", { ...params, range: axis.name }), "aria-current": isChosen },
    muted(`Next ${axis.name}`),
    h("b", {}, number(sum(totals))),
    sparkline(totals, isChosen ? "var(--series-0)" : OTHER),
  );
}

function dueChart(axis, topics) {
  const title = `Due per ${BUCKETS[axis.name]}`;
  const active = topics.filter((topic) => sum(topic.shown));
  if (!active.length)
    return card(
      title,
      null,
      empty(`Nothing is due in the next ${axis.name}`, [
        "Published events appear here. Recurring runs are listed under ",
        link("Schedules", "schedules"),
        ".",
      ]),
    );
  const series = [...Map.groupBy(active, colorOf)]
    .sort(([a], [b]) => a.localeCompare(b))
    .map(([color, members]) => ({
      color,
      members,
      name: members.length === 1 ? members[0].name : `${members.length} other topics`,
    }));
  const isDaily = axis.step_ms >= DAY_MS;
  const every = { hour: 5, day: 4, month: 3, year: 5 }[axis.name];
  const buckets = Array.from({ length: axis.size }, (_, i) => {
    const start = axis.start_ms + i * axis.step_ms;
    const end = start + axis.step_ms;
    const present = active.filter((topic) => topic.shown[i]);
    const hasTick = i > 2 && (isDaily ? i : start / axis.step_ms) % every === 0;
    return {
      title: `${minute(start)} – ${isDaily ? minute(end) : clock(end)}`,
      tick: i ? hasTick && (isDaily ? date : clock)(start) : "now",
      href: href("events", { topic: present.length === 1 ? present[0].name : null, start, end }),
      parts: series
        .map((one) => ({ ...one, count: sum(one.members.map((topic) => topic.shown[i])) }))
        .filter((part) => part.count),
    };
  });
  return card(
    title,
    series.map(({ name, color }) => h("span.key", {}, swatch(color), name)),
    barChart(buckets),
  );
}

function topicTable(axis, topics, params) {
  const first = Number(params.cursor) || 0;
  const next = first + PAGE_ROWS < topics.length && first + PAGE_ROWS;
  const linked = (count, view, topic) =>
    count ? link(number(count), view, { topic: topic.name }) : muted(count ?? "–");
  const reported = (cell) => (t) => (t.unknown < t.partitions ? cell(t) : muted("unknown"));
  const highestLag = (t) => {
    const lags = Object.values(t.lag);
    return lags.length ? linked(Math.max(...lags), "groups", t) : muted("no groups");
  };
  return card(
    "Topics",
    [
      !params.topic &&
        linkButton(`${params.internal ? "Hide" : "Show"} internal topics`, "timeline", {
          range: params.range,
          internal: params.internal ? null : 1,
        }),
      newTopicButton(),
    ],
    table(topics.slice(first, first + PAGE_ROWS), [
      [
        "Topic",
        (t) => [
          swatch(colorOf(t)),
          link(t.name, "timeline", { range: params.range, topic: t.name }),
          t.paused.length > 0 && [" ", badge(`${plural(t.paused.length, "group")} paused`, "warn")],
        ],
      ],
      [`Next ${axis.name}`, (t) => sparkline(t.shown, colorOf(t)), "fifth"],
      ["Due", reported((t) => number(sum(t.shown))), "number"],
      ["Pending", reported((t) => linked(t.pending, "events", t)), "number"],
      ["Highest lag", reported(highestLag), "number"],
      ["Dead letters", (t) => linked(t.letters, "dead-letters", t), "number"],
      counts("Partitions", "partitions"),
      ["Size", (t) => (t.unknown ? muted("unknown") : size(t.log_bytes)), "number"],
      ["", (t) => linkButton("Settings", "topic", { name: t.name }), "actions"],
    ]),
    pager("timeline", params, next),
  );
}
