// A topic's settings, and the forms that create a topic and change them.

import { get, path, request } from "./api.js";
import { ask } from "./dialogs.js";
import { h } from "./dom.js";
import { number, plural, settingText, settingValue, size } from "./format.js";
import { publishButton } from "./publish.js";
import SETTINGS from "./settings.js"; // The node generates it.
import {
  button,
  card,
  field,
  fromNow,
  go,
  heading,
  input,
  linkButton,
  muted,
  sideBySide,
  table,
} from "./widgets.js";

const ACKS = ["leader", "quorum", "all"];

export async function topic({ name }) {
  const info = await get(path`/topics/${name}`);
  const rows = Object.keys({ ...SETTINGS, ...info.settings });
  const views = { Timeline: "timeline", Events: "events", Groups: "groups", Replicas: "cluster" };
  return [
    heading(
      name,
      [`Topic with ${plural(info.partitions, "partition")}, created `, fromNow(info.created_ms)],
      Object.entries(views).map(([title, view]) => linkButton(title, view, { topic: name })),
      publishButton([info], name),
    ),
    card(
      "Settings",
      null,
      table(rows, [
        ["Setting", (setting) => h("code", {}, setting)],
        ["Value", (setting) => shown(setting, info.settings[setting]) ?? muted("node's default")],
        ["Meaning", (setting) => muted(SETTINGS[setting]), "rest"],
        ["", (setting) => button("Change", () => change(info, setting)), "actions"],
      ]),
    ),
  ];
}

function shown(setting, value) {
  if (value === undefined || typeof value === "string") return value;
  if (setting === "acks") return ACKS[value];
  if (setting === "protected") return String(Boolean(value));
  if (setting.endsWith("_ms")) return settingText(setting, value);
  return setting.endsWith("_bytes") ? size(value) : number(value);
}

function change({ name, settings }, setting) {
  const [unit] = setting.match(/_ms$|_bytes$|^acks$/) ?? [];
  const example = { _ms: "30s, 5m, 7d", _bytes: "500MB, 10GB", acks: ACKS.join(", ") }[unit];
  const now = shown(setting, settings[setting]) ?? "the node's default";
  ask({
    title: `Change ${setting}`,
    verb: "Save",
    subject: `${name}: now ${now}`,
    effect: [
      `${SETTINGS[setting] ?? setting}. It applies at once.`,
      setting.startsWith("retention") && " Events that it deletes cannot be restored.",
    ],
    fields: field(
      "New value, or “default”",
      input("value", { placeholder: example, required: true }),
    ),
    async run(fields) {
      const value = fields.value.trim();
      const changed = { [setting]: value === "default" ? null : settingValue(setting, value) };
      await request("PATCH", path`/topics/${name}`, { settings: changed });
      return `Changed ${setting}.`;
    },
  });
}

export const newTopicButton = () =>
  button("New topic", () =>
    ask({
      title: "New topic",
      verb: "Create",
      effect: "The number of partitions cannot be changed later.",
      fields: sideBySide(
        field("Name", input("name", { required: true })),
        field(
          "Partitions",
          input("partitions", { type: "number", min: 1, value: 1, required: true }),
        ),
      ),
      async run({ name, partitions }) {
        await request("PUT", path`/topics/${name}`, { partitions: Number(partitions) });
        go("topic", { name });
        return `Topic ${name} is ready.`;
      },
    }),
  );
