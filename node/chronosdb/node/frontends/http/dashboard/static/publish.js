// The form that publishes an event.

import { path, request } from "./api.js";
import { ask } from "./dialogs.js";
import { h } from "./dom.js";
import { moment } from "./format.js";
import { button, field, go, input, select, sideBySide, topicField } from "./widgets.js";

export const timeFields = () =>
  sideBySide(
    field("Delay from now", input("after", { placeholder: "10m, 2h, 3d" })),
    field("Time", input("at", { type: "datetime-local" })),
  );

/** Convert the values of `timeFields` for a request. They may both be empty if `isOptional`. */
export function dueTime({ after, at }, isOptional = false) {
  if (after ? at : !at && !isOptional) throw new Error("Give either a delay or a time.");
  return after ? { after } : at ? { at: Date.parse(at) } : {};
}

export const publishButton = (topics, chosen) =>
  topics.length > 0 && button("Publish an event", () => publish(topics, chosen), "primary");

function publish(topics, chosen) {
  // The same id for each submission, so that one after a lost response stores no second event.
  const digits = [...crypto.getRandomValues(new Uint32Array(4))];
  const newId = digits.map((n) => n.toString(16).padStart(8, "0")).join("");
  const formats = [
    ["json", "JSON"],
    ["text", "Text"],
    ["base64", "Base64"],
  ];
  ask({
    title: "Publish an event",
    verb: "Publish",
    effect: "Without a delay or a time, it fires at once.",
    fields: [
      sideBySide(
        topicField(topics, chosen),
        field("Payload format", select({ name: "format" }, formats)),
      ),
      field("Payload", h("textarea", { name: "payload", rows: 6, spellcheck: "false" })),
      timeFields(),
      sideBySide(
        field("Id", input("id", { placeholder: "random" })),
        field("Key", input("key", { placeholder: "none" })),
      ),
      field("Headers", h("textarea", { name: "headers", rows: 2, placeholder: "name: value" })),
    ],
    async run(fields) {
      const { topic, key } = fields;
      const stored = await request("POST", path`/topics/${topic}/events`, {
        message_id: fields.id || newId,
        key: key || undefined,
        meta: headersOf(fields.headers),
        ...payloadOf(fields),
        ...dueTime(fields, true),
      });
      go("event", { topic, id: stored.message_id, key });
      return stored.duplicate
        ? "This event was already stored, and is unchanged."
        : `Published. It is due on ${moment(stored.schedule_ts)}.`;
    },
  });
}

/** JSON is checked and then sent as it was typed, so that its numbers keep their digits. */
function payloadOf({ payload, format }) {
  if (format === "base64") return { payload_base64: payload.replace(/\s/g, "") };
  try {
    if (format === "json") JSON.parse(payload);
  } catch (error) {
    throw new Error(`The payload is not JSON (${error.message}). Correct it, or choose Text.`);
  }
  return { payload };
}

function headersOf(text) {
  const headers = new Map();
  for (const line of text.split("\n").filter((one) => one.trim())) {
    const [, name, value] = line.trim().match(/^([^:]+?)\s*:\s*(.*)$/) ?? [];
    if (!name) throw new Error(`Write each header as “name: value”, unlike “${line}”.`);
    if (headers.has(name)) throw new Error(`The header “${name}” is given twice.`);
    headers.set(name, value);
  }
  return Object.fromEntries(headers);
}
