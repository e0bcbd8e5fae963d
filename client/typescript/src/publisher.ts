// Publishing. Calls share requests: the events that queue during one request go into the next.
import { randomUUID } from "node:crypto";
import { Admission } from "./admission.js";
import { ATTEMPT_MS, type Api, type Schemas } from "./api.js";
import { ChronosError, invalid, isRetryable, type ErrorCode } from "./errors.js";
import { encodeEvent, withId, type NewEvent, type Published } from "./events.js";
import { partitionOf } from "./partitioning.js";
import { nextTurn, performance } from "./timers.js";
import { ExtraTries } from "./tries.js";
import { checkFields, duration, objectName, shown, type Duration } from "./values.js";

export interface PublishOptions {
  /** The replicas to wait for. The default is the topic's setting. */
  acks?: "leader" | "quorum" | "all";
  /** Whether to replace a pending event that has the same id. */
  replace?: boolean;
  /** With `replace`, the time within which the event or a replacement of it is due. */
  max_wait?: Duration;
  /** Store nothing while the id is pending, and otherwise a new event. */
  if_pending?: "keep";
  /** Whether `replace` or `if_pending` applies to an earlier event until it is due, or started. */
  until?: "due" | "started";
}

interface Entry {
  json: string;
  options: Omit<PublishOptions, "max_wait"> & {
    max_wait?: string;
    idempotency_key?: string;
    independent?: true;
  };
  queuedAt: number;
  /** Resolves when the earlier cancels and reschedules of its id have ended. */
  follows: Promise<unknown> | undefined;
  /** Whether the client has made up its id, so that only this call can have stored it. */
  hasNewId: boolean;
  /** Whether a try has called it a duplicate in spite of that. */
  hasMetItself?: boolean;
  /** The answer of the try that has stored it. Any other try calls it a duplicate. */
  stored?: Schemas["Published"];
  resolve(result: Published): void;
  reject(error: unknown): void;
}

/**
 * A queue of events for one topic. It sends one request at a time, which keeps them in order. A
 * partition that is full or has no leader gets a lane of its own until that lane is empty, so that
 * it delays no other partition.
 */
interface Lane {
  topic: string;
  partition?: number;
  /** The unsent parts of a refused request. They go before the entries that are `waiting`. */
  parts: Entry[][];
  waiting: Entry[];
}

/** A topic's number of partitions, and the lanes of those that have their own. */
interface Detours {
  partitions: number;
  lanes: Map<number, Lane>;
}

/** The results in a response, or in an error's details. Those also have the events' indices. */
interface Results {
  results?: Schemas["Published"][];
  stored?: number[];
}

/** The most open requests, over all topics. */
const REQUESTS_MAX = 32;
const REQUEST_EVENTS = 1000;
/** With the events' options, this stays below nginx's default limit of 1 MiB. */
const REQUEST_BYTES = 900_000;
/** A request is not repeated while it could still be under way at this speed. */
const SLOW_LINK_CHARS_PER_MS = 100;
const DEDUPING_TOPICS_MAX = 1000;
const UNFINISHED_EVENTS_MAX = 100_000;
const UNFINISHED_CHARS_MAX = 128 * 1024 * 1024;
/** The errors that one event can cause for its whole request. */
const EVENT_FAULTS = ["conflict", "invalid_argument", "too_large"];

export class Publisher {
  readonly #api: Api;
  readonly #admission = new Admission(REQUESTS_MAX);
  readonly #tries = new ExtraTries();
  /** The topics that are known to remember an id for as long as an attempt can take. */
  readonly #deduping = new Set<string>();
  readonly #lanes = new Map<string, Lane>();
  readonly #detours = new Map<string, Detours>();
  /** The end of the unfinished changes to each event, by its topic and id. */
  readonly #changes = new Map<string, Promise<unknown>>();
  #events = 0;
  #chars = 0;

  constructor(api: Api) {
    this.#api = api;
  }

