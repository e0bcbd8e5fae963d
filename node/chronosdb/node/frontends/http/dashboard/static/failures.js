// A topic's failed and lost jobs by error, and running them again.

import { get, overview, path, request } from "./api.js";
import { PREVIEW_BYTES, contentColumn, eventLink, nameColumns } from "./content.js";
import { confirm } from "./dialogs.js";
import { h } from "./dom.js";
import { moment, number, plural } from "./format.js";
import { eachRow, selectable } from "./selection.js";
import { statusBadge } from "./statuses.js";
import {
  button,
  card,
  empty,
  fromNow,
  heading,
  link,
  linkButton,
  mono,
  muted,
  pager,
  refresh,
  table,
  topicMenu,
} from "./widgets.js";

const PAGE_FAILURES = 1000;
const ROWS_SHOWN = 100;
const CAUSES_SHOWN = 20;
const STEP_JOBS = 20;

const placeOf = ({ partition, offset }) => `${partition}-${offset}`;

export async function failures(params) {
  const { topic, task, start, cursor, status = "failed,lost" } = params;
  const query = { task, start, cursor, status, limit: PAGE_FAILURES, max_payload: PREVIEW_BYTES };
  const [{ topics }, page] = await Promise.all([
    overview(),
    topic && get(path`/topics/${topic}/replay`, { by: "fired", newest_first: true, ...query }),
  ]);
  const scope = [
    params.status ? `Jobs with the status ${status}` : "Failed and lost jobs",
    task && [" named ", h("bdi", {}, task)],
    start && ` that were due since ${moment(Number(start))}`,
    ", newest first.",
  ];
  return [
    heading(
      "Failures",
      scope,
      (task || start || params.status) && linkButton("All failures", "failures", { topic }),
      topicMenu(topics, topic, "failures", "Choose…"),
      button("Refresh", refresh),
    ),
    page?.events.length
      ? panels(page, params)
      : empty(topic ? "No failures on this page" : "Choose a topic", link("All jobs", "jobs")),
    page ? pager("failures", params, page.next) : null,
  ];
}

const causeOf = ({ cause }) => cause || "no reason given";

function panels({ events, next }, params) {
  const { topic, cause } = params;
  const causes = [...Map.groupBy(events, causeOf)].sort(([, a], [, b]) => b.length - a.length);
  const chosen = events.filter((event) => !cause || causeOf(event) === cause);
  const rows = chosen.slice(0, ROWS_SHOWN);
  const names = (jobs) => [...new Set(jobs.flatMap(({ task }) => task ?? []))].join(", ");
  const named = ([name, [{ reason }]]) => [
    mono(link(name, "failures", { ...params, cause: name })),
    reason && !name.startsWith(reason) && h("div.muted", {}, mono(reason)),
  ];
  const again = ([name, jobs]) =>
    againButton("Run again", topic, `The listed jobs of ${topic}\nwith the error “${name}”`, () => jobs);
  const amount = [
    next && "among the first ",
    plural(events.length, "job"),
    causes.length > CAUSES_SHOWN && `, top ${CAUSES_SHOWN} errors`,
  ];
  return [
    card(
      ["By error ", muted(amount)],
      null,
      table(causes.slice(0, CAUSES_SHOWN), [
        ["Error and latest reason", named, "rest"],
        ["Names", ([, jobs]) => mono(names(jobs)), "name"],
        ["First", ([, jobs]) => fromNow(jobs.at(-1).fired_ts)],
        ["Last", ([, jobs]) => fromNow(jobs[0].fired_ts)],
        ["Count", ([, jobs]) => number(jobs.length), "number"],
        ["", again, "actions"],
      ]),
    ),
    card(
      [rows.length < chosen.length ? `The newest ${rows.length} ` : "Jobs ", muted(cause)],
      cause && linkButton("All errors", "failures", { ...params, cause: null }),
      selectable(
        rows,
        [
          ["Id", (event) => eventLink(topic, event), "short"],
          ...nameColumns(rows),
          ["Status", ({ status }) => statusBadge(status)],
          ["Reason", ({ reason }) => mono(reason ?? ""), "half"],
          ["Was due", (event) => fromNow(event.fired_ts)],
          contentColumn(rows),
        ],
        placeOf,
        (ticked) => againButton("Run selected again", topic, `The selected jobs in ${topic}`, ticked),
      ),
    ),
  ];
}

/** Make a button that runs those of the events `chosen(button)` again whose jobs have failed. */
export const againButton = (label, topic, subject, chosen) =>
  button(label, (press) => {
    const rows = chosen(press.target);
    confirm({
      verb: "Rerun",
      done: "Reran",
      noun: "job",
      subject,
      effect:
        "Each job goes on in the groups in which it has failed or was lost. A job that was already run again is skipped.",
      count: () => ({ count: rows.length }),
      async run({ cursor = 0 }) {
        const next = cursor + STEP_JOBS;
        const done = await eachRow(rows.slice(cursor, next), (row) => runAgain(topic, row)).run();
        return { ...done, more: next < rows.length, next };
      },
    });
  });

async function runAgain(topic, { message_id, partition, offset }) {
  const place = { message_id, partition, offset };
  const { duplicate } = await request("POST", path`/topics/${topic}/rerun`, place);
  return { count: duplicate ? 0 : 1 };
}
