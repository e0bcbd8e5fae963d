// Publishing. Calls share requests: whatever queues during one request goes into the next.
import { setImmediate as nextTurn } from "node:timers/promises";
import type { Api, Schemas } from "./api.js";
import { ChronosError, invalid } from "./errors.js";
import { encodeEvent, withId, type NewEvent, type Published } from "./events.js";
import { checkFields, objectName, shown } from "./values.js";

export interface PublishOptions {
  /** The replicas to wait for. The default is the topic's setting. */
  acks?: "leader" | "quorum" | "all";
  /** Whether to replace a pending event that has the same id. */
  replace?: boolean;
}

interface Entry {
  json: string;
  queuedAt: number;
  resolve(result: Published): void;
  reject(error: unknown): void;
}

/** The events for one topic and set of options. One request at a time keeps them in order. */
interface Lane {
  topic: string;
  options: PublishOptions;
  waiting: Entry[];
}

const REQUEST_EVENTS = 1000;
const REQUEST_CHARS = 1024 * 1024;
const UNFINISHED_EVENTS_MAX = 100_000;
const UNFINISHED_CHARS_MAX = 128 * 1024 * 1024;
/** The errors that one event can cause for its whole request. */
const EVENT_FAULTS = ["conflict", "invalid_argument", "too_large"];

export class Publisher {
  readonly #api: Api;
  readonly #lanes = new Map<string, Lane>();
  #events = 0;
  #chars = 0;

  constructor(api: Api) {
    this.#api = api;
  }

  async publish(topic: string, event: NewEvent, options: PublishOptions): Promise<Published> {
    checkOptions(topic, options);
    const json = encode(event, options);
    this.#checkRoom();
    return this.#queue(topic, options, json);
  }

  async publishMany(
    topic: string,
    events: readonly NewEvent[],
    options: PublishOptions,
  ): Promise<Published[]> {
    checkOptions(topic, options);
    if (!Array.isArray(events)) throw invalid(`events must be an array, not ${shown(events)}`);
    const encoded = Array.from(events, (event: NewEvent, index) => {
      try {
        return encode(event, options);
      } catch (error) {
        throw failureAt(index, error, []);
      }
    });
    this.#checkRoom();
    const results: Published[] = [];
    const stored: number[] = [];
    for (let first = 0; first < encoded.length; first += REQUEST_EVENTS) {
      const part = encoded.slice(first, first + REQUEST_EVENTS);
      const outcomes = await Promise.allSettled(part.map((e) => this.#queue(topic, options, e)));
      let failure: [number, unknown] | undefined;
      for (const [n, outcome] of outcomes.entries()) {
        if (outcome.status === "rejected") failure ??= [first + n, outcome.reason];
        else {
          results.push(outcome.value);
          stored.push(first + n);
        }
      }
      if (failure) throw failureAt(...failure, stored);
    }
    return results;
  }

  #checkRoom(): void {
    if (this.#events >= UNFINISHED_EVENTS_MAX || this.#chars >= UNFINISHED_CHARS_MAX) {
      const message = `${this.#events} publishes are unfinished; await some, or use publishMany`;
      throw new ChronosError("overloaded", message, { retryable: true });
    }
  }

  #queue(topic: string, { acks, replace }: PublishOptions, json: string): Promise<Published> {
    const name = [topic, acks, replace].join(" ");
    const lane = this.#lanes.get(name) ?? { topic, options: { acks, replace }, waiting: [] };
    if (!this.#lanes.has(name)) {
      this.#lanes.set(name, lane);
      void this.#drain(name, lane);
    }
    this.#events += 1;
    this.#chars += json.length;
    return new Promise<Published>((resolve, reject) => {
      lane.waiting.push({ json, queuedAt: performance.now(), resolve, reject });
    }).finally(() => {
      this.#events -= 1;
      this.#chars -= json.length;
    });
  }

  async #drain(name: string, lane: Lane): Promise<void> {
    for (;;) {
      await nextTurn(); // Let the callers that were just answered queue their next events.
      if (lane.waiting.length === 0) break;
      let chars = 0;
      const end = lane.waiting.findIndex(
        ({ json }, n) => ((chars += json.length) > REQUEST_CHARS && n > 0) || n === REQUEST_EVENTS,
      );
      await this.#send(lane, lane.waiting.splice(0, end < 0 ? Infinity : end));
    }
    this.#lanes.delete(name);
  }

  /** Settle every entry. A refused request is split, so that one bad event fails no other. */
  async #send(lane: Lane, entries: Entry[]): Promise<void> {
    try {
      await this.#api.retry(async (attemptMs) => {
        const body = `{"events":[${entries.map(({ json }) => json).join(",")}]}`;
        const request = { path: { topic: lane.topic }, query: lane.options, body };
        try {
          const { results } = await this.#api.once(
            "POST /topics/{topic}/batch",
            request,
            attemptMs,
          );
          results.forEach((result, n) => entries[n]?.resolve(withId(result)));
        } catch (error) {
          if (error instanceof ChronosError) entries = resolveStored(entries, error);
          throw error;
        }
      });
    } catch (error) {
      if (!(error instanceof ChronosError)) entries.forEach((entry) => entry.reject(error));
      else if (entries.length > 1 && EVENT_FAULTS.includes(error.code)) {
        const half = Math.ceil(entries.length / 2);
        await this.#send(lane, entries.slice(0, half));
        await this.#send(lane, entries.slice(half));
      } else this.#fail(lane, entries, error);
    }
  }

  /** Reject some entries, and in an outage also those that have queued for half the timeout. */
  #fail(lane: Lane, entries: Entry[], error: ChronosError): void {
    const since = error.retryable ? performance.now() - this.#api.timeoutMs / 2 : -Infinity;
    const end = lane.waiting.findIndex(({ queuedAt }) => queuedAt > since);
    const { stored, results, ...details } = error.details; // These are about the shared request.
    const message = error.message.replace(/^events\[0\]: /, "");
    for (const entry of [...entries, ...lane.waiting.splice(0, end < 0 ? Infinity : end)]) {
      entry.reject(error.with({ message, details }));
    }
  }
}

/** Answer the entries that a failed request did store, and return the others. */
function resolveStored(entries: Entry[], error: ChronosError): Entry[] {
  const { stored = [], results = [] } = error.details as {
    stored?: number[];
    results?: Schemas["Published"][];
  };
  const known = new Map(results.map((result, n) => [stored[n], result]));
  return entries.filter((entry, index) => {
    const result = known.get(index);
    if (result) entry.resolve(withId(result));
    return !result;
  });
}

function checkOptions(topic: string, options: PublishOptions): void {
  objectName("topic", topic);
  checkFields("the options", options, ["acks", "replace"]);
}

function encode(event: NewEvent, { replace }: PublishOptions): string {
  const json = encodeEvent(event);
  if (replace && event.id === undefined) throw invalid("replace needs the id of the event");
  return json;
}

function failureAt(index: number, error: unknown, stored: number[]): unknown {
  if (!(error instanceof ChronosError)) return error;
  const details = { ...error.details, stored };
  return error.with({ message: `events[${index}]: ${error.message}`, details });
}