  /** Let later publishes of an id wait for a change, which would otherwise hit their events. */
  follow(topic: string, id: string, change: Promise<unknown>): void {
    const name = `${topic}/${id}`;
    const ended = Promise.allSettled([this.#changes.get(name), change]).then(() => {
      if (this.#changes.get(name) === ended) this.#changes.delete(name);
    });
    this.#changes.set(name, ended);
  }

  async publish(topic: string, event: NewEvent, options: PublishOptions): Promise<Published> {
    checkOptions(topic, options);
    const json = encode(event, options);
    this.#checkRoom();
    return this.#queue(topic, options, json, event.id);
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
      const outcomes = await Promise.allSettled(
        part.map((json, n) =>
          this.#queue(topic, options, json, (events[first + n] as NewEvent | undefined)?.id),
        ),
      );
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

  #queue(topic: string, given: PublishOptions, json: string, id?: string): Promise<Published> {
    const follows = id === undefined ? undefined : this.#changes.get(`${topic}/${id}`);
    const { acks, replace, if_pending, until } = given;
    const max_wait = duration("max_wait", given.max_wait);
    const idempotency_key = replace || if_pending ? randomUUID() : undefined;
    const options = { acks, replace, max_wait, if_pending, until, idempotency_key };
    const lane = this.#lanes.get(topic) ?? { topic, parts: [], waiting: [] };
    if (!this.#lanes.has(topic)) {
      this.#lanes.set(topic, lane);
      void this.#drain(lane, () => this.#lanes.delete(topic));
    }
    this.#events += 1;
    this.#chars += json.length;
    return new Promise<Published>((resolve, reject) => {
      const queuedAt = performance.now();
      const hasNewId = id === undefined;
      lane.waiting.push({ json, options, queuedAt, follows, hasNewId, resolve, reject });
    }).finally(() => {
      this.#events -= 1;
      this.#chars -= json.length;
    });
  }

  /** Send a lane's events in batches until none is left, and then call `onEmpty`. */
  async #drain(lane: Lane, onEmpty: () => void): Promise<void> {
    for (;;) {
      await nextTurn(); // Let the callers that were just answered queue their next events.
      if (lane.waiting.length === 0) break;
      let bytes = 0;
      const end = lane.waiting.findIndex(({ json }, n) => {
        bytes += Buffer.byteLength(json);
        return n > 0 && (bytes > REQUEST_BYTES || n === REQUEST_EVENTS);
      });
      const entries = lane.waiting.splice(0, end < 0 ? Infinity : end);
      for (const { follows } of entries) if (follows) await follows;
      await this.#send(lane, entries);
    }
    onEmpty();
  }

