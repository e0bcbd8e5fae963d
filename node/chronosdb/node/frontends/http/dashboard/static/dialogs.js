// The dialogs that precede every change: a form, or a question that shows how much is affected.

import { overview, request } from "./api.js";
import { h } from "./dom.js";
import { number, plural } from "./format.js";
import { button, refresh, submitted, toolbar } from "./widgets.js";

/** A selection that the counters put above this size is not scanned. */
const SCAN_MAX = 10_000;

let toastTimer;

/** Open a modal form. `run(fields)` may throw, which shows the error and keeps the form open. */
function open({ title, subject, effect, fields, isFinal, verb }, run) {
  const heading = h("h2", { id: "question", "aria-live": "polite" }, title);
  const message = h("p.notice.bad", { role: "alert" });
  const submit = verb && h(isFinal ? "button.destroy" : "button.primary", {}, verb);
  const report = (text) => (dialog.open ? (message.textContent = text) : toast(text));

  async function send(values) {
    submit.disabled = true;
    message.textContent = "";
    try {
      const outcome = await run(values);
      dialog.close();
      if (outcome) toast(outcome);
    } catch (error) {
      report(error.message);
    }
    submit.disabled = false;
    refresh();
  }

  const dialog = h(
    "dialog",
    { "aria-labelledby": "question" },
    h(
      "form",
      { onsubmit: submitted(send) },
      heading,
      subject && h("p.subject", {}, subject),
      effect && h("p.muted", {}, effect),
      fields,
      message,
      toolbar(
        button("Close", () => dialog.close()),
        submit,
      ),
    ),
  );
  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
  return { dialog, heading, submit, report };
}

/** Ask for the fields of a change. `form.run(fields)` makes it, and returns what to report. */
export const ask = (form) => open(form, form.run);

/**
 * Ask for confirmation, then run an action.
 *
 * `action.count(resume)` and `action.run(resume, fields)` each send one request, with `resume`
 * added to its body. An action without `count` affects exactly one item.
 */
export async function confirm(action) {
  const { verb, noun } = action;
  const { dialog, heading, submit, report } = open(
    { ...action, title: "Counting…", verb: `Yes, ${verb.toLowerCase()}` },
    run,
  );

  /** Continue a request that ran out of time, until it is done or the dialog is closed. */
  async function repeat(send, progress) {
    let [count, skipped, resume] = [0, 0, {}];
    for (;;) {
      const result = (await send(resume)) ?? {};
      count += result.count ?? 1;
      skipped += result.skipped ?? 0;
      if (!result.more || !dialog.open) return { ...result, count, skipped };
      heading.textContent = `${progress} ${plural(count, noun)} so far…`;
      // A delay must not start again with each request.
      resume = { cursor: result.next, at: result.schedule_ts, after: undefined };
    }
  }

  async function run(fields) {
    const {
      count,
      skipped,
      more,
      note = "",
    } = await repeat((resume) => action.run(resume, fields), action.done);
    const skips = skipped ? ` Skipped ${number(skipped)}.` : "";
    return `${action.done} ${plural(count, noun)}.${note}${skips}${more ? " Stopped early." : ""}`;
  }

  submit.disabled = true;
  try {
    const { count, isRough } = action.count ? await repeat(action.count, "Counted") : { count: 1 };
    const amount = (isRough ? "about " : "") + plural(count, noun);
    submit.disabled = !count;
    heading.textContent = count ? `${verb} ${amount}?` : `No ${noun}s match`;
  } catch (error) {
    heading.textContent = error.needs ? "No permission" : "Could not count";
    report(error.message);
  }
}

/**
 * Make an action's `count` from a route that supports dry runs.
 *
 * `counted(timeline)` returns the selection's size if the counters have it. They are up to two
 * seconds old, so a small selection gets the exact dry run.
 */
export const dryRun = (route, selection, counted) => async (resume) => {
  const count = !resume.cursor && counted(await overview());
  if (count > SCAN_MAX) return { count, isRough: true };
  return request("POST", route, { ...selection, ...resume, dry_run: true });
};

function toast(text) {
  const element = document.getElementById("toast");
  element.textContent = text;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => element.replaceChildren(), 6000);
}
