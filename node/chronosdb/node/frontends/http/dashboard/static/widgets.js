// The parts that all views are made of.

import { TOPICS_MAX, query } from "./api.js";
import { h } from "./dom.js";
import { inputTime, moment, number, plural, relative } from "./format.js";

export const href = (view, params) => `#/${view}${query(params)}`;
export const link = (text, view, params) => h("a", { href: href(view, params) }, text);
export const refresh = () => dispatchEvent(new Event("refresh"));

export function go(view, params) {
  if (location.hash === href(view, params)) refresh();
  else location.hash = href(view, params);
}

/** Make a submit handler that passes the form's fields to `handle`. */
export const submitted = (handle) => (event) => {
  event.preventDefault();
  handle(Object.fromEntries(new FormData(event.target)));
};

export const muted = (...text) => h("span.muted", {}, text);
export const mono = (text) => h("span.mono", { title: text.textContent ?? text }, text);
export const badge = (text, tone = "plain") => h(`span.badge.${tone}`, {}, text);
export const notice = (text, tone = "warn") => h(`p.notice.${tone}`, {}, text);
export const field = (label, input) => h("label", {}, h("span", {}, label), input);
export const input = (name, attributes) => h("input", { name, autocomplete: "off", ...attributes });
/** A filter's text. A text field drops line breaks, and would then select other events. */
export const filterInput = (name, value, tag = "input", list) =>
  /[\r\n]/.test(value ?? "")
    ? h("span.reason", {}, value, h("input", { name, type: "hidden", value }))
    : h(tag, { name, value, list, autocomplete: "off" });
export const sideBySide = (...fields) => h("div.fields", {}, fields);
export const toolbar = (...tools) => h("div.tools", {}, tools);
export const button = (text, onclick, tone = "plain") =>
  h(`button.${tone}`, { type: "button", onclick }, text);
export const meter = (value, most) =>
  h("span.meter", {}, h("i", { style: `width:${(100 * value) / (most || 1)}%` }));

export const timeInput = (name, ms) =>
  h("input", { name, type: "datetime-local", step: 1, value: inputTime(ms) });

/** Read a `timeInput`. Unchanged, it keeps its exact time, which is ambiguous when DST ends. */
export const timeBound = (typed, ms) =>
  typed && (Date.parse(typed) === Date.parse(inputTime(ms)) ? ms : Date.parse(typed));

export const linkButton = (text, view, params) => h("a.button", { href: href(view, params) }, text);

/** Show a time relative to now. `tick` keeps it current in a list that is not reloaded. */
export const fromNow = (ms) => h("span", { "data-ms": ms }, relative(ms));

export function tick() {
  for (const { firstChild, dataset } of document.querySelectorAll("[data-ms]")) {
    const text = relative(Number(dataset.ms));
    if (firstChild.data !== text) firstChild.data = text;
  }
}

export function time(ms) {
  const iso = new Date(ms).toJSON();
  return iso ? h("time", { datetime: iso, title: iso }, moment(ms), " ", muted(fromNow(ms))) : ms;
}

/** Show a node's message, in which backticks enclose commands. */
export const withCode = (text) =>
  text.split("`").map((part, i) => (i % 2 ? h("code", {}, part) : part));

/** Show [name, value] pairs. */
export const properties = (pairs) =>
  h(
    "dl",
    {},
    pairs.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]),
  );

export const traceback = (text) => h("pre.traceback", { tabindex: 0 }, text);

export const heading = (title, about, ...tools) =>
  h("div.heading", {}, h("div", {}, h("h1", {}, title), h("p.muted", {}, about)), toolbar(tools));

export const card = (title, tools, ...body) =>
  h("section.card", {}, h("div.title", {}, h("h2", {}, title), toolbar(tools)), body);

export const empty = (title, text, ...more) =>
  h("div.empty", {}, h("h3", {}, title), h("p", {}, text), more);

/** Show labelled figures side by side. */
export const figures = (values) =>
  h(
    "div.tiles",
    {},
    Object.entries(values).map(([label, value]) =>
      h("div.tile", {}, muted(label), h("b", {}, value)),
    ),
  );

/** Build a table. A column is [title, function from row to cell, optional class]. */
export function table(rows, columns) {
  const head = columns.map(([title, , kind]) => h("th", { scope: "col", class: kind }, title));
  const cells = (row) =>
    columns.map(([title, cell, kind]) =>
      h("td", { class: kind, "data-title": title instanceof Node ? "" : title }, cell(row)),
    );
  const body = rows.map((row) => h("tr", {}, cells(row)));
  return h(
    "div.scroll",
    {},
    h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)),
  );
}

/** Make a table column for a numeric property. */
export const counts = (title, name) => [
  title,
  (row) => (row[name] ? number(row[name]) : muted(row[name] ?? "–")),
  "number",
];

export function pager(view, params, next) {
  if (!next && !params.cursor) return null;
  const page = (text, cursor) => linkButton(text, view, { ...params, cursor });
  return h("div.pager", {}, params.cursor && page("First page"), next && page("Next page", next));
}

export const select = (attributes, options, chosen) =>
  h(
    "select",
    attributes,
    options.map(([value, text]) => h("option", { value, selected: value === chosen }, text)),
  );

/** Build a topic menu. With a `view`, choosing a topic opens that view for it. */
export function topicMenu(topics, chosen, view, none = "All topics") {
  const onchange = view && ((event) => go(view, { topic: event.target.value }));
  const options = [["", none], ...topics.map(({ name }) => [name, name])];
  return select({ name: "topic", "aria-label": "Topic", onchange }, options, chosen);
}

/** Build a form's field for the one topic that it needs. */
export function topicField(topics, chosen) {
  const options = [["", "Choose…"], ...topics.map(({ name }) => [name, name])];
  return field("Topic", select({ name: "topic", required: true }, options, chosen));
}

/** Show an error in place of a view or a panel. */
export function failure(error) {
  if (error.status === 401) throw error;
  if (error.needs) {
    return empty("No permission", [
      "This needs the grant ",
      h("code", {}, error.needs),
      ". An administrator can add it with ",
      h("code", {}, "chronos auth grant"),
      ".",
    ]);
  }
  if (error.status === 404) return empty("Not found", error.message);
  return empty(
    "Could not load this",
    error.message,
    toolbar(
      button("Try again", refresh),
      error.status === 503 && linkButton("Check the cluster", "cluster"),
    ),
  );
}

/** Tell which topics are missing from a result of `eachTopic`. */
export const omissions = ({ errors, total }) =>
  h(
    "div.notices",
    {},
    total > TOPICS_MAX &&
      notice(`This covers ${TOPICS_MAX} of ${number(total)} topics. Choose a topic to see others.`),
    errors.length > 0 && notice(`${plural(errors.length, "topic")} left out: ${errors[0].message}`),
  );
