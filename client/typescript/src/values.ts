// Checks of arguments, for callers without types and for mistakes that types cannot show.
import { inspect, types } from "node:util";
import { invalid } from "./errors.js";

/** A length of time with its unit, such as "250ms", "1.5h", "1h30m" or "3 days". */
export type Duration = string;
/** A `Date`, epoch milliseconds, or text such as "2030-01-31T08:00Z" or "now". */
export type Time = Date | number | string;

/** The longest delay of a Node timer. A longer one would fire at once. */
const TIMER_MS_MAX = 2 ** 31 - 1;
const UNIT_MS: [RegExp, number][] = [
  [/^(w|weeks?)$/, 604_800_000],
  [/^(d|days?)$/, 86_400_000],
  [/^(h|hours?)$/, 3_600_000],
  [/^(m|mins?|minutes?)$/, 60_000],
  [/^(s|secs?|seconds?)$/, 1000],
  [/^(ms|milliseconds?)$/, 1],
];
const QUANTITY = /(\d+(?:\.\d+)?) ?([a-z]+) ?/g;

/** Describe a value briefly, for an error message. */
export function shown(value: unknown): string {
  return inspect(value, {
    depth: 0,
    maxStringLength: 60,
    maxArrayLength: 3,
    breakLength: Infinity,
  });
}

/** Convert a duration to milliseconds, rounding up. */
export function durationMs(name: string, value: unknown, maxMs = Number.MAX_SAFE_INTEGER): number {
  if (typeof value === "number") {
    throw invalid(`${name} needs a unit: write "${value}ms" or "${value}s", not ${value}`);
  }
  const ms = typeof value === "string" && value.length <= 128 ? parseDuration(value) : NaN;
  if (Number.isNaN(ms)) {
    throw invalid(`${name} must be a duration such as "250ms" or "1h30m", not ${shown(value)}`);
  }
  if (ms > maxMs) {
    throw invalid(`${name} must be at most ${Math.floor(maxMs / 86_400_000)} days`);
  }
  return ms;
}

function parseDuration(text: string): number {
  if (text === "0") return 0;
  if (text === "" || text.replace(QUANTITY, "") !== "") return NaN;
  let total = 0;
  let previousMs = Infinity;
  for (const [, number = "", unit = ""] of text.matchAll(QUANTITY)) {
    const unitMs = UNIT_MS.find(([spelling]) => spelling.test(unit))?.[1];
    if (unitMs === undefined || unitMs >= previousMs) return NaN;
    total += Number(number) * unitMs;
    previousMs = unitMs;
  }
  return Math.ceil(Number(total.toFixed(3))); // 2.007 * 1000 is slightly above 2007.
}

/** Convert a duration that a timer of this process will measure. */
export function timerMs(name: string, value: unknown, { zero = false } = {}): number {
  const ms = durationMs(name, value, TIMER_MS_MAX);
  if (ms === 0 && !zero) throw invalid(`${name} must be longer than 0`);
  return ms;
}

/** Convert an optional duration for a request. */
export function duration(name: string, value: unknown): string | undefined {
  return value === undefined ? undefined : `${durationMs(name, value)}ms`;
}

/**
 * Convert an optional time for a request. Null is refused, because the node would read it as "now".
 */
export function time(name: string, value: unknown): number | string | undefined {
  if (value === undefined || typeof value === "string") return value;
  const ms = types.isDate(value) ? value.getTime() : value;
  if (typeof ms === "number" && Number.isSafeInteger(Math.ceil(ms))) return Math.ceil(ms);
  throw invalid(
    `${name} must be a valid Date, epoch milliseconds or text such as "2030-01-31T08:00Z",` +
      ` not ${shown(value)}`,
  );
}

/** Check that a value is a string that UTF-8 can hold. */
export function text(name: string, value: unknown): string {
  if (typeof value !== "string") throw invalid(`${name} must be a string, not ${shown(value)}`);
  if (/\p{Surrogate}/u.test(value)) {
    throw invalid(`${name} has half of a surrogate pair; was a string cut within a character?`);
  }
  return value;
}

/** Check the name of a topic, group or schedule, which becomes part of a URL. */
export function objectName(kind: string, value: unknown): string {
  if (typeof value === "string" && /^(?!\.\.?$)[\w.-]{1,249}$/.test(value)) return value;
  throw invalid(`${kind} must be 1 to 249 letters, digits, ".", "_" or "-", not ${shown(value)}`);
}

export function integer(name: string, value: unknown, min: number, max: number): number {
  if (typeof value === "number" && Number.isInteger(value) && min <= value && value <= max) {
    return value;
  }
  throw invalid(`${name} must be an integer from ${min} to ${max}, not ${shown(value)}`);
}

/** Tell whether a value keeps its contents in its own properties, unlike a Map or a Date. */
export function isRecord(value: unknown): value is Record<string, unknown> {
  return Object.prototype.toString.call(value) === "[object Object]";
}

/** Refuse unknown fields: ignoring one such as `delay` would fire an event early. */
export function checkFields<T extends object>(
  what: string,
  value: T,
  known: readonly (keyof T & string)[],
): void {
  if (!isRecord(value)) throw invalid(`${what} must be an object, not ${shown(value)}`);
  for (const name of Object.keys(value)) {
    if (!(known as readonly string[]).includes(name)) {
      throw invalid(`unknown field ${shown(name)} in ${what}; use ${known.join(", ")}`);
    }
  }
}

/** Refuse a filter that is named but has no value, which would widen a bulk change. */
export function checkFilters(selection: object, filters: readonly string[]): void {
  for (const [name, value] of Object.entries<unknown>({ ...selection })) {
    if (filters.includes(name) && (value === undefined || value === null)) {
      throw invalid(`${name} is ${String(value)}; leave it out to select events of any ${name}`);
    }
  }
}
