// The nodes that tests/process/typescript/test_package.py starts, and helpers to use them.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ChronosError, connect } from "../src/index.js";
import type { Client, ConnectOptions, ErrorCode, TopicOptions } from "../src/index.js";

export function given(name: string): string {
  const value = process.env[`CHRONOS_TEST_${name}`];
  assert(value, "these tests need nodes: run `pytest tests/process/typescript`");
  return value;
}

/** Connect for the duration of a test. */
export async function client(t: TestContext, urls = given("URL"), options?: ConnectOptions) {
  const db = await connect(urls, { timeout: "2m", ...options });
  t.after(() => db.close({ grace: "0" }));
  return db;
}

/** Return a client and a topic of the test's own. */
export async function setUp(t: TestContext, options?: TopicOptions) {
  const db = await client(t);
  const { name: topic } = await db.createTopic(randomUUID(), options);
  return { db, topic };
}

/** Return the first truthy result of `check`. */
export async function until<T>(check: () => T | Promise<T>): Promise<NonNullable<T>> {
  const deadline = Date.now() + 90_000;
  for (let pauseMs = 50; Date.now() < deadline; pauseMs = Math.min(2 * pauseMs, 500)) {
    const result = await check();
    if (result) return result;
    await sleep(pauseMs);
  }
  assert.fail(`this never held: ${check.toString()}`);
}

/** Wait until an event has a state in the topic's only group, and return its outcome there. */
export function outcome(db: Client, topic: string, id: string, state: string) {
  // An event is dead from the moment that it is given up, but its failure must first be committed.
  return until(async () => {
    const found = (await db.story(topic, id))?.groups.find((one) => one.state === state);
    return state === "dead" && !found?.failures.length ? undefined : found;
  });
}

export async function fails(call: Promise<unknown>, code: ErrorCode, message = /./) {
  const error = await call.then(
    () => assert.fail(`there was no error ${code}`),
    (thrown: unknown) => thrown,
  );
  assert(error instanceof ChronosError, String(error));
  assert.equal(error.code, code, error.message);
  assert.match(error.message, message);
  return error;
}

export async function all<T>(items: AsyncIterable<T>): Promise<T[]> {
  const found = [];
  for await (const item of items) found.push(item);
  return found;
}

export function numbered(count: number) {
  return Array.from({ length: count }, (_, n) => ({ id: `e${n}`, json: n }));
}

/** A promise that the test resolves. */
export function gate() {
  let open!: () => void;
  const opened = new Promise<void>((resolve) => (open = resolve));
  return { open, opened };
}

/** A second address of the node, whose network can fail. */
export class Cable {
  /** "cut" refuses everything, "silent" swallows it, and "deaf" breaks at a response. */
  state: "up" | "cut" | "silent" | "deaf" = "up";
  /** Requests whose path ends in this word are swallowed in any state. */
  swallows: string | undefined;
  /** How late responses arrive. */
  delayMs = 0;
  /** How many parts of responses were held back. */
  delayed = 0;
  #sent = "";
  readonly #sockets = new Set<net.Socket>();
  #forgotten = new Set<net.Socket>();
  readonly #server = net.createServer((near) => {
    const far = net.connect(Number(new URL(given("URL")).port), "127.0.0.1");
    for (const socket of [near, far]) {
      this.#sockets.add(socket.unref());
      socket.on("error", () => socket.destroy());
      const close = () => [near.destroy(), far.destroy()];
      socket.on("close", () => (this.delayMs ? setTimeout(close, this.delayMs) : close()));
    }
    near.on("data", (data) => {
      this.#sent += data.toString();
      if (this.#forgotten.has(near)) return;
      if (this.swallows && data.includes(`/${this.swallows} HTTP/1.1`)) return;
      if (this.state === "cut") near.destroy();
      else if (this.state !== "silent") far.write(data);
    });
    far.on("data", (data) => {
      if (this.delayMs) this.delayed += 1;
      if (this.delayMs) setTimeout(() => near.write(data), this.delayMs);
      else if (this.state === "up") near.write(data);
      else if (this.state !== "silent") near.destroy();
    });
  });

  static async lay(): Promise<Cable> {
    const cable = new Cable();
    await once(cable.#server.listen(0, "127.0.0.1").unref(), "listening");
    return cable;
  }

  get url(): string {
    return `http://127.0.0.1:${(this.#server.address() as net.AddressInfo).port}`;
  }

  /** How many connections were opened. */
  get connections(): number {
    return this.#sockets.size / 2;
  }

  /** Count the requests whose path ends in this word. */
  requests(word: string): number {
    return this.#sent.split(new RegExp(`/${word}(?:\\?\\S*)? HTTP/1.1`)).length - 1;
  }

  /** The first receipt that a request has named. */
  get receipt(): string | undefined {
    return /"receipts":\["(.*?)"/.exec(this.#sent)?.[1];
  }

  /** Swallow all that the open connections send, as a NAT does that has forgotten them. */
  forget(): void {
    this.#forgotten = new Set(this.#sockets);
  }

  cut(): void {
    this.state = "cut";
    for (const socket of this.#sockets) socket.destroy();
  }
}

/** Start a proxy that collects the bodies of publishes. An extra try repeats one, and adds none. */
export async function watchBatches() {
  const batches = new Set<string>();
  const url = await intercept({}, (path, body) => {
    if (path.includes("/batch")) batches.add(body);
    return Promise.resolve(undefined);
  });
  return { url, batches };
}

/** Start a proxy that passes a request on unless `respond` answers it. Return its URL. */
export async function intercept(
  headers: http.OutgoingHttpHeaders,
  respond: (path: string, body: string) => Promise<[status: number, body: string] | undefined>,
) {
  async function serve(request: http.IncomingMessage, response: http.ServerResponse) {
    const body = await text(request);
    const own = await respond(String(request.url), body);
    if (own) {
      response.writeHead(own[0], headers).end(own[1]);
      return;
    }
    const options = { method: request.method, headers: { "content-type": "application/json" } };
    const answer = await fetch(given("URL") + String(request.url), {
      ...options,
      body: body || null,
    });
    const level = { "chronos-feature-level": answer.headers.get("chronos-feature-level") ?? "" };
    response.writeHead(answer.status, { ...level, ...headers }).end(await answer.text());
  }
  const server = http.createServer((request, response) => void serve(request, response));
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  server.on("connection", (socket) => socket.unref());
  return `http://127.0.0.1:${(server.address() as net.AddressInfo).port}`;
}
