import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { inspect } from "node:util";
import { RetryLater, type NewEvent } from "../src/index.js";
import { parse } from "../src/json.js";
import { durationMs } from "../src/values.js";
import { client, fails, given, setUp } from "./support.js";

const circular: Record<string, unknown> = {};
circular.self = circular;

const REFUSED: [object, RegExp][] = [
  [{ after: 5000 }, /after needs a unit: write "5000ms" or "5000s"/],
  [{ after: "5000" }, /after must be a duration/],
  [{ after: "-1s" }, /after must be a duration/],
  [{ after: "1M" }, /after must be a duration/],
  [{ after: "NaNms" }, /after must be a duration/],
  [{ after: null }, /after must be a duration/],
  [{ expires_after: 60 }, /expires_after needs a unit/],
  [{ delay: "5s" }, /unknown field 'delay'.* after/],
  [{ at: new Date("soon") }, /at must be a valid Date/],
  [{ at: NaN }, /at must be a valid Date/],
  [{ at: null }, /at must be a valid Date/],
  [{ at: 1896076800 }, /epoch milliseconds/],
  [{ expires_at: new Date(NaN) }, /expires_at must be a valid Date/],
  [{ id: 2 ** 60 }, /id must be a string/],
  [{ key: 7 }, /key must be a string/],
  [{ json: undefined }, /either json/],
  [{ payload: "too" }, /either json/],
  [{ json: undefined, payload: { a: 1 } }, /payload must be a string/],
  [{ json: undefined, payload: "💥".slice(0, 1) }, /surrogate/],
  [{ json: { order: 2 ** 53 + 2 } }, /at "order".* use a bigint/],
  [{ json: { file: Buffer.from("x") } }, /give bytes as the payload/],
  [{ json: [new Uint16Array(1)] }, /give bytes as the payload/],
  [{ json: { due: new Date(NaN) } }, /would become null/],
  [{ json: [Infinity] }, /would become null/],
  [{ json: [undefined] }, /would become null/],
  [{ json: new Map([[1, 2]]) }, /plain object/],
  [{ json: { user: Promise.resolve(1) } }, /plain object/],
  [{ json: () => 1 }, /plain object/],
  [{ json: circular }, /circular/],
  [{ meta: { when: new Date() } }, /meta.when must be/],
  [{ meta: { n: 2n ** 64n } }, /meta/],
];

describe("values", { concurrency: true }, () => {
  for (const [fields, message] of REFUSED) {
    it(`refuses ${inspect(fields, { breakLength: Infinity })}`, async (t) => {
      const db = await client(t);
      const event = { json: 1, ...fields } as NewEvent;
      await fails(db.publish("absent", event), "invalid_argument", message);
    });
  }

  it("refuses a bare number wherever a duration belongs", async (t) => {
    const db = await client(t, given("URL"));
    const n = 5000 as unknown as string;
    const calls = [
      () => db.reschedule("t", "a", { after: n }),
      () => db.schedules.put("s", { topic: "t", json: 1, every: n }),
      () => db.schedules.put("s", { topic: "t", json: 1, every: "1h", jitter: n }),
      () => db.schedules.put("s", { topic: "t", json: 1, every: "1h", catch_up: n }),
      () => db.worker("t", "g", () => undefined, { timeout: n }),
      () => db.close({ grace: n }),
      () => client(t, given("URL"), { timeout: n }),
      () => new RetryLater(n),
    ];
    for (const call of calls) {
      await fails(Promise.resolve().then<unknown>(call), "invalid_argument", /needs a unit/);
    }
  });

  it("refuses a timeout that a timer would fire at once", async (t) => {
    const db = await client(t);
    assert.throws(() => db.worker("t", "g", () => 1, { timeout: "30d" }), /at most 24 days/);
  });

  it("reads durations, and rounds them up", () => {
    const texts = ["0", "250ms", "0.2ms", "2.007s", "1h30m", "2d 4h", "1 week"];
    const ms = texts.map((text) => durationMs("after", text));
    assert.deepEqual(ms, [0, 250, 1, 2007, 5_400_000, 187_200_000, 604_800_000]);
  });

  it("keeps binary payloads, keys and headers", async (t) => {
    const { db, topic } = await setUp(t);
    const bytes = Buffer.from(Array.from({ length: 256 }, (_, n) => n));
    const payload = new Uint8Array(bytes).subarray(100);
    await db.publish(topic, { id: "a", payload, key: bytes, meta: { bytes } });
    const event = await db.get(topic, "a", { key: bytes });
    assert.deepEqual(event?.payload, bytes.subarray(100));
    assert.deepEqual([event.key, event.meta], [bytes, { bytes }]);
    assert.throws(() => event.text, /not UTF-8/);
    assert.throws(() => event.json, /not JSON/);
  });

  it("keeps integers beyond 2^53 in JSON and in headers", async (t) => {
    const { db, topic } = await setUp(t);
    const json = { big: [2n ** 53n + 1n, -(10n ** 30n)], small: 7, float: 1e300 };
    await db.publish(topic, { id: "a", json, meta: { big: 2n ** 63n - 1n } });
    const event = await db.get(topic, "a");
    assert.deepEqual([event?.json, event?.meta], [json, { big: 2n ** 63n - 1n }]);
    assert.match(event?.text ?? "", /\[9007199254740993,/);
  });

  it("leaves long digits in strings and fractions alone", () => {
    const json = String.raw`["\\", "\": 9007199254740993", 9007199254740993.5, 9007199254740991]`;
    assert.deepEqual(parse(json), JSON.parse(json));
  });
});
