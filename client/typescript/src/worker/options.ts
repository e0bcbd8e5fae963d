// A worker's options, with their checks and defaults.
import { invalid } from "../errors.js";
import type { Delivery } from "../events.js";
import { checkFields, integer, shown, time, timerMs, type Duration, type Time } from "../values.js";
import type { Ending, EndingDetails } from "./reports.js";

/** What a handler gets besides its event. */
export interface JobContext {
  /**
   * Aborted at the timeout, when the job is stopped or its lease is lost, and at the end of the
   * grace period.
   */
  signal: AbortSignal;
  /** Show a JSON value of up to 4 KiB in the job's story while it runs. This returns at once. */
  progress: (value: unknown) => void;
  /** Set the status, and the result or the error, with which the job ends if the call returns. */
  report: (status: Ending, details?: EndingDetails) => void;
}

/** The return value is dropped. For a result, call `report`. */
export type Handler<T = unknown> = (event: Delivery<T>, context: JobContext) => unknown;

export interface WorkerOptions {
  /** The most simultaneous calls. The default is 1. */
  concurrency?: number;
  /** The longest that one call may take. Its lease is renewed until then. The default is "5m". */
  timeout?: Duration;
  /**
   * How long all concurrent calls may ignore their timeout before the worker counts as stuck. The
   * default is `timeout` + 30 s.
   */
  stuckAfter?: Duration;
  /** How long an idle pull waits, up to "30s". The default is "15s", or "1s" behind a proxy. */
  pullWait?: Duration;
  /** The most events to fetch ahead, if the handler is fast. The default is 256. */
  prefetch?: number;
  /** The group's mode. The default is the existing one, or else "shared". */
  mode?: "shared" | "keyed" | "fair";
  /** Where a new group starts: "earliest" (default), "latest" or a time. */
  start?: Time;
  /** Gets the errors that the worker survives. By default they go to `console.error`. */
  onError?: (error: unknown, event?: Delivery) => unknown;
}

export interface CloseOptions {
  /** How long running calls may go on. The default is "25s". */
  grace?: Duration;
}

export type Report = (error: unknown, event?: Delivery) => void;

const PULL_WAIT_MS_MAX = 30_000;
const FIELDS = [
  "concurrency",
  "timeout",
  "stuckAfter",
  "pullWait",
  "prefetch",
  "mode",
  "start",
  "onError",
] as const;

export function checkOptions(name: string, handler: Handler, options: WorkerOptions) {
  checkFields("the options", options, FIELDS);
  const { concurrency = 1, timeout = "5m", prefetch = 256, mode, start } = options;
  const log: Report = (error, event) => {
    const subject = event ? `, event ${shown(event.id)}, attempt ${event.attempt}` : "";
    console.error("%s", `chronosdb: ${name}${subject}:`, error);
  };
  const onError: NonNullable<WorkerOptions["onError"]> = options.onError ?? log;
  for (const [what, value] of Object.entries<unknown>({ handler, onError })) {
    if (typeof value !== "function")
      throw invalid(`${what} must be a function, not ${shown(value)}`);
  }
  const report: Report = (error, event) => {
    new Promise((resolve) => resolve(onError(error, event))).catch((own: unknown) => {
      log(new AggregateError([own, error], "onError failed"), event);
    });
  };
  const timeoutMs = timerMs("timeout", timeout);
  const { stuckAfter, pullWait } = options;
  const pullWaitMs = pullWait === undefined ? undefined : timerMs("pullWait", pullWait);
  if ((pullWaitMs ?? 0) > PULL_WAIT_MS_MAX) {
    throw invalid(`pullWait must be at most "30s", not ${shown(pullWait)}`);
  }
  return {
    concurrency: integer("concurrency", concurrency, 1, 10_000),
    timeoutMs,
    stuckMs: stuckAfter === undefined ? timeoutMs + 30_000 : timerMs("stuckAfter", stuckAfter),
    stopsIfStuck: stuckAfter !== undefined,
    pullWaitMs,
    prefetch: integer("prefetch", prefetch, 0, 1000),
    group: { mode, start: time("start", start) },
    report,
  };
}

export function graceMs(options: CloseOptions): number {
  checkFields("the options", options, ["grace"]);
  const { grace = "25s" } = options;
  return timerMs("grace", grace, { zero: true });
}
