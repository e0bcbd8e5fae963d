// Recurring schedules.
import type { Api, Body, Schemas } from "./api.js";
import {
  CONTENT_FIELDS,
  decodeContent,
  encodeContent,
  type Decoded,
  type NewContent,
} from "./content.js";
import { checkFields, duration, time, type Duration, type Time } from "./values.js";

type Unconverted = "topic" | "cron" | "tz" | "gap" | "fold" | "paused" | "overlap";

/** A schedule, with either `cron` or `every`. */
export interface NewSchedule extends NewContent, Pick<Body<"PUT /schedules/{name}">, Unconverted> {
  every?: Duration;
  /** The missed occurrences to publish: "all" (default), "latest", "none" or a maximum age. */
  catch_up?: Duration;
  /** The most by which an occurrence is delayed, to spread load. */
  jitter?: Duration;
  start?: Time;
  end?: Time;
  /** How long after its due time each event expires. */
  expires_after?: Duration;
}

export type Schedule<T = unknown> = Decoded<Schemas["Schedule"], T>;

const FIELDS = [
  ...(["topic", ...CONTENT_FIELDS, "cron", "every", "tz", "gap", "fold", "catch_up"] as const),
  ...(["jitter", "start", "end", "paused", "expires_after", "overlap"] as const),
];
const CATCH_UP: unknown[] = ["all", "latest", "none"];

export class Schedules {
  readonly #api: Api;

  constructor(api: Api) {
    this.#api = api;
  }

  /** Create a schedule, or replace one that differs. */
  async put(name: string, schedule: NewSchedule): Promise<Schedule> {
    checkFields("the schedule", schedule, FIELDS);
    const { json, payload, key, meta, catch_up, ...others } = schedule;
    const body = {
      ...others,
      ...encodeContent(schedule),
      every: duration("every", schedule.every),
      catch_up: CATCH_UP.includes(catch_up) ? catch_up : duration("catch_up", catch_up),
      jitter: duration("jitter", schedule.jitter),
      start: time("start", schedule.start),
      end: time("end", schedule.end),
      expires_after: duration("expires_after", schedule.expires_after),
    };
    return decodeContent(await this.#api.call("PUT /schedules/{name}", { path: { name }, body }));
  }

  async get(name: string): Promise<Schedule> {
    return decodeContent(await this.#api.call("GET /schedules/{name}", { path: { name } }));
  }

  /** List the schedules by name. */
  async *list(): AsyncGenerator<Schedule, void> {
    for (let cursor: string | null = ""; cursor !== null;) {
      const query = { cursor };
      const page: Schemas["SchedulePage"] = await this.#api.call("GET /schedules", { query });
      for (const schedule of page.schedules) yield decodeContent(schedule);
      cursor = page.next;
    }
  }

  async pause(name: string): Promise<Schedule> {
    return decodeContent(await this.#api.call("POST /schedules/{name}/pause", { path: { name } }));
  }

  /** Resume a schedule. Occurrences that were missed while it was paused are skipped. */
  async resume(name: string): Promise<Schedule> {
    return decodeContent(await this.#api.call("POST /schedules/{name}/resume", { path: { name } }));
  }

  /** Publish one event now, and return its id. A request that may have arrived is not repeated. */
  async trigger(name: string): Promise<string> {
    const triggered = await this.#api.retry(
      (attemptMs) =>
        this.#api.once("POST /schedules/{name}/trigger", { path: { name } }, attemptMs),
      { allow: (error) => error.details.sent === false },
    );
    return triggered.message_id;
  }

  /** Delete a schedule and cancel its pending events. */
  async delete(name: string): Promise<void> {
    await this.#api.call("DELETE /schedules/{name}", { path: { name } });
  }
}
