// The types of events that callers publish and receive, and their conversion.
import { randomBytes } from "node:crypto";
import type { Schemas } from "./api.js";
import {
  CONTENT_FIELDS,
  decodeContent,
  encodeContent,
  type Decoded,
  type NewContent,
} from "./content.js";
import { stringify } from "./json.js";
import { checkFields, duration, text, time, type Duration, type Time } from "./values.js";

/** A due time, as one of `at` and `after`. */
export interface Due {
  at?: Time;
  after?: Duration;
}

/** An event to publish. By default it is due now. */
export interface NewEvent extends NewContent, Due {
  /** Publishing an id again stores nothing. The default is a new, unique id. */
  id?: string;
  /** When the event expires, and is no longer delivered. */
  expires_at?: Time;
  /** How long after this due time the event expires. A reschedule does not move the expiry. */
  expires_after?: Duration;
}

export type WithId<Stored> = Omit<Stored, "message_id"> & { readonly id: string };

export type StoredEvent<T = unknown> = Decoded<WithId<Schemas["Event"]>, T>;
/** An event with its outcome and failed attempts in each group. */
export type Story<T = unknown> = Decoded<WithId<Schemas["Story"]>, T>;
/** An event in a listing of a group's jobs. Its `outcome` has only the last failure. */
export type GroupEvent<T = unknown> = Decoded<WithId<Schemas["GroupEvent"]>, T>;
export type ReplayedEvent<T = unknown> = Decoded<WithId<Schemas["ReplayedEvent"]>, T>;
/** An event in a handler. */
export type Delivery<T = unknown> = Decoded<
  Omit<WithId<Schemas["Delivery"]>, "receipt" | "suspicion" | "alone_ms" | "sent_ts">,
  T
>;
/** Where an event is stored. For a duplicate, `offset` and `state` are the original's. */
export type Published = Omit<WithId<Schemas["Published"]>, "age_ms">;

const FIELDS = ["id", ...CONTENT_FIELDS, "at", "after", "expires_at", "expires_after"] as const;

/** Check an event and return its JSON, which has an id, so that sending it again is safe. */
export function encodeEvent(event: NewEvent): string {
  checkFields("the event", event, FIELDS);
  const encoded: Schemas["NewEvent"] = {
    id: event.id === undefined ? newId() : text("id", event.id),
    ...encodeContent(event),
    ...encodeDue(event),
    expires_at: time("expires_at", event.expires_at),
    expires_after: duration("expires_after", event.expires_after),
  };
  return stringify("the event", encoded);
}

export function encodeDue({ at, after }: Due): Schemas["NewTime"] {
  return { at: time("at", at), after: duration("after", after) };
}

export function withId<S extends { message_id: string }>({ message_id, ...others }: S): WithId<S> {
  return { id: message_id, ...others };
}

export function decodeEvent<T>(stored: Schemas["Event"]): StoredEvent<T> {
  return decodeContent(withId(stored));
}

/** Return 48 bits of time and 80 random bits. Ids in time order are cheaper for a node to index. */
function newId(): string {
  return Date.now().toString(16).padStart(12, "0") + randomBytes(10).toString("hex");
}
