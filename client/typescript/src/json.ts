// JSON without silent loss: large integers are bigints, and what JSON cannot hold is refused.
import { types } from "node:util";
import { invalid } from "./errors.js";
import { isRecord, shown, text } from "./values.js";

/** The JSON functions with access to a number's digits, which TypeScript 5 does not declare. */
const EXACT = JSON as unknown as {
  rawJSON(digits: string): unknown;
  parse(
    json: string,
    revive: (key: string, item: unknown, of: { source?: string }) => unknown,
  ): unknown;
};
const LONG_NUMBER = /(?:^|[\s:,[])-?\d{16}/;
const INTEGER = /^-?\d+$/;
/** From here on, JavaScript writes a number with an exponent, and readers take it for a float. */
const EXPONENT_FROM = 1e21;

/** Encode a value. Properties that are `undefined` are left out. */
export function stringify(name: string, value: unknown): string {
  function replace(this: Record<string, unknown>, key: string, item: unknown): unknown {
    if (typeof item === "bigint") return EXACT.rawJSON(item.toString());
    const problem = whyNot(this[key], item, Array.isArray(this));
    if (problem) {
      throw invalid(`${name} cannot hold ${shown(this[key])}${key && ` at "${key}"`}: ${problem}`);
    }
    text(name, key);
    return typeof item === "string" ? text(name, item) : item;
  }
  try {
    return JSON.stringify(value, replace);
  } catch (error) {
    if (!(error instanceof TypeError || error instanceof RangeError)) throw error;
    throw invalid(`${name} cannot be written as JSON: ${error.message}`);
  }
}

/**
 * Return why a value would not survive a round trip through JSON, or undefined if it would. `item`
 * is the result of its `toJSON`.
 */
function whyNot(original: unknown, item: unknown, inArray: boolean): string | undefined {
  if (ArrayBuffer.isView(original) || types.isAnyArrayBuffer(original)) {
    return "give bytes as the payload, or encode them as text";
  }
  if (types.isDate(original) && Number.isNaN(original.getTime())) return "it would become null";
  if (typeof item === "number") {
    if (!Number.isFinite(item)) return "it would become null";
    const isExact = Math.abs(item) <= Number.MAX_SAFE_INTEGER || Math.abs(item) >= EXPONENT_FROM;
    return isExact ? undefined : "it may have lost digits; use a bigint or a string";
  }
  if (item === undefined) return inArray ? "it would become null" : undefined;
  const isPlain = typeof item === "string" || typeof item === "boolean" || item === null;
  if (isPlain || Array.isArray(item) || (isRecord(item) && !Error.isError(item))) {
    return undefined;
  }
  return "convert it to an array or a plain object";
}

/** Decode JSON. Integers that a number cannot hold exactly become bigints. */
export function parse(json: string): unknown {
  return LONG_NUMBER.test(json) ? parseExactly(json) : JSON.parse(json);
}

/** Decode a response. Only users' values may hold bigints: a time such as 2^62 stays a number. */
export function parseResponse(json: string): unknown {
  const value: unknown = JSON.parse(json);
  if (LONG_NUMBER.test(json)) copyValues(parseExactly(json), value);
  return value;
}

/** Replace the headers, results and progress in `to` with those at the same place in `from`. */
function copyValues(from: unknown, to: unknown): void {
  if (typeof from !== "object" || from === null) return;
  const target = to as Record<string, unknown>;
  for (const [key, item] of Object.entries(from)) {
    if (["meta", "result", "progress"].includes(key)) target[key] = item;
    else copyValues(item, target[key]);
  }
}

/** Decode JSON with its large integers as bigints. This is far slower than a plain parse. */
function parseExactly(json: string): unknown {
  return EXACT.parse(json, (_key, item, { source = "" }) =>
    INTEGER.test(source) && !Number.isSafeInteger(item) ? BigInt(source) : item,
  );
}
