// The partition of an event, as a node chooses it.
import { crc32 } from "node:zlib";
import type { Schemas } from "./api.js";

/** Return the CRC-32 of an encoded event's key, or else its id, modulo the number of partitions. */
export function partitionOf(json: string, partitions: number): number {
  const { id, key, key_base64 } = JSON.parse(json) as Schemas["NewEvent"];
  const name = key_base64 ? Buffer.from(key_base64, "base64") : Buffer.from(String(key || id));
  return crc32(name) % partitions;
}
