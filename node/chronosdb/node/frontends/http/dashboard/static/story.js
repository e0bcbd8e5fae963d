// What each group did with a fired event: its outcome, its failed attempts and their tracebacks.

import { path, request } from "./api.js";
import { celeryHeaders, jsonValue } from "./content.js";
import { confirm } from "./dialogs.js";
import { h } from "./dom.js";
import { againButton } from "./failures.js";
import { elapsed, moment, size } from "./format.js";
import { letterActions } from "./letters.js";
import { eachRow } from "./selection.js";
import { STATUSES, hasFailed, statusBadge } from "./statuses.js";
import {
  badge,
  button,
  card,
  fromNow,
  link,
  linkButton,
  muted,
  notice,
  table,
  traceback,
} from "./widgets.js";

/** What the delivery's state adds to a status. */
const SENTENCES = {
  withdrawn: "It was withdrawn before its next attempt.",
  stopped: "It was stopped while it ran.",
};

const HELD = " It waits until the group is resumed.";
const LIMITED = " It waits for its key's limit.";

const isHeld = ({ paused, state }) => paused && ["waiting", "retrying"].includes(state);
const whyWaiting = (outcome) => {
  if (isHeld(outcome)) return HELD;
  if (outcome.key_limited) return LIMITED;
  return Boolean(outcome.held_by) && ` The group is held by: ${outcome.held_by}.`;
};
const stopRequest = ({ state, stop_ts, stopped_by }) =>
  stop_ts && [
    " A stop was requested by ",
    h("bdi", {}, stopped_by),
    " (",
    fromNow(stop_ts),
    state === "acked" ? "), but the handler finished first." : ").",
  ];
/** Show an event's state, or for a fired one, the status that needs attention most. */
export function stateBadge({ state, status }) {
  if (state === "fired" && status) return statusBadge(status);
  return badge(state, state === "pending" ? "info" : "plain");
}

export const workerName = (worker) =>
  worker?.host ? `${worker.host}, pid ${worker.pid}` : (worker?.client ?? "");

export function story(topic, event) {
  if (event.state !== "fired" || !event.groups) return null;
  if (!event.groups.length)
    return notice("No consumer group has this event, so nothing has handled it.", "plain");
  return event.groups.map((outcome) =>
    card(
      [
        link(outcome.group, "group", { topic, name: outcome.group }),
        " ",
        statusBadge(outcome.status ?? outcome.state),
        outcome.paused && [" ", badge("group paused", "warn")],
      ],
      tools(topic, event, outcome),
      h("p.sentence", {}, sentence(outcome), whyWaiting(outcome), stopRequest(outcome)),
      outcome.progress !== null && [h("h3.part", {}, "Progress"), jsonValue(outcome.progress)],
      outcome.result_bytes > 0 && [
        h("h3.part", {}, "Result ", muted(size(outcome.result_bytes))),
        outcome.result === null
          ? h("p.sentence", {}, "The results are too large together. Use ", h("code", {}, "chronos get --group"), ".")
          : jsonValue(outcome.result),
      ],
      h(
        "div",
        {},
        outcome.failures.map((one) => attempt(one, outcome)),
      ),
      lacksTraceback(event, outcome) &&
        h("p.sentence.muted", {}, "Celery stores tracebacks only with the transport option ", h("code", {}, "store_tracebacks"), "."),
      outcome.attempts?.length > 0 && history(outcome),
    ),
  );
}

const lacksTraceback = (event, { failures }) =>
  failures.some((one) => one.error_type && !one.traceback) && "id" in celeryHeaders(event);

function sentence({ state, status, attempt, next_ts, started_ts, worker, letter_state }) {
  const buffered = worker && ` It is in the buffer of ${workerName(worker)}.`;
  switch (status === "running" ? status : state) {
    case "running":
      return [
        `Attempt ${attempt} is running${worker ? ` on ${workerName(worker)}` : ""}.`,
        started_ts && [" It started ", fromNow(started_ts), "."],
      ];
    case "retrying":
      return [`Attempt ${attempt} is due`, next_ts && [" ", fromNow(next_ts)], ".", buffered];
    case "waiting":
      return ["No handler has started it yet.", buffered];
    case "dead":
      return `It became a dead letter${["redriven", "purged"].includes(letter_state) ? `, which was ${letter_state}` : ""}.`;
    default:
      return SENTENCES[state] ?? STATUSES[status]?.[1];
  }
}

