// Recurring schedules with their runs and payloads, and running, pausing or resuming them.

import { get, path, request } from "./api.js";
import { PREVIEW_BYTES, contentColumn, details, keyLink, keyOf } from "./content.js";
import { confirm } from "./dialogs.js";
import { h } from "./dom.js";
import { duration, minute, moment, plural, relative, second } from "./format.js";
import {
  badge,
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
  pager,
  table,
  time,
  withCode,
} from "./widgets.js";

const PAUSE = {
  verb: "Pause",
  done: "Paused",
  effect: "A paused schedule produces no events until it is resumed.",
};
const RUN = {
  verb: "Run",
  done: "Ran",
  effect: "One event is published now. The timetable is unchanged.",
};
const RESUME = { verb: "Resume", done: "Resumed", effect: "The schedule produces events again." };

export async function schedules(params) {
  const page = await get("/schedules", {
    runs: 3,
    cursor: params.cursor,
    max_payload: PREVIEW_BYTES,
  });
  const columns = [
    [
      "Schedule",
      (row) => [
        h("strong", {}, link(row.name, "schedule", { name: row.name })),
        h("div.muted", {}, row.topic),
        row.task && h("div.muted", {}, mono(row.task)),
      ],
    ],
    ["Rule", rule],
    ["Status", status],
    ["Last run", (row) => lastRun(row, fromNow)],
    ["Next run", (row) => (row.next_ts ? relative(row.next_ts) : muted("–"))],
    ["Upcoming runs", upcoming],
    contentColumn(page.schedules),
    ["", actions, "actions"],
  ];
  return [
    heading("Schedules", "Rules that publish an event at each occurrence."),
    page.schedules.length || page.next
      ? card(
          plural(page.schedules.length, "schedule"),
          null,
          table(page.schedules, columns),
          pager("schedules", params, page.next),
        )
      : empty("No schedules", [
          "There is no schedule that you may see. To create one, see ",
          h("code", {}, "chronos schedule --help"),
          ".",
        ]),
  ];
}

export async function schedule({ name }) {
  const found = await get(path`/schedules/${name}`, { runs: 10 });
  const { topic, warning } = found;
  const pastRuns = { topic, state: "fired", by: "text", q: `${name}/` };
  const optional = (label, ms, show) => (ms ? [[label, show(ms)]] : []);
  return [
    heading(
      [name, " ", status(found)],
      ["Schedule that publishes to ", link(topic, "events", { topic })],
      linkButton("Past runs", "events", pastRuns),
      actions(found),
    ),
    warning && notice(withCode(warning)),
    details(found, [
      ["Rule", rule(found)],
      ["Last run", lastRun(found, time)],
      ["Upcoming runs", upcoming(found)],
      ["Missed runs", `catch up: ${found.catch_up}`],
      ["Overlapping runs", found.overlap],
      ...optional("Jitter", found.jitter_ms, duration),
      ...optional("Expires after", found.expires_after_ms, duration),
      ...optional("Starts", found.start_ms, time),
      ...optional("Ends", found.end_ms, time),
      ["Key", keyLink(topic, found)],
      ["Changed", time(found.put_ts)],
    ]),
  ];
}

const rule = ({ cron, tz, every_ms }) =>
  cron ? [h("code", {}, cron), h("div.muted", {}, tz)] : `every ${duration(every_ms, 4)}`;

const lastRun = (row, show) =>
  row.last_id
    ? link(show(row.last_ts), "event", { topic: row.topic, id: row.last_id, ...keyOf(row) })
    : muted("–");

const upcoming = ({ next_runs, every_ms }) =>
  h(
    "div.runs",
    {},
    next_runs.map((ms) =>
      h("time", { title: moment(ms) }, (every_ms && every_ms < 60_000 ? second : minute)(ms)),
    ),
  );

function status({ paused, next_ts }) {
  if (paused) return badge("paused", "warn");
  return next_ts ? badge("active", "good") : badge("ended");
}

function actions(row) {
  const { name, topic, paused } = row;
  const post = (verb) => request("POST", path`/schedules/${name}/${verb.toLowerCase()}`);
  const ask = (action, run) => () => confirm({ ...action, noun: "schedule", subject: name, run });
  const toggle = paused ? RESUME : PAUSE;
  const run = async () =>
    go("event", { topic, id: (await post("trigger")).message_id, ...keyOf(row) });
  return [
    button("Run now", ask(RUN, run)),
    button(
      toggle.verb,
      ask(toggle, () => post(toggle.verb)),
    ),
  ];
}
