// The lists of a group's retrying and running events.

import { get, path } from "./api.js";
import { PREVIEW_BYTES, contentColumn, eventLink, nameColumns } from "./content.js";
import { h } from "./dom.js";
import { withdrawButton } from "./events.js";
import { selectable } from "./selection.js";
import { retryAllButton, retryButton, workerName } from "./story.js";
import { badge, card, failure, fromNow, link, linkButton, mono, muted, pager, table } from "./widgets.js";

/** The most running jobs that are shown. */
const LONGEST = 200;

/** The refusal for the page's parameters. Repeating that request would only fill the audit log. */
const refusals = new WeakMap();

/** Show both lists, or a longer page of the one that `params.state` names. */
export async function unfinished(params, counts) {
  const states = Object.hasOwn(counts, params.state) ? [params.state] : Object.keys(counts);
  try {
    if (refusals.has(params)) throw refusals.get(params);
    return await Promise.all(states.map((state) => listOf(params, state, counts[state])));
  } catch (error) {
    if (error.status === 403) refusals.set(params, error);
    return card("Retrying and running events", null, failure(error));
  }
}

async function listOf(params, state, count) {
  const { topic, name, cursor } = params;
  const isRetrying = state === "retrying";
  const limit = params.state ? 50 : 5;
  const page = await get(path`/topics/${topic}/groups/${name}/events`, {
    status: state, // Unlike a state, it includes the jobs that were acked early.
    cursor,
    max_payload: PREVIEW_BYTES,
    // The longest jobs are chosen among all, and a large page needs the fewest rounds for that.
    ...(isRetrying ? { limit } : { order: "longest", limit: LONGEST }),
  });
  const hasMore = Boolean(page.next) || (!params.state && page.events.length > limit);
  if (!params.state) page.events.splice(limit);
  // An event may have moved on while it was being listed.
  const rows = page.events.filter(({ outcome }) => outcome.status === state);
  const id = ["Id", (event) => eventLink(topic, event), "short"];
  const attempt = ["Attempt", ({ outcome }) => outcome.attempt, "number"];
  const retry = (label, subject, chosen) => retryButton(label, topic, name, subject, chosen);
  const stop = (event) =>
    event.outcome.stop_ts
      ? badge("stopping", "warn")
      : event.outcome.state === "running" && // An early ack has left no lease by which to stop it.
        withdrawButton("Stop", topic, `${event.message_id} in ${topic}`, () => [event], "running");
  const running = () =>
    table(rows, [
      id,
      ...nameColumns(rows),
      attempt,
      ["Worker", ({ outcome }) => workerName(outcome.worker)],
      ["Started", ({ outcome }) => outcome.started_ts && fromNow(outcome.started_ts)],
      rows.some(({ outcome }) => outcome.progress !== null)
        ? ["Progress", ({ outcome }) => outcome.progress !== null && mono(JSON.stringify(outcome.progress)), "half"]
        : ["Was due", (event) => fromNow(event.schedule_ts)],
      contentColumn(rows),
      ["", stop, "actions"],
    ]);
  const retrying = () =>
    selectable(
      rows,
      [
        id,
        ...nameColumns(rows),
        attempt,
        ["Due", ({ outcome }) => (outcome.next_ts ? fromNow(outcome.next_ts) : "now")],
        ["Last reason", ({ outcome }) => mono(outcome.failures.at(-1)?.reason ?? ""), "rest"],
        ...(rows.some((row) => row.arguments) ? [["Arguments", (row) => mono(row.arguments ?? "")]] : []),
        [
          "",
          (event) => retry("Retry now", `${event.message_id} in ${topic}`, () => [event]),
          "actions",
        ],
      ],
      (event) => `${event.partition}/${event.offset}`,
      (ticked) => retry("Retry selected now", `The selected events in ${topic}`, ticked),
    );
  return card(
    [isRetrying ? "Retrying" : "Running", !rows.length && muted("none")],
    [
      params.state && linkButton("Back to both lists", "group", { topic, name }),
      isRetrying && count > 0 && retryAllButton(topic, name, count),
    ],
    rows.length > 0 && (isRetrying ? retrying() : running()),
    params.state
      ? pager("group", params, page.next)
      : hasMore && h("div.pager", {}, link("Show all", "group", { topic, name, state })),
  );
}