function tools(topic, event, { group, state, status, letter_id, letter_state }) {
  const subject = `${event.message_id} in ${topic}`;
  if (status === "retried") return linkButton("Find the next run", "events", runsOf(topic, event));
  if (state !== "dead" && hasFailed({ status }))
    return againButton("Run again", topic, subject, () => [event]);
  if (state === "retrying") return retryButton("Retry now", topic, group, subject, () => [event]);
  return (
    state === "dead" &&
    letter_id && [
      linkButton("Open the letter", "dead-letter", { topic, id: letter_id }),
      letter_state === "listed" && letterActions(topic, subject, { ids: [letter_id] }),
    ]
  );
}

/** Return the search for a job's runs. Celery's have its task id, but not always as their own id. */
const runsOf = (topic, event) => ({
  topic,
  state: "fired",
  task: event.task,
  by: "text",
  q: celeryHeaders(event).id ?? event.message_id,
});

/** Return the properties that link a Celery task to its other runs, its parent and its children. */
export function relatives(topic, event) {
  const { id, retries, parent_id } = celeryHeaders(event);
  if (!id) return [];
  const among = (text, q) => link(text, "events", { state: "fired", by: "text", q });
  // A retry names its own task as its parent.
  const hasParent = typeof parent_id === "string" && parent_id !== id;
  return [
    ["Run", [`${(Number(retries) || 0) + 1} · `, link("All runs", "events", runsOf(topic, event))]],
    ["Related", [hasParent && [link("Parent", "events", { q: parent_id }), " · "], among("Runs and children", id)]],
  ];
}

const isSnooze = ({ counts, error_type }) => !counts && !error_type;

function history({ attempts, failures }) {
  const ending = ({ attempt, ended_as }) => {
    if (ended_as === "started") return badge("no end reported", "info");
    if (ended_as === "nacked") {
      const isSnoozed = failures.some((one) => one.attempt === attempt && isSnooze(one));
      return isSnoozed ? badge("snoozed") : statusBadge("failed");
    }
    if (Object.hasOwn(STATUSES, ended_as)) return statusBadge(ended_as);
    return badge(ended_as.replace("_", " "), "warn");
  };
  const took = ({ duration_ms, is_exact }) =>
    duration_ms === null ? muted("–") : [!is_exact && muted("about "), elapsed(duration_ms)];
  return table(attempts, [
    ["Attempt", (one) => one.attempt],
    ["Ending", ending],
    ["Started", ({ started_ts }) => (started_ts ? moment(started_ts) : muted("–"))],
    ["Duration", took, "number"],
    ["Worker", (one) => workerName(one.worker), "rest"],
  ]);
}

function attempt(failed, outcome) {
  const isLast = failed === outcome.failures.at(-1);
  // A failure that was reported with the ack does not count either.
  const isReported = isLast && (outcome.status === "retried" || (outcome.state !== "dead" && hasFailed(outcome)));
  const summary = [
    h("b", {}, `Attempt ${failed.attempt}`),
    isSnooze(failed) && !isReported && badge("snoozed"),
    h("span.reason", {}, failed.reason || muted("no reason given")),
    !failed.traceback && failed.error_place && muted(`at ${failed.error_place}`),
    muted(failed.worker && `${workerName(failed.worker)} · `, fromNow(failed.failed_ts)),
  ];
  if (!failed.traceback) return h("div.attempt", {}, summary);
  return h(
    "details",
    { open: isLast, "data-open": isLast },
    h("summary.attempt", {}, summary),
    traceback(failed.traceback),
  );
}

const retryAction = (group, subject) => ({
  verb: "Retry",
  done: "Retried",
  noun: "event",
  subject,
  effect: `The next attempt in ${group} becomes due now. While the group is paused, it waits.`,
});
const sendRetry = (topic, group, selection) =>
  request("POST", path`/topics/${topic}/groups/${group}/retry`, selection);

/** Make a button that makes the waiting retries of the events `chosen(button)` due. */
export const retryButton = (label, topic, group, subject, chosen) =>
  button(label, (press) =>
    confirm({
      ...retryAction(group, subject),
      ...eachRow(chosen(press.target), ({ message_id, partition, offset }) =>
        sendRetry(topic, group, { ids: [message_id], partition, offset }),
      ),
    }),
  );

export const retryAllButton = (topic, group, count) =>
  button("Retry all now", () =>
    confirm({
      ...retryAction(group, `All retrying events of ${group}`),
      count: () => ({ count, isRough: true }),
      run: (resume) => sendRetry(topic, group, { all: true, ...resume }),
    }),
  );
