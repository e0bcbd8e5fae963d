// Creating, pausing and resuming a consumer group, and its limits and retry policy.

import { path, request } from "./api.js";
import { ask, confirm } from "./dialogs.js";
import { h } from "./dom.js";
import { settingText, settingValue } from "./format.js";
import {
  button,
  card,
  field,
  fromNow,
  go,
  input,
  muted,
  notice,
  properties,
  select,
  sideBySide,
  topicField,
} from "./widgets.js";

const MODES = [
  ["shared", "shared: any worker, any order"],
  ["fair", "fair: keys take turns"],
  ["keyed", "keyed: in order for each key"],
  ["ordered", "ordered: in order for each partition"],
];
/** The label of each setting, and what applies without it. */
const SETTINGS = {
  rate: ["Deliveries per second", "no limit"],
  concurrency: ["Events in flight", "no limit"],
  key_rate: ["Rate per key", "no limit"],
  key_concurrency: ["In flight per key", "no limit"],
  max_attempts: ["Attempts", "the topic's"],
  ack_timeout_ms: ["Ack timeout", "the topic's"],
  backoff_ms: ["First retry delay", "the topic's"],
  backoff_max_ms: ["Longest retry delay", "the topic's"],
  reconnect_grace_ms: ["Reconnect grace", "the node's"],
};
const HISTORY = [
  ["off", "off"],
  ["on", "keep each attempt"],
];

const routeOf = (topic, name) => path`/topics/${topic}/groups/${name}`;

export const startField = () =>
  field(
    "Start with",
    select({ name: "start" }, [
      ["earliest", "All stored events"],
      ["latest", "Events that fire from now on"],
    ]),
  );

export const newGroupButton = (topics, chosen) =>
  topics.length > 0 &&
  button("New group", () =>
    ask({
      title: "New consumer group",
      verb: "Create",
      effect: "Retention keeps the topic's events until the group has finished with them.",
      fields: [
        sideBySide(topicField(topics, chosen), field("Name", input("name", { required: true }))),
        field("Mode", select({ name: "mode" }, MODES)),
        startField(),
      ],
      async run({ topic, name, mode, start }) {
        await request("PUT", routeOf(topic, name), { mode, start });
        go("group", { topic, name });
        return `Group ${name} is ready.`;
      },
    }),
  );

export function pauseButton(topic, name, isPaused) {
  const action = isPaused
    ? { verb: "Resume", done: "Resumed", effect: "The events that waited are delivered." }
    : {
        verb: "Pause",
        done: "Paused",
        effect: "Running handlers finish. Other events wait, and use no attempts.",
        fields: field("Reason, shown while it is paused", input("reason", { maxlength: 256 })),
      };
  const run = (_resume, fields) =>
    request("POST", `${routeOf(topic, name)}/${action.verb.toLowerCase()}`, fields);
  const subject = `${name} of ${topic}`;
  return button(
    action.verb,
    () => confirm({ ...action, noun: "group", subject, run }),
    isPaused ? "primary" : "plain",
  );
}

export const pauseNotice = ({ paused, paused_ms, pause_reason }) =>
  paused &&
  notice([h("strong", {}, "Paused ", fromNow(paused_ms)), pause_reason || "No reason was given."]);

/** List the settings that a group can have: only a fair one has limits per key. */
export const settingsOf = (mode, settings) =>
  Object.entries(settings).filter(([name]) => mode === "fair" || !name.startsWith("key_"));

export function controlsCard(topic, name, mode, controls) {
  const text = (setting) => settingText(setting, controls[setting]);
  const fields = () =>
    settingsOf(mode, SETTINGS).map(([setting, [label, placeholder]]) =>
      field(label, input(setting, { placeholder, value: text(setting) })),
    );
  const history = controls.history ? "on" : "off";
  const edit = () =>
    ask({
      title: "Limits and retry policy",
      verb: "Save",
      subject: `${name} of ${topic}`,
      effect: "Limits hold for all members together. Empty a field to remove its setting.",
      fields: sideBySide(fields(), field("History", select({ name: "history" }, HISTORY, history))),
      async run({ history: chosen, ...values }) {
        const changed = Object.entries(values).filter(
          ([setting, value]) => value !== text(setting),
        );
        const settings = changed.map(([setting, value]) => [setting, settingValue(setting, value)]);
        if (chosen !== history) settings.push(["history", chosen === "on"]);
        if (!settings.length) return "Nothing was changed.";
        await request("PATCH", routeOf(topic, name), { settings: Object.fromEntries(settings) });
        return `Updated ${name}.`;
      },
    });
  const pairs = settingsOf(mode, SETTINGS).map(([setting, [label, otherwise]]) => [
    label,
    [
      text(setting) || muted(otherwise),
      setting === "rate" &&
        controls.rate &&
        controls.rate === controls.handler_rate &&
        muted(" as its handler declares"),
    ],
  ]);
  pairs.push(["History", controls.history ? "each attempt is kept" : muted("off")]);
  return card("Limits and retry policy", button("Change", edit), properties(pairs));
}
