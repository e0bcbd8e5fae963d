// Restores cancelled events: those of a period, or those of the page's last bulk cancel.

import { path, request } from "./api.js";
import { confirm } from "./dialogs.js";
import { h } from "./dom.js";
import { plural } from "./format.js";
import { button, field, select } from "./widgets.js";

const OVERDUE = [
  ["", "Restore nothing"],
  ["deliver", "Deliver them at once"],
  ["skip", "Leave them cancelled"],
];

let lastCancel;

/** Return a button that restores the events of a `selection`: a `cancel_id`, or a period and a filter. */
export function restoreButton(label, topic, subject, selection, onDone) {
  const send = (options) =>
    request("POST", path`/topics/${topic}/restore`, { ...selection, ...options });
  return button(label, () =>
    confirm({
      verb: "Restore",
      done: "Restored",
      noun: "event",
      subject,
      effect:
        "They become pending again, with their due times. Events that were replaced, erased or" +
        " expired, or whose id is in use again, are skipped.",
      fields: field("If some are overdue by now", select({ name: "overdue" }, OVERDUE)),
      count: ({ cursor }) => send({ cursor, overdue: "deliver", dry_run: true }),
      async run({ cursor }, { overdue }) {
        const result = await send({ cursor, overdue: overdue || null });
        if (!result.more) onDone?.();
        return result;
      },
    }),
  );
}

/** Remember the `result` of one request of a bulk cancel, which may continue an earlier one. */
export function noteCancel(topic, filter, result, continues) {
  const before = continues && lastCancel ? lastCancel : { count: 0, since: Infinity, until: 0 };
  if (!result.since) return;
  lastCancel = {
    topic,
    filter,
    id: !continues || before.id === result.cancel_id ? result.cancel_id : null,
    count: before.count + result.count,
    since: Math.min(before.since, result.since),
    until: Math.max(before.until, result.until),
  };
}

/** Return the id with which a further request continues the last bulk cancel. */
export const lastCancelId = () => lastCancel?.id;

/** Offer to undo the last bulk cancel, if there was one. */
export function undoNotice() {
  if (!lastCancel?.count) return null;
  const { topic, filter, id, count, since, until } = lastCancel;
  const selection = id ? { cancel_id: id } : { ...filter, since, until };
  const what = `${plural(count, "event")} in ${topic}`;
  const forget = () => (lastCancel = undefined);
  return h(
    "p.notice",
    {},
    `You cancelled ${what}. `,
    restoreButton("Undo", topic, `Your cancel of ${what}`, selection, forget),
  );
}
