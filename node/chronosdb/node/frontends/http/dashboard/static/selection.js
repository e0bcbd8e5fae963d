// Rows that can be ticked, and actions on those that are. The checkboxes hold the state.

import { h } from "./dom.js";
import { table, toolbar } from "./widgets.js";

const boxesIn = (parent) => [...parent.querySelectorAll("td.tick input")];

/**
 * Build a table whose rows can be ticked, and a bar that appears below it while any is.
 *
 * `idOf(row)` identifies a row on the page. `tools(ticked)` returns the bar's buttons, which call
 * `ticked(button)` for the rows.
 */
export function selectable(rows, columns, idOf, tools) {
  const box = (attributes) => h("input", { type: "checkbox", ...attributes });
  const tickAll = ({ target }) => {
    for (const one of boxesIn(target.closest("table"))) one.checked = target.checked;
  };
  const ticks = [
    box({ "aria-label": "Select all rows", onchange: tickAll }),
    (row) => box({ "aria-label": "Select this row", value: idOf(row) }),
    "tick",
  ];
  const ticked = (element) => {
    const ids = tickedIn(element.closest(".selectable"));
    return rows.filter((row) => ids.has(idOf(row)));
  };
  return h(
    "div.selectable",
    {},
    table(rows, [ticks, ...columns]),
    h("div.selected", {}, h("span", {}, " selected"), toolbar(tools(ticked))),
  );
}

export const tickedIn = (parent) =>
  new Set(boxesIn(parent).flatMap((one) => (one.checked ? one.value : [])));

/** Tick exactly these rows. An update of the page can move a row to another checkbox. */
export function setTicks(parent, ids) {
  for (const one of boxesIn(parent)) one.checked = ids.has(one.value);
  for (const all of parent.querySelectorAll("th.tick input"))
    all.checked = boxesIn(all.closest("table")).every((one) => one.checked);
}

/** Make an action's `count` and `run` from a request per row. A row that has moved on is skipped. */
export const eachRow = (rows, send) => ({
  count: () => ({ count: rows.length }),
  async run(_resume, fields) {
    const results = await Promise.allSettled(rows.map(async (row) => send(row, fields)));
    const errors = results.flatMap((result) => result.reason ?? []);
    const skipped = errors.length + results.filter(({ value }) => value?.count === 0).length;
    const count = rows.length - skipped;
    const fault = errors.find(({ status, outcome }) => status !== 404 && !outcome);
    if (fault) throw count ? new Error(`${count} of ${rows.length} done. ${fault.message}`) : fault;
    const partly = results.filter(({ value }) => value?.outcome === "partly_cancelled").length;
    const note = partly ? ` A group had already started ${partly}.` : "";
    return { count, skipped, note };
  },
});