  /**
   * Give a lane of its own to each partition of `entries`, which a node could not store for now.
   */
  #detour(topic: string, partitions: number, entries: Entry[]): void {
    const detours = this.#detours.get(topic) ?? { partitions, lanes: new Map<number, Lane>() };
    this.#detours.set(topic, detours);
    const added: Lane[] = [];
    for (const partition of new Set(
      entries.map(({ json }) => partitionOf(json, detours.partitions)),
    )) {
      const lane = { topic, partition, parts: [], waiting: [] };
      detours.lanes.set(partition, lane);
      added.push(lane);
    }
    this.#divert(topic, entries);
    for (const lane of added) {
      const onEmpty = () => {
        detours.lanes.delete(lane.partition as number);
        if (detours.lanes.size === 0) this.#detours.delete(topic);
      };
      // Send these entries as they are, because a node recognizes a repeated `replace` only in a
      // request with the same events.
      void this.#send(lane, lane.waiting.splice(0)).then(() => this.#drain(lane, onEmpty));
    }
  }

  /** Move entries to their partitions' own lanes, and return those whose partition has none. */
  #divert(topic: string, entries: Entry[]): Entry[] {
    const detours = this.#detours.get(topic);
    if (!detours) return entries;
    return entries.filter((entry) => {
      const lane = detours.lanes.get(partitionOf(entry.json, detours.partitions));
      lane?.waiting.push(entry);
      return !lane;
    });
  }

  /** Send entries until each is resolved, rejected or in another lane. */
  async #send(lane: Lane, entries: Entry[]): Promise<void> {
    for (let part: Entry[] | undefined = entries; part; part = lane.parts.shift()) {
      await this.#sendPart(lane, part);
    }
  }

  async #sendPart(lane: Lane, entries: Entry[]): Promise<void> {
    if (lane.partition === undefined) entries = this.#divert(lane.topic, entries);
    const attempt = (attemptMs: number) => this.#attempt(lane, entries, attemptMs);
    try {
      while (entries.length > 0) await this.#api.retry(attempt, { admission: this.#admission });
    } catch (error) {
      if (!(error instanceof ChronosError)) entries.forEach((entry) => entry.reject(error));
      else if (entries.length > 1 && EVENT_FAULTS.includes(error.code)) {
        lane.parts.unshift(...this.#isolate(entries, error));
      } else this.#fail(lane, entries, error);
    }
  }

  /** Make one request, and leave in `entries` only those that are to be sent again. */
  async #attempt(lane: Lane, entries: Entry[], attemptMs: number): Promise<void> {
    const sent = entries.length;
    try {
      const { results } = await this.#post(lane, entries, attemptMs);
      results.forEach((result, n) => resolveWith(entries[n], result));
      entries.length = 0;
    } catch (error) {
      if (!(error instanceof ChronosError)) throw error;
      entries.splice(0, sent, ...settleKnown(entries, error));
      const { partitions, refused } = error.details;
      // The error may not concern the rest: a node also breaks off many independent events.
      if (entries.length < sent && (refused || entries.every(isIndependent))) return;
      const isPartial = error.retryable && typeof partitions === "number";
      if (lane.partition !== undefined && isPartial && error.message.includes("max_pending")) {
        // The partition is nearly full, so try again with half of the events.
        const half = entries.splice(Math.ceil(entries.length / 2));
        lane.waiting.unshift(...half, ...lane.parts.splice(0).flat());
      }
      if (!isPartial || lane.partition !== undefined) throw error;
      this.#detour(lane.topic, partitions, entries.splice(0));
    }
  }

  /**
   * Send a request. A balancer may give it to a silent node, so repeat it early, unless a late copy
   * could act on later events of its ids.
   */
  #post(lane: Lane, entries: Entry[], attemptMs: number) {
    const request = this.#request(lane, entries);
    const sentAt = performance.now();
    const leftMs = () => Math.max(1, Math.ceil(sentAt + attemptMs - performance.now()));
    const post = (signal?: AbortSignal, isExtra = false) => {
      const own = { ...request, signal, avoid: isExtra ? 0 : undefined };
      return this.#api.once("POST /topics/{topic}/batch", own, isExtra ? leftMs() : attemptMs);
    };
    const isPlain = entries.every(({ options }) => !options.replace && !options.if_pending);
    if (this.#api.nodes > 1 || !isPlain) return post();
    const postAndNote = async (signal: AbortSignal, isExtra: boolean) => {
      if (isExtra) await this.#checkDedup(lane.topic, signal, leftMs());
      try {
        const answer = await post(signal, isExtra);
        noteStored(entries, answer);
        return answer;
      } catch (error) {
        if (error instanceof ChronosError) noteStored(entries, error.details);
        throw error;
      }
    };
    return this.#tries.race(postAndNote, {
      transitMs: request.body.length / SLOW_LINK_CHARS_PER_MS,
      doubts: (answer) => mayBeOwnDuplicate(entries, answer, sentAt),
      // The next attempt would find what an open try has stored.
      doubtsError: (error) =>
        isRetryable(error) ||
        (error instanceof ChronosError && mayBeOwnDuplicate(entries, error.details, sentAt)),
      onOvertaken: () => this.#api.redial(sentAt, "shared"),
    });
  }

  /** Fail an extra try whose topic could store its events twice. The first try then goes on. */
  async #checkDedup(topic: string, signal: AbortSignal, attemptMs: number): Promise<void> {
    if (this.#deduping.has(topic)) return;
    const request = { path: { topic }, signal, avoid: 0 };
    const windowMs = await this.#api.once("GET /topics/{topic}", request, attemptMs).then(
      ({ settings }) => settings.dedup_window_ms ?? Infinity, // The default is days.
      () => 0,
    );
    if (windowMs < ATTEMPT_MS) {
      throw new ChronosError("timeout", "the publish got no response", { retryable: true });
    }
    if (this.#deduping.size >= DEDUPING_TOPICS_MAX) this.#deduping.clear();
    this.#deduping.add(topic);
  }

  /**
   * Return the requests that replace a refused one, so that a bad event fails no other. The node
   * finds the bad ones, unless the request is too large.
   */
  #isolate(entries: Entry[], error: ChronosError): Entry[][] {
    if (error.code !== "too_large" && !entries.every(isIndependent)) {
      for (const { options } of entries) options.independent = true;
      return [entries];
    }
    const half = Math.ceil(entries.length / 2);
    return [entries.slice(0, half), entries.slice(half)];
  }

  #request({ topic }: Lane, entries: Entry[]) {
    const events = entries.map(withOptions);
    const query = { retry: false };
    return { path: { topic }, query, body: `{"events":[${events.join(",")}]}` };
  }

  /**
   * Reject `entries`. In an outage, also reject the waiting ones that have queued for half the
   * timeout.
   */
  #fail(lane: Lane, entries: Entry[], error: ChronosError): void {
    const since = error.retryable ? performance.now() - this.#api.timeoutMs / 2 : -Infinity;
    const end = lane.waiting.findIndex(({ queuedAt }) => queuedAt > since);
    // Leave out the details that describe the shared request, and not the caller's event.
    const { stored, results, partitions, ...details } = error.details;
    const message = error.message.replace(/^events\[0\]: /, "");
    for (const entry of [...entries, ...lane.waiting.splice(0, end < 0 ? Infinity : end)]) {
      entry.reject(error.with({ message, details }));
    }
  }
}

