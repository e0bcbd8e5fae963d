// Recurring schedules with their next runs, and pausing or resuming them.

import { get, path, request } from "./api.js";
import { confirm } from "./confirm.js";
import { h } from "./dom.js";
import { duration, minute, moment, plural, relative } from "./format.js";
import { badge, button, card, empty, heading, link, mono, muted, pager, table } from "./widgets.js";

const PAUSE = {
  verb: "Pause",
  done: "Paused",
  effect: "A paused schedule produces no events until it is resumed.",
};
const RESUME = { verb: "Resume", done: "Resumed", effect: "The schedule produces events again." };

export async function schedules(params) {
  const page = await get("/schedules", { runs: 5, cursor: params.cursor });
  const columns = [
    [
      "Schedule",
      (row) => [
        h("strong", {}, row.name),
        h("div", {}, link(row.topic, "events", { topic: row.topic })),
      ],
    ],
    [
      "Rule",
      (row) =>
        row.cron
          ? [mono(row.cron), h("div.muted", {}, row.tz)]
          : `every ${duration(row.every_ms, 4)}`,
    ],
    ["Status", status],
    ["Next run", (row) => (row.next_ts ? relative(row.next_ts) : muted("–"))],
    [
      "Upcoming runs",
      (row) =>
        h(
          "div.runs",
          {},
          row.next_runs.map((ms) => h("time", { title: moment(ms) }, minute(ms))),
        ),
    ],
    ["", toggle, "actions"],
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

function status({ paused, next_ts }) {
  if (paused) return badge("paused", "warn");
  return next_ts ? badge("active", "good") : badge("ended");
}

function toggle({ name, paused }) {
  const action = paused ? RESUME : PAUSE;
  const run = () => request("POST", path`/schedules/${name}/${action.verb.toLowerCase()}`);
  return button(action.verb, () => confirm({ ...action, noun: "schedule", subject: name, run }));
}
