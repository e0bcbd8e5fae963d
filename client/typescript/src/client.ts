import { randomBytes } from "node:crypto";
import type { Api, Body, Schemas } from "./api.js";
import { decodeContent, encodeKey, type Key } from "./content.js";
import { ChronosError } from "./errors.js";
import { decodeEvent, encodeDue, withId } from "./events.js";
import type { Due, NewEvent, Published, ReplayedEvent, StoredEvent, Story } from "./events.js";
import type { GroupEvent } from "./events.js";
import { DeadLetters } from "./letters.js";
import { changeAll, PAGE_EVENTS, pages, type Affected } from "./paging.js";
import { Publisher, type PublishOptions } from "./publisher.js";
import { Schedules } from "./schedules.js";
import { checkFields, checkFilters, text, time, type Time } from "./values.js";
import { storyAtEnd, type WaitOptions } from "./waiting.js";
import { graceMs, type CloseOptions, type Handler, type WorkerOptions } from "./worker/options.js";
import { Worker } from "./worker/worker.js";

export type Topic = Schemas["TopicInfo"];
export type TopicOptions = Body<"PUT /topics/{topic}"> & {
  /** Return an existing topic as it is, even if its partitions or settings differ. */
  exist_ok?: boolean | undefined;
};
export type GroupControls = Schemas["GroupControls"];
export type GroupOptions = Body<"PUT /topics/{topic}/groups/{group}">;
export type ListedStatus = "running" | "retrying" | "failed" | "lost";
export type CancelOutcome = "cancelled" | "partly_cancelled" | "already_fired" | "not_found";
export type RescheduleOutcome = "rescheduled" | "cancelled" | "already_fired" | "not_found";

export interface Lookup {
  /** Selects among events that share an id, and saves asking every partition. */
  key?: Key;
}

export interface CancelOptions extends Lookup {
  /** Also withdraw a due event from the groups that have not started it. */
  queued?: boolean;
  /** Like `queued`, and also stop a retry that is waiting. */
  retries?: boolean;
  /** Like `retries`, and also stop the attempts that are running. */
  running?: boolean;
}

/** The pending events that are due in [start, end), optionally of one key and name. */
export interface Filter {
  start?: Time;
  end?: Time;
  key?: Key;
  /** The job's name, which is its header `task`. */
  task?: string;
}

/** The events of a bulk cancel. Without a filter, set `all`. */
export interface Selection extends Filter, CancelOptions {
  all?: boolean;
  dry_run?: boolean;
}

export interface ReplayOptions extends Filter {
  /** The time that orders the events, and that `start` and `end` limit. The default is "fired". */
  by?: "published" | "scheduled" | "fired" | "cancelled";
}

/** A connection to a cluster, which `connect` returns. Share one within a process. */
export class Client {
  readonly schedules: Schedules;
  readonly deadLetters: DeadLetters;
  readonly #api: Api;
  readonly #publisher: Publisher;
  readonly #workers = new Set<Worker>();
  readonly #publishes = new Set<Promise<unknown>>();

  constructor(api: Api) {
    this.#api = api;
    this.#publisher = new Publisher(api);
    this.schedules = new Schedules(api);
    this.deadLetters = new DeadLetters(api);
  }

  /** Create a topic, or confirm that an identical one exists. */
  async createTopic(topic: string, options: TopicOptions = {}): Promise<Topic> {
    checkFields("the options", options, ["partitions", "settings", "exist_ok"]);
    const { exist_ok, ...body } = options;
    try {
      return await this.#api.call("PUT /topics/{topic}", { path: { topic }, body });
    } catch (error) {
      if (!(exist_ok && error instanceof ChronosError && error.code === "conflict")) throw error;
      // If there is no such topic, the conflict has another cause.
      return this.topic(topic).catch((failure: unknown) => {
        throw failure instanceof ChronosError && failure.code === "not_found" ? error : failure;
      });
    }
  }

  topic(topic: string): Promise<Topic> {
    return this.#api.call("GET /topics/{topic}", { path: { topic } });
  }

