// The partition of an event, as a node chooses it.
import type { Schemas } from "./api.js";

/** Return the CRC-32 of an encoded event's key, or else its id, modulo the number of partitions. */
export function partitionOf(json: string, partitions: number): number {
  const { id, key, key_base64 } = JSON.parse(json) as Schemas["NewEvent"];
  const name = key_base64 ? Buffer.from(key_base64, "base64") : Buffer.from(String(key || id));
  let crc = ~0; // `zlib.crc32` needs Node 20.15.
  for (const byte of name) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
  }
  return (~crc >>> 0) % partitions;
}
