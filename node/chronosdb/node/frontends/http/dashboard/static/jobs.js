// Jobs by name: how many have each status, and how long they took.

import { eachTopic, get, isInternal, now, overview, path } from "./api.js";
import { knownNames } from "./content.js";
import { h } from "./dom.js";
import { DAY_MS, elapsed, moment, number, percent, plural, sum } from "./format.js";
import { history } from "./history.js";
import { STATUSES } from "./statuses.js";
import {
  button,
  card,
  empty,
  fromNow,
  go,
  heading,
  link,
  linkButton,
  mono,
  muted,
  notice,
  omissions,
  refresh,
  select,
  table,
  topicMenu,
} from "./widgets.js";

const PERIODS = { day: DAY_MS, hour: DAY_MS / 24, week: 7 * DAY_MS };
/** The events to examine in a chosen topic, and otherwise in each. */
const SAMPLE = 100_000;
const SAMPLE_OF_EACH = 5000;
const ROWS_OF_EACH = 10;
/** A count is reused for this many times its duration, unless somebody asks for a new one. */
const REST = 50;
/** The statuses that have a column, and whether they keep it if no job has them. */
const COLUMNS = { succeeded: true, failed: true, lost: false, running: true, retrying: false, waiting: true };
const TIMES = { mean_wait_ms: "Mean wait", mean_ms: "Mean time", p95_ms: "p95", max_ms: "Longest" };
/** The end of the name of a Celery queue's topic for a band of priorities. */
const BAND = /__p(\d+)$/;

const count = (row, status) => row.statuses[status] ?? 0;
const failed = (row) => count(row, "failed") + count(row, "lost");
const failedShare = (row) => failed(row) / (failed(row) + count(row, "succeeded")) || 0;
/** The title and the key of each order. The highest key comes first. */
const ORDERS = {
  failures: ["Most failures", failed],
  share: ["Highest failure rate", failedShare],
  latest: ["Latest failure", (row) => row.last_failure_ts ?? 0],
  jobs: ["Most jobs", (row) => row.runs],
  time: ["Longest mean time", (row) => row.mean_ms ?? 0],
};

/** The last counts, for as long as the view keeps its parameters. */
const counted = new WeakMap();

export async function jobs(params) {
  const { topics } = await overview();
  const period = Object.hasOwn(PERIODS, params.period) ? params.period : "day";
  const menu = (label, name, options, chosen) => {
    const onchange = ({ target }) => go("jobs", { ...params, [name]: target.value });
    return select({ "aria-label": label, onchange }, options, chosen);
  };
  const periods = ["hour", "day", "week"].map((name) => [name, `Last ${name}`]);
  const orders = Object.entries(ORDERS).map(([name, [title]]) => [name, title]);
  return [
    heading(
      "Jobs",
      "The jobs that have come due, by name and status.",
      topicMenu(topics, params.topic, "jobs"),
      menu("Period", "period", periods, period),
      menu("Order", "order", orders, params.order),
      button("Refresh", () => (counted.delete(params), refresh())),
      h("span.live", {}, "Live"),
    ),
    await tables(topics, params, period),
    await history(params.topic),
  ];
}

async function tally(topics, params, period) {
  const began = performance.now();
  if (began < counted.get(params)?.restUntil) return counted.get(params).found;
  // A topic without a group runs no jobs.
  const consumed = topics.filter(
    ({ name, lag, unknown }) => !isInternal(name) && (!lag || unknown || Object.keys(lag).length),
  );
  const since = now() - PERIODS[period];
  const sample = params.topic ? SAMPLE : SAMPLE_OF_EACH;
  const found = await eachTopic(
    params.topic ? [params.topic] : consumed.map(({ name }) => name),
    async (topic) => ({ topic, ...(await get(path`/topics/${topic}/tasks`, { since, sample })) }),
  );
  // Repeating a denied request would only fill the audit log.
  const isDenied = found.errors.some(({ status }) => status === 403);
  const restUntil = isDenied ? Infinity : began + REST * (performance.now() - began);
  counted.set(params, { found, restUntil });
  return found;
}

async function tables(topics, params, period) {
  const found = await tally(topics, params, period);
  const total = (parts) => sum(parts.flatMap(({ tasks }) => tasks.map(failed)));
  const active = found.rows.filter(({ tasks, more }) => tasks.length || more);
  const queues = [...Map.groupBy(active, ({ topic }) => params.topic ?? topic.replace(BAND, ""))];
  return [
    omissions(found),
    queues.length
      ? queues.sort(([, a], [, b]) => total(b) - total(a)).map((one) => queueCard(...one, params))
      : empty(`No job has fired in the last ${period}`, "Jobs appear here when they are due."),
  ];
}

