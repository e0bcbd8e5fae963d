// Converts the key, headers and payload of events and schedules to and from the API's form.
import { isUtf8 } from "node:buffer";
import { types } from "node:util";
import type { Schemas } from "./api.js";
import { ChronosError, invalid } from "./errors.js";
import { parse, stringify } from "./json.js";
import { isRecord, shown, text } from "./values.js";

export type Key = string | Uint8Array;
export type Meta<Bytes = Buffer> = Record<
  string,
  string | number | bigint | boolean | Bytes | null
>;

/** What to store, with either `json` or `payload`. */
export interface NewContent {
  /** Any JSON value. It may contain bigints. */
  json?: unknown;
  /** Bytes, or text to store as UTF-8. */
  payload?: string | Uint8Array;
  /** Events with the same key share a partition. */
  key?: Key;
  /** Headers. */
  meta?: Meta<Uint8Array>;
}

export const CONTENT_FIELDS = ["json", "payload", "key", "meta"] as const;

type Encoded = Pick<Schemas["Event"], "key" | "key_base64" | "payload" | "payload_base64" | "meta">;

/**
 * The content of a stored event or schedule. `T` is the type that the caller expects of `json`; it
 * is not checked.
 */
export class Content<T = unknown> {
  /** A string, or a Buffer if the key is not UTF-8. */
  readonly key: string | Buffer | undefined;
  readonly meta: Meta;
  readonly payload: Buffer;
  #json: T | undefined;

  constructor(stored: Encoded) {
    this.key = stored.key_base64 === undefined ? stored.key : bytes(stored.key_base64);
    this.meta = Object.fromEntries(
      Object.entries(stored.meta).map(([name, value]) => [
        name,
        typeof value === "object" && value !== null ? bytes(value.base64) : value,
      ]),
    );
    this.payload =
      stored.payload === undefined
        ? bytes(stored.payload_base64 ?? "")
        : Buffer.from(stored.payload);
  }

  /** The payload as text. Throws if it is not UTF-8. */
  get text(): string {
    if (!isUtf8(this.payload)) throw invalid("the payload is not UTF-8; read `payload` instead");
    return this.payload.toString();
  }

  /** The payload as JSON, with a bigint for each integer beyond 2^53. Throws if it is not JSON. */
  get json(): T {
    try {
      return (this.#json ??= parse(this.text) as T);
    } catch (cause) {
      const message = "the payload is not JSON; read `text` or `payload` instead";
      throw new ChronosError("invalid_argument", message, { cause });
    }
  }
}

/** An object of the API with its content decoded. */
export type Decoded<Stored, T = unknown> = Content<T> & Readonly<Omit<Stored, keyof Encoded>>;

export function decodeContent<Stored extends Encoded, T>(stored: Stored): Decoded<Stored, T> {
  const { key, key_base64, payload, payload_base64, meta, ...others } = stored;
  return Object.assign(new Content<T>(stored), others);
}

export function encodeContent({ json, payload, key, meta }: NewContent): Partial<Encoded> {
  if ((json === undefined) === (payload === undefined)) {
    throw invalid("give either json (any JSON value) or payload (a string or bytes)");
  }
  const [asText, payload_base64] = textOrBase64(
    "payload",
    json === undefined ? payload : stringify("json", json),
  );
  return { payload: asText, payload_base64, ...encodeKey(key), meta: encodeMeta(meta) };
}

export function encodeKey(value: Key | undefined): Pick<Encoded, "key" | "key_base64"> {
  const [key, key_base64] = value === undefined ? [] : textOrBase64("key", value);
  return { key, key_base64 };
}

function encodeMeta(meta: NewContent["meta"]): Encoded["meta"] | undefined {
  if (meta === undefined) return undefined;
  if (!isRecord(meta)) throw invalid(`meta must be an object, not ${shown(meta)}`);
  const entries = Object.entries<unknown>(meta).map(([name, value]) => {
    if (types.isUint8Array(value)) return [name, { base64: base64(value) }];
    if (typeof value !== "object" || value === null) return [name, value];
    throw invalid(`meta.${name} must be a string, number, bigint, boolean, null or bytes`);
  });
  return Object.fromEntries(entries) as Encoded["meta"]; // The API's integers include bigints.
}

function textOrBase64(name: string, value: unknown): [string | undefined, string | undefined] {
  if (typeof value === "string") return [text(name, value), undefined];
  if (types.isUint8Array(value)) return [undefined, base64(value)];
  throw invalid(`${name} must be a string, Buffer or Uint8Array, not ${shown(value)}`);
}

function base64(value: Uint8Array): string {
  return Buffer.from(value.buffer, value.byteOffset, value.byteLength).toString("base64");
}

function bytes(encoded: string): Buffer {
  return Buffer.from(encoded, "base64");
}
