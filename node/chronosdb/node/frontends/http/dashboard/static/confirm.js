// The dialog that precedes every change, and shows how much the change affects.

import { request } from "./api.js";
import { h } from "./dom.js";
import { number, plural } from "./format.js";
import { button, refresh, submitted, toolbar } from "./widgets.js";

let toastTimer;

/**
 * Ask for confirmation, then run an action.
 *
 * `action.count()` and `action.run(fields)` resolve to {count, more, skipped}, where `more` means
 * that the request ran out of time. An action without `count` affects exactly one item.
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
  let total = 0;

  function report(text) {
    if (dialog.open) message.textContent = text;
    else toast(text);
  }

  async function run(fields) {
    submit.disabled = true;
    try {
      const { count = 1, more, skipped } = (await action.run(fields)) ?? {};
      total += count;
      if (!more) dialog.close();
      const skips = skipped ? ` Skipped ${number(skipped)}.` : "";
      report(`${action.done} ${plural(total, noun)}.${skips}${more ? " More remain." : ""}`);
      submit.textContent = "Continue";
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
    const { count, more } = (await action.count?.()) ?? { count: 1 };
    submit.disabled = !count && !more;
    title.textContent = submit.disabled
      ? `No ${noun}s match`
      : `${verb} ${more ? "at least " : ""}${plural(count, noun)}?`;
  } catch (error) {
    title.textContent = error.needs ? "No permission" : "Could not count";
    report(error.message);
  }
}

/** Make an action's `count` from a route that supports dry runs. */
export const dryRun = (route, selection) => () =>
  request("POST", route, { ...selection, dry_run: true });

function toast(text) {
  const element = document.getElementById("toast");
  element.textContent = text;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => element.replaceChildren(), 6000);
}
