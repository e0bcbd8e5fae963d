// A topic's dead letters.
import type { Api, Schemas } from "./api.js";
import { decodeContent, type Decoded } from "./content.js";
import { withId, type WithId } from "./events.js";
import { changeAll, PAGE_EVENTS, pages, type Affected } from "./paging.js";
import { checkFields, checkFilters, time, type Time } from "./values.js";

export type DeadLetter<T = unknown> = Decoded<WithId<Schemas["DeadLetter"]>, T>;

/** The group that failed, the exact reason or cause, the job's name, and when it failed. */
export interface LetterFilter {
  group?: string;
  reason?: string;
  cause?: string;
  task?: string;
  since?: Time;
  before?: Time;
}

/** Letters by a filter and by id. Without either, set `all`. */
export interface LetterSelection extends LetterFilter {
  ids?: string[];
  all?: boolean;
  dry_run?: boolean;
}

const FILTER = ["group", "reason", "cause", "task", "since", "before"] as const;

function period({ since, before }: LetterFilter) {
  return { since: time("since", since), before: time("before", before) };
}

export class DeadLetters {
  readonly #api: Api;

  constructor(api: Api) {
    this.#api = api;
  }

  /** List the letters that were neither retried nor purged, oldest first. */
  async *list<T>(topic: string, filter: LetterFilter = {}): AsyncGenerator<DeadLetter<T>, void> {
    checkFields("the filter", filter, FILTER);
    const query = { ...filter, ...period(filter), limit: PAGE_EVENTS };
    const read = (cursor: string) =>
      this.#api.call("GET /topics/{topic}/dead-letters", {
        path: { topic },
        query: { ...query, cursor },
      });
    for await (const page of pages(read)) {
      for (const letter of page.dead_letters) yield decodeContent(withId(letter));
    }
  }

  /** Deliver letters again, each to the group that failed. */
  retry(topic: string, selection: LetterSelection): Promise<Affected> {
    return this.#settle("retry", topic, selection);
  }

  purge(topic: string, selection: LetterSelection): Promise<Affected> {
    return this.#settle("purge", topic, selection);
  }

  async #settle(verb: "retry" | "purge", topic: string, selection: LetterSelection) {
    checkFields("the selection", selection, [...FILTER, "ids", "all", "dry_run"]);
    checkFilters(selection, [...FILTER, "ids"]);
    const body = { ...selection, ...period(selection) };
    const route = `POST /topics/{topic}/dead-letters/${verb}` as const;
    return changeAll((cursor) =>
      this.#api.call(route, { path: { topic }, body: { ...body, cursor } }),
    );
  }
}
