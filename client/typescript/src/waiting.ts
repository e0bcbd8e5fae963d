// Waits for a job's end, with one long poll after another, through any outage.
import { ATTEMPT_MS, backoffMs, type Api, type Schemas } from "./api.js";
import { encodeKey, type Key } from "./content.js";
import { ChronosError, isRetryable } from "./errors.js";
import { performance, sleep } from "./timers.js";
import { checkFields, shown, text, timerMs, type Duration } from "./values.js";

export interface WaitOptions {
  /** Selects among events that share an id, and saves asking every partition. */
  key?: Key;
  /** The result of the publish. Without it, the wait follows a job that is "retried" under its id. */
  place?: { partition: number; offset: number };
  /** The only group to wait for. */
  group?: string;
  /** By default there is no limit. */
  timeout?: Duration;
  /** Ends the wait with the signal's reason. */
  signal?: AbortSignal;
}

const POLL_MS = 30_000;
/** How long the last response may take after the timeout. */
const OVERTIME_MS = 1000;

export async function storyAtEnd(api: Api, topic: string, id: string, options: WaitOptions) {
  checkFields("the options", options, ["key", "place", "group", "timeout", "signal"]);
  const { key, group, timeout, signal } = options;
  const endAt = timeout === undefined ? Infinity : performance.now() + timerMs("timeout", timeout);
  const target = { message_id: text("id", id), ...encodeKey(key), group };
  let { place } = options;
  for (let failures = 0; ;) {
    const sentAt = performance.now();
    const leftMs = Math.max(1, Math.ceil(endAt - sentAt));
    // The first response only names the event, so that all polls are about the same one.
    const waitMs = place ? Math.min(POLL_MS, leftMs) : 0;
    const { partition, offset } = place ?? {};
    const query = { ...target, partition, offset, wait: `${waitMs}ms` };
    const request = { path: { topic }, query, purpose: "polls" as const, signal };
    let story: Schemas["Story"] | undefined;
    let cause: unknown;
    try {
      const timeoutMs = Math.min(waitMs + ATTEMPT_MS, leftMs + OVERTIME_MS);
      story = await api.once("GET /topics/{topic}/story", request, timeoutMs);
    } catch (error) {
      signal?.throwIfAborted();
      if (!isRetryable(error)) throw error;
      cause = error;
    }
    const isRetried = story?.groups.some(({ status }) => status === "retried");
    if (story?.has_ended && !(isRetried && place && !options.place)) return story;
    if (performance.now() >= endAt) {
      const message = `job ${shown(id)} is not known to have ended after ${String(timeout)}`;
      throw new ChronosError("timeout", message, { retryable: true, cause });
    }
    // A stopping node answers early.
    if (story && (story.has_ended || performance.now() >= sentAt + waitMs)) failures = 0;
    else await sleep(Math.min(backoffMs(failures++), endAt - performance.now()));
    if (story) place = story.has_ended ? undefined : story;
  }
}
