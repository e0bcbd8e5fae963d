// Formats numbers, times and payloads.

import { now } from "./api.js";

export const DAY_MS = 86_400_000;
const UNITS = [
  ["d", DAY_MS],
  ["h", 3_600_000],
  ["m", 60_000],
  ["s", 1000],
];
const INDENT_MAX = 16;
const CLOCK = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
const DATE = { month: "short", day: "numeric" };

const dateFormat = (options) => new Intl.DateTimeFormat("en", options).format;

export const number = new Intl.NumberFormat("en").format;
export const compact = new Intl.NumberFormat("en", {
  notation: "compact",
  maximumFractionDigits: 1,
}).format;
export const percent = new Intl.NumberFormat("en", {
  style: "percent",
  maximumSignificantDigits: 3,
}).format;
export const clock = dateFormat(CLOCK);
export const date = dateFormat(DATE);
export const minute = dateFormat({ ...DATE, ...CLOCK });
export const second = dateFormat({ ...CLOCK, second: "2-digit" });
export const moment = dateFormat({ ...DATE, ...CLOCK, year: "numeric", second: "2-digit" });

export const sum = (values) => values.reduce((total, value) => total + value, 0);
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

/** Format a duration with its largest units, such as "2h 5m". */
export function duration(ms, units = 2) {
  if (ms < 1000) return `${ms} ms`;
  return UNITS.filter(([, size]) => size <= ms)
    .slice(0, units)
    .map(([name, size], i, used) => Math.floor((i ? ms % used[i - 1][1] : ms) / size) + name)
    .filter((part) => !part.startsWith("0"))
    .join(" ");
}

/** Format how long a job took, with tenths of a second below a minute. */
export const elapsed = (ms) =>
  ms < 1000 || ms >= 60_000 ? duration(ms) : `${(ms / 1000).toFixed(1)} s`;

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  const unit = ["B", "KiB", "MiB", "GiB", "TiB"][power];
  return `${number(Math.round((10 * bytes) / 1024 ** power) / 10)} ${unit}`;
}

export function relative(ms) {
  const ahead = ms - now();
  if (Math.abs(ahead) < 1000) return "now";
  return ahead > 0 ? `in ${duration(ahead)}` : `${duration(-ahead)} ago`;
}

/** Format a time as the value of a datetime-local input, which is empty for an invalid time. */
export function inputTime(ms) {
  const local = new Date(ms - new Date(+ms).getTimezoneOffset() * 60_000);
  return local.toJSON()?.slice(0, 19) ?? "";
}

/** Indent JSON, or the start of it. Only whitespace changes, so large numbers keep their digits. */
export function indented(text, isCut = false) {
  try {
    if (!(isCut && /^\s*(\{\s*"|\[\s*[{["\d])/.test(text))) JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const line = (change) => `\n${"  ".repeat(Math.min((depth += change), INDENT_MAX))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"?|[{[]\s*[}\]]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + line(1);
    if (token === "}" || token === "]") return line(-1) + token;
    if (token === ",") return token + line(0);
    return token === ":" ? ": " : token.trim();
  });
}

/** Return an event's "payload" or "key" as text, or in hexadecimal if it is not UTF-8. */
export function content(event, field) {
  const bytes = [...atob(event[`${field}_base64`] ?? "")];
  return event[field] ?? bytes.map((c) => c.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
}

/** Format a setting as text that a node accepts, without rounding. It is "" for no value. */
export function settingText(name, value) {
  if (value === null || value === undefined) return "";
  if (!name.endsWith("_ms")) return String(value);
  const rest = value % 1000;
  return (
    (value > rest ? duration(value - rest, 4).replaceAll(" ", "") : "") +
    (rest || !value ? `${rest}ms` : "")
  );
}

/** Convert a setting that was typed for a request. It is null if the text is empty. */
export function settingValue(name, text) {
  if (!text.trim()) return null;
  if (!/^\s*[\d.]+\s*$/.test(text) || Number.isNaN(Number(text))) return text.trim();
  if (name.endsWith("_ms") && Number(text))
    throw new Error(`Add a unit to ${text}, as in 30s or 5m.`);
  return Number(text);
}
