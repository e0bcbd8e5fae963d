// What each group did with a fired event: its outcome, its failed attempts and their tracebacks.

import { path, request } from "./api.js";
import { confirm } from "./dialogs.js";
import { h } from "./dom.js";
import { elapsed, moment } from "./format.js";
import { letterActions } from "./letters.js";
import { eachRow } from "./selection.js";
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

/** The label and tone of each outcome, in the order in which they matter to an operator. */
const OUTCOMES = {
  dead: ["dead letter", "bad"],
  failed: ["failed", "bad"],
  retrying: ["retrying", "warn"],
  retried: ["retried", "warn"],
  expired: ["expired", "warn"],
  running: ["running", "info"],
  waiting: ["waiting", "info"],
  stopped: ["stopped", "plain"],
  withdrawn: ["withdrawn", "plain"],
  acked: ["acked", "good"],
};
/** The label and tone of each outcome in a list of fired events, and of an attempt's ending. */
export const JOB_OUTCOMES = {
  failed: ["failed", "bad"],
  retrying: ["retrying", "warn"],
  retried: ["retried", "warn"],
  unfinished: ["unfinished", "info"],
  succeeded: ["succeeded", "good"],
  expired: ["expired", "warn"],
  withdrawn: ["withdrawn", "plain"],
};
export const jobBadge = (outcome) => badge(...(JOB_OUTCOMES[outcome] ?? [outcome]));
const SENTENCES = {
  acked: "The group has handled it.",
  failed: "Its job failed, and is not tried again.",
  retried: "Its job was sent again, as a new event.",
  expired: "It expired before the group handled it.",
  withdrawn: "It was withdrawn before its next attempt.",
  stopped: "It was stopped while it ran.",
  skipped: "The group started, or was reset, after it fired.",
  finished: "The group has finished with it. The outcome was not recorded.",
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
/** Return an outcome's state, or what its worker has reported with the ack. */
const shown = ({ state, ended_as }) =>
  state === "acked" && ["failed", "retried"].includes(ended_as) ? ended_as : state;
const outcomeBadge = (state) => badge(...(OUTCOMES[state] ?? [state]));

/** Show an event's state. That of a fired one is the outcome that needs attention most. */
export function stateBadge({ state, withdrawn, groups = [] }) {
  const worst = Object.keys(OUTCOMES).find((name) => groups.some((one) => shown(one) === name));
  if (worst || withdrawn) return outcomeBadge(worst ?? "withdrawn");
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
        outcomeBadge(shown(outcome)),
        outcome.paused && [" ", badge("group paused", "warn")],
      ],
      tools(topic, event, outcome),
      h("p.sentence", {}, sentence(outcome), whyWaiting(outcome), stopRequest(outcome)),
      h(
        "div",
        {},
        outcome.failures.map((one) => attempt(one, outcome)),
      ),
      outcome.attempts?.length > 0 && history(outcome.attempts),
    ),
  );
}

function sentence({ state, ended_as, attempt, next_ts, worker, letter_state }) {
  const buffered = worker && ` It is in the buffer of ${workerName(worker)}.`;
  switch (state) {
    case "running":
      return `Attempt ${attempt} is running${worker ? ` on ${workerName(worker)}` : ""}.`;
    case "retrying":
      return [`Attempt ${attempt} is due`, next_ts && [" ", fromNow(next_ts)], ".", buffered];
    case "waiting":
      return ["No handler has started it yet.", buffered];
    case "dead":
      return `It became a dead letter${["redriven", "purged"].includes(letter_state) ? `, which was ${letter_state}` : ""}.`;
    default:
      return SENTENCES[shown({ state, ended_as })];
  }
}

function tools(topic, event, { group, state, letter_id, letter_state }) {
  const subject = `${event.message_id} in ${topic}`;
  if (state === "retrying") return retryButton("Retry now", topic, group, subject, () => [event]);
  return (
    state === "dead" &&
    letter_id && [
      linkButton("Open the letter", "dead-letter", { topic, id: letter_id }),
      letter_state === "listed" && letterActions(topic, subject, { ids: [letter_id] }),
    ]
  );
}

function history(attempts) {
  const ending = ({ ended_as }) =>
    Object.hasOwn(JOB_OUTCOMES, ended_as)
      ? jobBadge(ended_as)
      : badge(ended_as.replace("_", " "), ended_as === "started" ? "info" : "warn");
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
  const isReported = isLast && shown(outcome) !== outcome.state;
  const summary = [
    h("b", {}, `Attempt ${failed.attempt}`),
    !failed.counts && !failed.error_type && !isReported && badge("snoozed"),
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