/** Return an entry's JSON with its publish options added as fields. */
function withOptions({ json, options }: Entry): string {
  const fields = JSON.stringify(options).slice(1);
  return fields === "}" ? json : `${json.slice(0, -1)},${fields}`;
}

function isIndependent({ options }: Entry): boolean {
  return options.independent === true;
}

function noteStored(entries: Entry[], { results = [], stored }: Results): void {
  for (const [n, result] of results.entries()) {
    const entry = entries[stored?.[n] ?? n];
    if (entry && !result.duplicate) entry.stored = result;
    else if (entry?.hasNewId) entry.hasMetItself = true;
  }
}

/**
 * Tell whether only another try can say who has stored an event that these results call a duplicate.
 * No try has if the event is older than the first, or if its partition has taken a new one in the
 * same write.
 */
function mayBeOwnDuplicate(
  entries: Entry[],
  { results = [], stored }: Results,
  sentAt: number,
): boolean {
  const acks = entries[0]?.options.acks;
  const isOneWrite = entries.every((entry) => entry.options.acks === acks && !isIndependent(entry));
  const written = new Set(entries.map((entry) => isOneWrite && entry.stored?.partition));
  const elapsedMs = Math.ceil(performance.now() - sentAt);
  return results.some(({ partition, age_ms = 0 }, n) => {
    const entry = entries[stored?.[n] ?? n];
    return !entry?.stored && !entry?.hasNewId && age_ms <= elapsedMs && !written.has(partition);
  });
}

function resolveWith(entry: Entry | undefined, { age_ms, ...result }: Schemas["Published"]): void {
  const found = entry?.hasMetItself ? { ...result, duplicate: false, state: null } : result;
  entry?.resolve(withId(entry.stored ?? found));
}

/** Settle the entries that a failed request lists as stored or refused, and return the others. */
function settleKnown(entries: Entry[], error: ChronosError): Entry[] {
  const {
    stored = [],
    results = [],
    refused = [],
  } = error.details as Results & {
    refused?: {
      index: number;
      code: ErrorCode;
      detail: string;
      details: Record<string, unknown>;
    }[];
  };
  const rest = new Map(entries.entries());
  const take = (index = -1) => (rest.delete(index) ? entries[index] : undefined);
  results.forEach((result, n) => resolveWith(take(stored[n]), result));
  for (const { index, code, detail, details } of refused) {
    const status = code === "conflict" ? 409 : 400;
    take(index)?.reject(new ChronosError(code, detail, { status, details }));
  }
  return [...rest.values()];
}

function checkOptions(topic: string, options: PublishOptions): void {
  objectName("topic", topic);
  checkFields("the options", options, ["acks", "replace", "max_wait", "if_pending", "until"]);
}

function encode(event: NewEvent, { replace, if_pending }: PublishOptions): string {
  const json = encodeEvent(event);
  if (replace && event.id === undefined) throw invalid("replace needs the id of the event");
  if (if_pending && event.id === undefined) throw invalid("if_pending needs the id of the event");
  return json;
}

function failureAt(index: number, error: unknown, stored: number[]): unknown {
  if (!(error instanceof ChronosError)) return error;
  const details = { ...error.details, stored };
  return error.with({ message: `events[${index}]: ${error.message}`, details });
}
