// Webhooks: groups whose member is an HTTP endpoint. A secret is shown once, and kept nowhere.

import { get, path, query, request } from "./api.js";
import { pauseButton, settingsOf, startField } from "./controls.js";
import { ask, confirm } from "./dialogs.js";
import { h } from "./dom.js";
import { number, plural, settingText, settingValue } from "./format.js";
import {
  badge,
  button,
  card,
  empty,
  field,
  fromNow,
  go,
  heading,
  input,
  link,
  linkButton,
  mono,
  muted,
  notice,
  properties,
  select,
  sideBySide,
  table,
  time,
  topicField,
  topicMenu,
  withCode,
} from "./widgets.js";

const TONES = {
  active: "good",
  slowed: "warn",
  paused: "warn",
  failing: "bad",
  down: "bad",
  blocked: "bad",
};
const MODES = [
  ["", "Its group's, or shared"],
  ["shared", "shared: in any order"],
  ["keyed", "keyed: in order for each key"],
  ["fair", "fair: keys take turns"],
];
/** The label of each setting. A request names a duration without the "_ms". */
const SETTINGS = {
  concurrency: "Calls in flight",
  rate: "Calls per second",
  key_concurrency: "In flight per key",
  key_rate: "Rate per key",
  timeout_ms: "Timeout",
  max_attempts: "Attempts",
  backoff_ms: "First retry delay",
  backoff_max_ms: "Longest retry delay",
};
/** The settings that may be empty. */
const LIMITS = ["rate", "key_concurrency", "key_rate"];

const routeOf = ({ topic, group }) => path`/topics/${topic}/groups/${group}/webhook`;
const statusBadge = ({ status }) => badge(status.state, TONES[status.state]);
const when = (ms) => (ms ? fromNow(ms) : muted("never"));

export async function webhooks(params) {
  const [{ webhooks: rows, enabled }, { topics }] = await Promise.all([
    get("/webhooks", { topic: params.topic }),
    get("/topics"),
  ]);
  const columns = [
    ["Webhook", ({ topic, group }) => link(group, "webhook", { topic, group })],
    ["Topic", (row) => row.topic],
    ["Status", statusBadge],
    ["URL", (row) => mono(row.url), "rest"],
    ["Last success", (row) => when(row.status.last_success_ms)],
    ["Delivered", (row) => number(row.status.delivered), "number"],
    ["Failed", (row) => number(row.status.failed), "number"],
  ];
  return [
    heading(
      "Webhooks",
      "Each calls a URL when an event of its topic is due.",
      topicMenu(topics, params.topic, "webhooks"),
      topics.length > 0 && button("New webhook", () => create(topics, params.topic), "primary"),
    ),
    h(
      "div.notices",
      {},
      !enabled &&
        notice(
          withCode(
            "This node sends no webhooks until `--webhook-allow` lists the origins that it may call.",
          ),
        ),
    ),
    rows.length
      ? card(plural(rows.length, "webhook"), null, table(rows, columns))
      : empty("No webhooks", "There is no webhook that you may see."),
  ];
}

export async function webhook(params) {
  const hook = await get(routeOf(params));
  const { topic, group, status } = hook;
  const overlap = hook.overlap_until_ms && [
    "; the previous one signs until ",
    time(hook.overlap_until_ms),
  ];
  return [
    heading(
      [group, " ", statusBadge(hook)],
      ["Webhook of ", link(topic, "webhooks", { topic })],
      linkButton("Lag and retries", "group", { topic, name: group }),
      pauseButton(topic, group, status.state === "paused"),
      button("Rotate the secret", () => rotate(hook)),
      button("Delete", () => remove(hook), "danger"),
    ),
    h(
      "div.notices",
      {},
      status.detail
        ? notice(
            status.state === "paused" ? status.detail : withCode(status.detail),
            TONES[status.state] ?? "plain",
          )
        : null,
    ),
    h(
      "div.pair",
      {},
      card(
        "Settings",
        button("Change", () => change(hook)),
        properties([
          ["URL", h("code", {}, hook.url)],
          ["Mode", hook.mode],
          ...settingsOf(hook.mode, SETTINGS).map(([name, label]) => [
            label,
            settingText(name, hook[name]) || muted("no limit"),
          ]),
          [
            "Secret",
            [
              hook.rotated_ms > hook.created_ms ? "rotated " : "created ",
              fromNow(hook.rotated_ms || hook.created_ms),
              overlap,
            ],
          ],
          ...(hook.header_names.length ? [["Headers", mono(hook.header_names.join(", "))]] : []),
          ...(hook.owner ? [["Owner", hook.owner]] : []),
        ]),
      ),
      card(
        "Calls",
        status.node ? muted(`since ${status.node} began sending`) : null,
        properties([
          ["In flight", number(status.in_flight)],
          ["Delivered", number(status.delivered)],
          ["Failed", number(status.failed)],
          ["Last success", when(status.last_success_ms)],
          ["Last failure", when(status.last_failure_ms)],
          ["Last error", status.last_error || muted("none")],
        ]),
      ),
    ),
  ];
}

