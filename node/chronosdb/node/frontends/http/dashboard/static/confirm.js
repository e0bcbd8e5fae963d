// The dialog that precedes every change, and shows how much the change affects.

import { overview, request } from "./api.js";
import { h } from "./dom.js";
import { number, plural } from "./format.js";
import { button, refresh, submitted, toolbar } from "./widgets.js";

/** A selection that the counters put above this size is not scanned. */
const SCAN_MAX = 10_000;

let toastTimer;

/**
 * Ask for confirmation, then run an action.
 *
 * `action.count(resume)` and `action.run(resume, fields)` each send one request, with `resume`
 * added to its body. An action without `count` affects exactly one item.
 */
export async function confirm(action) {
  const { verb, noun } = action;
  const title = h("h2", { id: "question", "aria-live": "polite" }, "Counting…");
  const message = h("p.notice.bad", { role: "alert" });
  const submit = h(
    action.isFinal ? "button.destroy" : "button.primary",
    { disabled: true },
    `Yes, ${verb.toLowerCase()}`,
  );
  const tools = toolbar(
    button("Close", () => dialog.close()),
    submit,
  );
  const form = h(
    "form",
    { onsubmit: submitted(run) },
    title,
    h("p.subject", {}, action.subject),
    h("p.muted", {}, action.effect),
    action.fields,
    message,
    tools,
  );
  const dialog = h("dialog", { "aria-labelledby": "question" }, form);

  function report(text) {
    if (dialog.open) message.textContent = text;
    else toast(text);
  }

  /** Continue a request that ran out of time, until it is done or the dialog is closed. */
  async function repeat(send, progress) {
    let [count, skipped, resume] = [0, 0, {}];
    for (;;) {
      const result = (await send(resume)) ?? {};
      count += result.count ?? 1;
      skipped += result.skipped ?? 0;
      if (!result.more || !dialog.open) return { ...result, count, skipped };
      title.textContent = `${progress} ${plural(count, noun)} so far…`;
      // A delay must not start again with each request.
      resume = { cursor: result.next, at: result.schedule_ts, after: undefined };
    }
  }

  async function run(fields) {
    submit.disabled = true;
    try {
      report("");
      const { count, skipped, more } = await repeat(
        (resume) => action.run(resume, fields),
        action.done,
      );
      dialog.close();
      const skips = skipped ? ` Skipped ${number(skipped)}.` : "";
      report(`${action.done} ${plural(count, noun)}.${skips}${more ? " Stopped early." : ""}`);
    } catch (error) {
      report(error.message);
    }
    submit.disabled = false;
    refresh();
  }

  dialog.onclose = () => dialog.remove();
  document.body.append(dialog);
  dialog.showModal();
  try {
    const { count, isRough } = action.count ? await repeat(action.count, "Counted") : { count: 1 };
    const amount = (isRough ? "about " : "") + plural(count, noun);
    submit.disabled = !count;
    title.textContent = count ? `${verb} ${amount}?` : `No ${noun}s match`;
  } catch (error) {
    title.textContent = error.needs ? "No permission" : "Could not count";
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
