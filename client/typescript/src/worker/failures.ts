// What a handler throws, and the nack that tells the node about it.
import { inspect } from "node:util";
import type { Body } from "../api.js";
import { invalid, recognizeCopies } from "../errors.js";
import { checkFields, durationMs, type Duration } from "../values.js";

export type Nack = Omit<Body<"POST /topics/{topic}/groups/{group}/nack">, "receipts" | "worker">;

const DELAY_MS_MAX = 366 * 86_400_000;
/** The limit of one error message, so that it cannot displace the frames of its stack trace. */
const MESSAGE_CHARS = 1024;
const STACK_CHARS = 8192;
const CAUSES_MAX = 5;

/** Throw this to have the event retried after `delay`, instead of the topic's backoff. */
export class RetryLater extends Error {
  override readonly name = "RetryLater";
  readonly delayMs: number;
  /** Whether the attempt counts towards the topic's `max_attempts`. */
  readonly counts: boolean;

  constructor(delay: Duration, reason = "retry later", options: { counts?: boolean } = {}) {
    super(reason);
    if (typeof reason !== "string") {
      throw invalid('the reason must be a string: new RetryLater("1m", "busy", { counts: false })');
    }
    checkFields("the options", options, ["counts"]);
    this.delayMs = durationMs("delay", delay, DELAY_MS_MAX);
    this.counts = options.counts !== false;
  }
}

/** Throw this to make the event a dead letter, without further attempts. */
export class Reject extends Error {
  override readonly name = "Reject";
}

recognizeCopies(RetryLater, "RetryLater");
recognizeCopies(Reject, "Reject");

/** Build the nack for any value that a handler has thrown, with the stack traces of its causes. */
export function nackFor(thrown: unknown): Nack {
  if (thrown instanceof RetryLater) {
    const { message, delayMs, counts } = thrown;
    return { reason: fitted(message, MESSAGE_CHARS), delay: `${delayMs}ms`, counts };
  }
  const isReject = thrown instanceof Reject;
  const reason = isReject ? fitted(thrown.message, MESSAGE_CHARS) : summary(thrown);
  if (!isError(thrown)) return { reason };
  const chain: unknown[] = [thrown];
  for (const error of chain) {
    if (!isError(error)) continue;
    const inner = error instanceof AggregateError ? (error.errors as unknown[]) : [];
    const causes = error.cause === undefined ? inner : [error.cause, ...inner];
    chain.push(...causes.slice(0, 1 + CAUSES_MAX - chain.length));
  }
  // The error's other properties are left out: those of HTTP clients hold credentials.
  const traces = chain.map((error) => [summary(error), ...frames(error)].join("\n"));
  return {
    reason,
    dead_letter: isReject,
    error_type: fitted(typeName(thrown), MESSAGE_CHARS),
    error_place: fitted(place(thrown), MESSAGE_CHARS),
    traceback: traces.map((trace) => fitted(trace, STACK_CHARS)).join("\nCaused by: "),
  };
}

function isError(value: unknown): value is Error {
  return value instanceof Error || Error.isError(value);
}

/** Return an error's name, or its class's name for a subclass that has inherited "Error". */
function typeName(error: Error): string {
  return error.name === "Error" ? error.constructor.name : error.name;
}

function summary(thrown: unknown): string {
  if (isError(thrown)) return fitted(`${typeName(thrown)}: ${thrown.message}`, MESSAGE_CHARS);
  return fitted(typeof thrown === "string" ? thrown : inspect(thrown, { depth: 0 }), MESSAGE_CHARS);
}

function frames(error: unknown): string[] {
  const stack = isError(error) && typeof error.stack === "string" ? error.stack : "";
  return stack.split("\n").filter((line) => line.startsWith("    at "));
}

/** Return the innermost frame of the application's own code, or else the innermost one. */
function place(error: Error): string {
  const all = frames(error);
  const own = all.find((frame) => /:\d+/.test(frame) && !/node_modules|[ (]node:/.test(frame));
  return (own ?? all[0] ?? "").replace(/^ +at (async )?/, "");
}

/** Shorten a text, and replace the halves of surrogate pairs, which a node would refuse. */
function fitted(text: unknown, chars: number): string {
  return Buffer.from(String(text).slice(0, chars)).toString();
}