const settingFields = (hook = {}) => [
  field("URL", input("url", { type: "url", required: true, value: hook.url })),
  sideBySide(
    settingsOf(hook.mode, SETTINGS).map(([name, label]) =>
      field(
        label,
        input(name, {
          value: settingText(name, hook[name]),
          placeholder: LIMITS.includes(name) ? "no limit" : "default",
          required: hook.url && !LIMITS.includes(name),
        }),
      ),
    ),
  ),
  field(
    "Headers",
    h("textarea", {
      name: "headers",
      rows: 2,
      spellcheck: "false",
      autocomplete: "off",
      placeholder: hook.header_names?.length ? "unchanged; - removes them" : "name: value",
    }),
  ),
];

const secretField = () =>
  field("Secret", input("secret", { type: "password", placeholder: "a new one" }));

/** Parse lines of "name: value". The error does not quote them, because they are secret. */
function parseHeaders(text) {
  const lines = text === "-" ? [] : text.split("\n").filter((line) => line.trim());
  const pairs = lines.map((line) => line.match(/^\s*([^:\s]+)\s*:\s*(.*?)\s*$/)?.slice(1));
  const headers = pairs.every(Boolean) ? Object.fromEntries(pairs) : {};
  if (Object.keys(headers).length < lines.length) {
    throw new Error("Write each header once, as name: value.");
  }
  return headers;
}

/** Return the URL and settings that differ from those of `hook`, as a request's body. */
function changes(fields, hook = {}) {
  const changed = Object.keys(SETTINGS).filter(
    (name) => name in fields && fields[name] !== settingText(name, hook[name]),
  );
  return Object.fromEntries([
    ...(fields.url === hook.url ? [] : [["url", fields.url]]),
    ...(fields.headers.trim() ? [["headers", parseHeaders(fields.headers.trim())]] : []),
    ...changed.map((name) => [name.replace(/_ms$/, ""), settingValue(name, fields[name]) ?? 0]),
  ]);
}

const create = (topics, chosen) =>
  ask({
    title: "New webhook",
    verb: "Create",
    fields: [
      sideBySide(
        topicField(topics, chosen),
        field("Name of its group", input("group", { required: true })),
      ),
      settingFields(),
      sideBySide(field("Mode", select({ name: "mode" }, MODES)), startField()),
      secretField(),
    ],
    async run(fields) {
      const { mode, start } = fields;
      const secret = fields.secret.trim() || null;
      const body = { mode: mode || null, start, secret, ...changes(fields) };
      reveal(await request("POST", routeOf(fields), body), secret);
    },
  });

const change = (hook) =>
  ask({
    title: `Change ${hook.group}`,
    verb: "Save",
    fields: settingFields(hook),
    async run(fields) {
      await request("PATCH", routeOf(hook), changes(fields, hook));
      return `Updated ${hook.group}.`;
    },
  });

const rotate = (hook) =>
  ask({
    title: `Rotate the secret of ${hook.group}?`,
    verb: "Rotate",
    effect: "During the overlap, calls are signed with both secrets, so the receiver can switch.",
    fields: [field("Overlap", input("overlap_ms", { value: "1d", required: true })), secretField()],
    async run(fields) {
      const overlap = settingValue("overlap_ms", fields.overlap_ms);
      const secret = fields.secret.trim() || null;
      reveal(await request("POST", `${routeOf(hook)}/rotate`, { overlap, secret }), secret);
    },
  });

const remove = (hook) =>
  confirm({
    verb: "Delete",
    done: "Deleted",
    noun: "webhook",
    isFinal: true,
    subject: `${hook.group} of ${hook.topic}\n${hook.url}`,
    effect: "Its calls stop, and its secret cannot be restored.",
    fields: field(
      "Its group",
      select({ name: "keep_group" }, [
        ["", "Delete it too, with its progress"],
        ["true", "Keep it, for another consumer"],
      ]),
    ),
    async run(_resume, fields) {
      await request("DELETE", routeOf(hook) + query(fields));
      go("webhooks");
    },
  });

/** Show a secret unless it was `given`. Closing the dialog removes it, and opens the webhook. */
function reveal({ topic, group, secret }, given) {
  if (given) {
    go("webhook", { topic, group });
    return;
  }
  const text = h("pre.secret", {}, secret);
  // Without TLS there is no clipboard, except on localhost.
  const copy = async ({ target }) => {
    await navigator.clipboard.writeText(secret);
    target.textContent = "Copied";
  };
  const { dialog } = ask({
    title: `The secret of ${group}`,
    effect:
      "Give it to the receiver, which verifies calls with a Standard Webhooks library. It is not shown again.",
    fields: [text, navigator.clipboard && button("Copy", copy, "primary")],
  });
  dialog.addEventListener("close", () => go("webhook", { topic, group }));
}