  async topics(): Promise<Topic[]> {
    return (await this.#api.call("GET /topics", {})).topics;
  }

  /** Change some settings. Null restores a setting's default. */
  async updateTopic(topic: string, change: Schemas["TopicChange"]): Promise<Topic> {
    checkFields("the change", change, ["settings"]);
    return this.#api.call("PATCH /topics/{topic}", { path: { topic }, body: change });
  }

  /** Delete a topic with its events, groups and schedules. */
  async deleteTopic(topic: string): Promise<void> {
    await this.#api.call("DELETE /topics/{topic}", { path: { topic } });
  }

  /** Create a consumer group before its first worker, or confirm that it exists. */
  async createGroup(
    topic: string,
    group: string,
    options: GroupOptions = {},
  ): Promise<GroupControls> {
    checkFields("the options", options, ["mode", "start"]);
    const request = { path: { topic, group }, body: options };
    return this.#api.call("PUT /topics/{topic}/groups/{group}", request);
  }

  /** Change some of a group's limits, such as `key_rate`, or retry settings. Null removes one. */
  async updateGroup(
    topic: string,
    group: string,
    change: Schemas["GroupChange"],
  ): Promise<GroupControls> {
    checkFields("the change", change, ["settings"]);
    const request = { path: { topic, group }, body: change };
    return this.#api.call("PATCH /topics/{topic}/groups/{group}", request);
  }

  /** Publish an event, and resolve once it is durable. */
  publish(topic: string, event: NewEvent, options: PublishOptions = {}): Promise<Published> {
    return this.#tracked(this.#publisher.publish(topic, event, options));
  }

  /** Publish events, not atomically. An error's `details.stored` lists those known to be stored. */
  publishMany(
    topic: string,
    events: readonly NewEvent[],
    options: PublishOptions = {},
  ): Promise<Published[]> {
    return this.#tracked(this.#publisher.publishMany(topic, events, options));
  }

  /** Return an event, or undefined if the topic has none with this id. */
  async get<T>(
    topic: string,
    id: string,
    options: Lookup = {},
  ): Promise<StoredEvent<T> | undefined> {
    checkFields("the options", options, ["key"]);
    const request = target(topic, id, options);
    const event = await this.#api.call("GET /topics/{topic}/event", request).catch(outcomeOf);
    return typeof event === "string" ? undefined : decodeEvent(event);
  }

  /** Return an event with its outcome in each group, or in `group`; undefined if there is none. */
  async story<T>(
    topic: string,
    id: string,
    options: Lookup & { group?: string } = {},
  ): Promise<Story<T> | undefined> {
    checkFields("the options", options, ["key", "group"]);
    const { path, query } = target(topic, id, options);
    const request = { path, query: { ...query, group: options.group } };
    const story = await this.#api.call("GET /topics/{topic}/story", request).catch(outcomeOf);
    return typeof story === "string" ? undefined : decodeContent(withId(story));
  }

  /** Wait until a job has any ending, and return its story. Outages do not end the wait. */
  async wait<T>(topic: string, id: string, options: WaitOptions = {}): Promise<Story<T>> {
    return decodeContent(withId(await storyAtEnd(this.#api, topic, id, options)));
  }

  /** List a group's jobs that have some statuses, by default "running" or "retrying". */
  async *groupEvents<T>(
    topic: string,
    group: string,
    options: { status?: ListedStatus | readonly ListedStatus[] } = {},
  ): AsyncGenerator<GroupEvent<T>, void> {
    checkFields("the options", options, ["status"]);
    const status = [options.status ?? ["running", "retrying"]].flat().join();
    const read = (cursor: string) =>
      this.#api.call("GET /topics/{topic}/groups/{group}/events", {
        path: { topic, group },
        query: { status, limit: PAGE_EVENTS, cursor },
      });
    for await (const page of pages(read)) {
      for (const event of page.events) yield decodeContent(withId(event));
    }
  }

  /** Cancel a pending event. */
  async cancel(topic: string, id: string, options: CancelOptions = {}): Promise<CancelOutcome> {
    checkFields("the options", options, ["key", "queued", "retries", "running"]);
    const { path, query } = target(topic, id, options);
    const { queued, retries, running } = options;
    const request = { path, query: { ...query, queued, retries, running } };
    const change = this.#api.call("DELETE /topics/{topic}/event", request);
    this.#publisher.follow(topic, id, change);
    return (await change.then(({ outcome }) => outcome, outcomeOf)) as CancelOutcome;
  }

  /** Change a pending event's due time. */
  async reschedule(topic: string, id: string, to: Due & Lookup): Promise<RescheduleOutcome> {
    checkFields("the new time", to, ["at", "after", "key"]);
    const request = { ...target(topic, id, to), body: encodeDue(to) };
    const change = this.#api.call("PATCH /topics/{topic}/event", request);
    this.#publisher.follow(topic, id, change);
    return (await change.then(({ outcome }) => outcome, outcomeOf)) as RescheduleOutcome;
  }

  /** List pending events in order of due time. */
  async *pending<T>(topic: string, filter: Filter = {}): AsyncGenerator<StoredEvent<T>, void> {
    const query = { ...encodeFilter(filter), limit: PAGE_EVENTS };
    const read = (cursor: string) =>
      this.#api.call("GET /topics/{topic}/events", {
        path: { topic },
        query: { ...query, cursor },
      });
    for await (const page of pages(read)) {
      for (const event of page.events) yield decodeEvent(event);
    }
  }

