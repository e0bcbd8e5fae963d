// Jobs by name: how often each has run and failed, and how long it took.

import { eachTopic, get, now, overview, path } from "./api.js";
import { h } from "./dom.js";
import { DAY_MS, elapsed, moment, number, plural, sum } from "./format.js";
import {
  button,
  card,
  empty,
  failure,
  go,
  heading,
  link,
  linkButton,
  mono,
  muted,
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
/** The outcomes that have a column. */
const COLUMNS = {
  succeeded: "Succeeded",
  failed: "Failed",
  retrying: "Retrying",
  retried: "Retried",
  unfinished: "Unfinished",
};

const total = ({ tasks }, outcome) => sum(tasks.map((row) => row.outcomes[outcome] ?? 0));

export async function jobs(params) {
  const { topics } = await overview();
  const period = Object.hasOwn(PERIODS, params.period) ? params.period : "day";
  const choose = ({ target }) => go("jobs", { ...params, period: target.value });
  const periods = ["hour", "day", "week"].map((name) => [name, `Last ${name}`]);
  return [
    heading(
      "Jobs",
      "Fired events by the name in their header “task”, with the most failures first.",
      topicMenu(topics, params.topic, "jobs"),
      select({ "aria-label": "Period", onchange: choose }, periods, period),
      button("Refresh", refresh),
    ),
    await tables(topics, params, period).catch(failure),
  ];
}

async function tables(topics, params, period) {
  // A topic without a group runs no jobs.
  const consumed = topics.filter(
    ({ name, lag, unknown }) =>
      !name.endsWith(".dlq") && (!lag || unknown || Object.keys(lag).length),
  );
  const since = now() - PERIODS[period];
  const sample = params.topic ? SAMPLE : SAMPLE_OF_EACH;
  const found = await eachTopic(
    params.topic ? [params.topic] : consumed.map(({ name }) => name),
    async (topic) => ({ topic, ...(await get(path`/topics/${topic}/tasks`, { since, sample })) }),
  );
  const active = found.rows
    .filter(({ tasks }) => tasks.length)
    .sort((a, b) => total(b, "failed") - total(a, "failed"));
  return [
    omissions(found),
    active.length
      ? active.map((one) => topicCard(one, params))
      : empty(`No job has fired in the last ${period}`, "Jobs appear here when they are due."),
  ];
}

function topicCard(data, params) {
  const { topic, tasks, since_ts, until_ts, more, uncounted } = data;
  const rows = params.topic ? tasks : tasks.slice(0, ROWS_OF_EACH);
  // No filter selects only the events without a name.
  const fired = ({ task }, text, outcome) =>
    task || tasks.length === 1
      ? link(text, "events", { topic, state: "fired", task, outcome, start: since_ts })
      : text;
  const counted = (outcome) => (row) => {
    const count = row.outcomes[outcome];
    if (!count) return muted("0");
    const text = outcome === "failed" ? h("span.badge.bad", {}, number(count)) : number(count);
    return fired(row, text, outcome);
  };
  const others = ({ runs, outcomes }) =>
    runs - sum(Object.keys(COLUMNS).map((outcome) => outcomes[outcome] ?? 0));
  const took = (ms) => (ms === null ? muted("–") : elapsed(ms));
  const pending = ({ task }) => task && linkButton("Pending", "events", { topic, task });
  const notes = [
    more && "Older events of the period are not counted. ",
    uncounted > 0 && `${plural(uncounted, "event")} of further names are left out. `,
    tasks.every((row) => row.max_ms === null) && "Durations need the group setting “history”. ",
  ].filter(Boolean);
  const isCut = !params.topic && (more || rows.length < tasks.length);
  return card(
    [topic, " ", muted(`fired from ${moment(since_ts)} to ${moment(until_ts)}`)],
    [muted(notes), isCut && linkButton("Show more", "jobs", { ...params, topic })],
    table(rows, [
      ["Name", (row) => (row.task ? mono(fired(row, row.task)) : muted("no name")), "rest"],
      ["Runs", (row) => fired(row, number(row.runs)), "number"],
      ...Object.entries(COLUMNS).map(([outcome, title]) => [title, counted(outcome), "number"]),
      ...(tasks.some(others) ? [["Other", (row) => number(others(row)), "number"]] : []),
      ["Mean time", (row) => took(row.mean_ms), "number"],
      ["Longest", (row) => took(row.max_ms), "number"],
      ["", pending, "actions"],
    ]),
  );
}