/** Show one topic, or those of a queue's priorities together. */
function queueCard(queue, parts, params) {
  const [, key] = Object.hasOwn(ORDERS, params.order) ? ORDERS[params.order] : ORDERS.failures;
  const all = parts
    .flatMap((part) => part.tasks.map((row) => ({ ...row, part })))
    .sort((a, b) => key(b) - key(a));
  for (const { task } of all) if (task) knownNames.add(task);
  const rows = params.topic ? all : all.slice(0, ROWS_OF_EACH);
  const since = Math.min(...parts.map((part) => part.since_ts));
  const isCut = !params.topic && (rows.length < all.length || parts.some((part) => part.more));
  const perTopic = (label, view, wanted) =>
    parts.filter(wanted).map(({ topic }, _, chosen) => {
      const text = chosen.length > 1 ? `${label} (priority ${bandOf(topic)})` : label;
      return linkButton(text, view, view === "jobs" ? { ...params, topic } : { topic });
    });
  return card(
    [queue, " ", muted(`fired from ${moment(since)} to ${moment(parts[0].until_ts)}`)],
    [
      all.length > 0 &&
        all.every((row) => row.max_ms === null) &&
        muted("Durations need the setting “history” of ", link("its group", "groups", { topic: parts[0].topic })),
      perTopic("Failures by error", "failures", ({ tasks }) => tasks.some(failed)),
      perTopic("Show more", "jobs", () => isCut),
    ],
    h("div.notices", {}, parts.flatMap(gaps)),
    rows.length > 0 && table(rows, columns(rows, parts.length > 1)),
  );
}

const bandOf = (topic) => topic.match(BAND)?.[1] ?? 0;

function gaps({ topic, since_ts, more, uncounted, backlog }) {
  const texts = [
    more && `The jobs of ${topic} before ${moment(since_ts)} are not counted: they are too many, or deleted.`,
    backlog > 0 && `${plural(backlog, "job")} in the backlog of ${topic} are not counted.`,
    uncounted > backlog && `${plural(uncounted - backlog, "job")} of further names are left out.`,
  ];
  return texts.filter(Boolean).map((text) => notice(text));
}

function columns(rows, hasBands) {
  // No filter selects only the events without a name.
  const listed = ({ task, part: { topic, tasks, since_ts: start } }, text, status) => {
    if (!task && tasks.length > 1) return text;
    return ["failed", "lost"].includes(status)
      ? link(h("span.badge.bad", {}, text), "failures", { topic, task, status, start })
      : link(text, "events", { topic, state: "fired", task, status, start });
  };
  const own = Object.keys(COLUMNS).filter((one) => COLUMNS[one] || rows.some((row) => count(row, one)));
  const column = (status) => [
    status[0].toUpperCase() + status.slice(1),
    (row) => (count(row, status) ? listed(row, number(count(row, status)), status) : muted("0")),
    "number",
  ];
  const others = (row) =>
    Object.keys(STATUSES)
      .filter((status) => count(row, status) && !own.includes(status))
      .map((status) => h("div", {}, listed(row, `${number(count(row, status))} ${status}`, status)));
  const orNone = (value, format) => (value ? format(value) : muted("–"));
  const took = (ms) => (ms === null ? muted("–") : elapsed(ms));
  const pending = ({ task, part }) => task && linkButton("Pending", "events", { topic: part.topic, task });
  return [
    ["Name", (row) => (row.task ? mono(listed(row, row.task)) : muted("no name")), "rest"],
    ...(hasBands ? [["Priority", (row) => bandOf(row.part.topic), "number"]] : []),
    ["Jobs", (row) => listed(row, number(row.runs)), "number"],
    ...own.map(column),
    ...(rows.some((row) => others(row).length) ? [["Other endings", others]] : []),
    ["Failure rate", (row) => orNone(failedShare(row), percent), "number"],
    ["Last failure", (row) => orNone(row.last_failure_ts, fromNow), "number"],
    ...(rows.some((row) => row.max_ms !== null) ? Object.entries(TIMES) : []).map(([field, title]) => [
      title,
      (row) => took(row[field]),
      "number",
    ]),
    ["", pending, "actions"],
  ];
}