  /** Read stored events, whatever their state. No group is affected. */
  async *replay<T>(
    topic: string,
    options: ReplayOptions = {},
  ): AsyncGenerator<ReplayedEvent<T>, void> {
    checkFields("the options", options, ["by", "start", "end", "key", "task"]);
    const { by = "fired", ...filter } = options;
    const query = { ...encodeFilter(filter), by, limit: PAGE_EVENTS };
    const read = (cursor: string) =>
      this.#api.call("GET /topics/{topic}/replay", {
        path: { topic },
        query: { ...query, cursor },
      });
    for await (const page of pages(read)) {
      for (const event of page.events) yield decodeContent(withId(event));
    }
  }

  /** Cancel many pending events. A restore can undo that, given the `cancel_id`. */
  async cancelWhere(
    topic: string,
    selection: Selection,
  ): Promise<Affected & { cancel_id?: string }> {
    checkFields("the selection", selection, [
      "start",
      "end",
      "key",
      "task",
      "all",
      "dry_run",
      "queued",
      "retries",
      "running",
    ]);
    checkFilters(selection, ["start", "end", "key", "task"]);
    const { start, end, key, task, ...flags } = selection;
    const where = { ...encodeFilter({ start, end, key, task }), ...flags };
    // Choose the id here, so that it also covers the events of a request whose response is lost.
    const ownId = randomBytes(16).toString("hex");
    let cancel_id: string | undefined;
    const total = await changeAll(async (cursor) => {
      const request = { path: { topic }, body: { ...where, cursor, cancel_id: ownId } };
      const page = await this.#api.call("POST /topics/{topic}/cancel", request);
      cancel_id = page.cancel_id ?? cancel_id;
      return page;
    });
    return { ...total, cancel_id };
  }

  async countPending(topic: string, filter: Filter = {}): Promise<number> {
    const request = { path: { topic }, query: encodeFilter(filter) };
    return (await this.#api.call("GET /topics/{topic}/count", request)).count;
  }

  /** Start calling `handler` for a group's due events. Returning acks one; throwing retries it. */
  worker<T>(
    topic: string,
    group: string,
    handler: Handler<T>,
    options: WorkerOptions = {},
  ): Worker {
    this.#api.checkOpen();
    const onStop = () => this.#workers.delete(worker);
    const worker = new Worker(this.#api, { topic, group }, handler as Handler, options, onStop);
    this.#workers.add(worker);
    return worker;
  }

  /** Close the workers, wait for unfinished publishes, and close the connections. */
  async close(options: CloseOptions = {}): Promise<void> {
    graceMs(options);
    const closing = [...this.#workers].map((worker) => worker.close(options));
    await Promise.allSettled(closing);
    await Promise.allSettled(this.#publishes);
    this.#api.close();
    await Promise.all(closing);
  }

  /** Await a publish, and let `close` wait for it too. */
  async #tracked<T>(publish: Promise<T>): Promise<T> {
    this.#publishes.add(publish);
    try {
      return await publish;
    } finally {
      this.#publishes.delete(publish);
    }
  }
}

function target(topic: string, id: string, { key }: Lookup) {
  return { path: { topic }, query: { message_id: text("id", id), ...encodeKey(key) } };
}

function encodeFilter(filter: Filter) {
  checkFields("the filter", filter, ["start", "end", "key", "task"]);
  const { start, end, key, task } = filter;
  return { start: time("start", start), end: time("end", end), ...encodeKey(key), task };
}

/**
 * Return the outcome that an error reports for one event. Rethrow any other error, such as a
 * missing topic.
 */
function outcomeOf(error: unknown): string {
  const outcome = error instanceof ChronosError ? error.details.outcome : undefined;
  if (typeof outcome !== "string") throw error;
  return outcome;
}
