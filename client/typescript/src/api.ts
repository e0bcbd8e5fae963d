// Typed requests to a cluster: the choice of node, retries, and errors.
import { Admission } from "./admission.js";
import { Choice } from "./choice.js";
import { ChronosError, isRetryable, type ErrorCode } from "./errors.js";
import { parseResponse, stringify } from "./json.js";
import type { Exchange, Link, Reply } from "./link.js";
import type { components, paths } from "./openapi.js";
import type { Purpose } from "./pool.js";
import { performance, sleep } from "./timers.js";
import { isRecord, objectName, shown } from "./values.js";

export type Schemas = components["schemas"];

type Method = "get" | "put" | "post" | "patch" | "delete";
type Operations = {
  [P in keyof paths]: {
    [M in Method]: paths[P][M] extends object ? [`${Uppercase<M>} ${P}`, paths[P][M]] : never;
  }[Method];
}[keyof paths];
/** A method and a path, such as "GET /topics/{topic}". */
type Route = Operations[0];
type Operation<R extends Route> = Extract<Operations, [R, unknown]>[1];
type Json<T> = T extends { content: { "application/json": infer Value } } ? Value : never;
type Result<R extends Route> = Operation<R>["responses"] extends { 200: infer Success }
  ? Json<Success>
  : undefined;

export type Body<R extends Route> = Json<Operation<R>["requestBody"]>;

interface Request<R extends Route> {
  path?: Operation<R>["parameters"]["path"];
  query?: Operation<R>["parameters"]["query"];
  /** A string is JSON that is already encoded. */
  body?: Body<R> | string;
  purpose?: Purpose;
  onSent?: () => void;
  /** For an extra try: the node that has not answered. It goes to another, or on a new connection. */
  avoid?: number;
  /** Told which node gets the request. */
  onChosen?: (node: number) => void;
  signal?: AbortSignal;
}

interface Retry {
  /** Whether to try again after a retryable error. */
  allow?: (error: ChronosError) => boolean;
  timeoutMs?: number;
  /** Where each attempt waits for its turn: by default among the client's calls; if null, nowhere. */
  admission?: Admission | null;
}

/** The most open requests for a client's calls, other than publishes. */
const CALLS_MAX = 32;
/** A node that refuses a request within this time of serving one is only busy. */
const SERVING_MS = 1000;

/**
 * The longest wait for one attempt. A node retries for 10 s before it responds with an error, so
 * one that takes longer is given up.
 */
export const ATTEMPT_MS = 12_000;

/** Return the pause after some consecutive failures, with jitter. */
export function backoffMs(failures: number): number {
  return Math.min(1000, 10 * 2 ** failures) * (0.5 + Math.random() / 2);
}

/** Sends requests to one node at a time, and looks for another after a retryable error. */
export class Api {
  /** How long a request is retried. */
  readonly timeoutMs: number;
  /** Whether some response has visibly passed a proxy. */
  isProxied = false;
  readonly #links: readonly Link[];
  readonly #choice: Choice;
  readonly #calls = new Admission(CALLS_MAX);
  /** The feature level in the latest response; undefined until a node has responded. */
  #level: number | undefined;
  #isClosed = false;

  constructor(links: readonly Link[], timeoutMs: number) {
    this.#links = links;
    this.#choice = new Choice(links);
    this.timeoutMs = timeoutMs;
  }

  get nodes(): number {
    return this.#links.length;
  }

  /** The cluster's feature level, or 0 if no response has said. */
  get level(): number {
    return this.#level ?? 0;
  }

  /** Make a request that is safe to repeat. */
  call<R extends Route>(route: R, request: Request<R>, retry?: Retry): Promise<Result<R>> {
    return this.retry((attemptMs) => this.once(route, request, attemptMs), retry);
  }

  /** Repeat an attempt after retryable errors, for up to `timeoutMs`. */
  async retry<T>(
    attempt: (attemptMs: number) => Promise<T>,
    { allow = () => true, timeoutMs = this.timeoutMs, admission = this.#calls }: Retry = {},
  ): Promise<T> {
    const deadline = { at: performance.now() + timeoutMs };
    const leftMs = () => Math.max(1, Math.ceil(deadline.at - performance.now()));
    // Leave time for another node, if this one is silent.
    const attemptMs = Math.min(ATTEMPT_MS, Math.ceil(timeoutMs / Math.min(this.nodes, 2)));
    const send = () => attempt(Math.min(attemptMs, leftMs()));
    for (let failures = 0; ; failures++) {
      try {
        return await (admission ? admission.run(send, deadline) : send());
      } catch (error) {
        const pauseMs = backoffMs(failures);
        if (!isRetryable(error) || !allow(error) || leftMs() <= 2 * pauseMs) throw error;
        await sleep(pauseMs);
      }
    }
  }

  /** Send a request to the current node. After a retryable error, look for another. */
  async once<R extends Route>(
    route: R,
    request: Request<R>,
    timeoutMs: number,
  ): Promise<Result<R>> {
    if (request.avoid !== undefined) this.#choice.leave(request.avoid);
    if (this.#choice.search) await this.#choice.search;
    this.checkOpen();
    const index = this.#choice.current;
    const link = this.#links[index] as Link;
    request.onChosen?.(index);
    const exchange = encode(route, request);
    if (request.avoid !== undefined && this.nodes === 1) exchange.purpose = "fresh";
    const sentAt = performance.now();
    try {
      const reply = await link.exchange(exchange, timeoutMs);
      const result = decode(link, reply, this.#level !== undefined) as Result<R>;
      if (reply.status === 200) this.#level = reply.level;
      this.#choice.isProbing = !this.#isClosed;
      this.isProxied ||= reply.isProxied;
      if (reply.warning) console.warn("%s", `chronosdb: ${reply.warning}`);
      return result;
    } catch (error) {
      if (!isRetryable(error)) throw error;
      if (error.status === undefined) this.redial(sentAt);
      else this.redial(performance.now() - SERVING_MS, exchange.purpose);
      this.#choice.leave(index);
      throw error;
    }
  }

  /** See `Link.redial`. Only a sole URL is taken for a balancer's. */
  redial(since: number, only?: Purpose): void {
    if (this.nodes === 1) this.#links[0]?.redial(since, only);
  }

  /**
   * Send further requests to a responding node that is not in `tried`, and add it there. If there is
   * none, begin again.
   */
  moveToUntried(tried: Set<number>): void {
    const choice = this.#choice;
    const note = () => {
      if (tried.has(choice.current)) tried.clear();
      tried.add(choice.current);
    };
    if (tried.has(choice.current) && tried.size < this.nodes) choice.leave(choice.current, tried);
    if (choice.search) void choice.search.then(note);
    else note();
  }

  checkOpen(): void {
    if (this.#isClosed) throw new ChronosError("closed", "the client is closed; connect again");
  }

  close(): void {
    this.#isClosed = true;
    this.#choice.isProbing = false;
    for (const link of this.#links) link.close();
  }
}

function encode<R extends Route>(route: R, request: Request<R>): Exchange {
  const [method = "", template = ""] = route.split(" ");
  const names: Record<string, unknown> = request.path ?? {};
  const path = template.replace(/\{(\w+)\}/g, (_, name: string) => objectName(name, names[name]));
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries<string | number | boolean | undefined>(
    request.query ?? {},
  )) {
    if (value !== undefined) query.set(name, String(value));
  }
  const { body } = request as { body?: object | string };
  return {
    method,
    target: query.size > 0 ? `${path}?${query.toString()}` : path,
    body: typeof body === "object" ? stringify("the request", body) : body,
    purpose: request.purpose ?? "shared",
    signal: request.signal,
    onSent: request.onSent,
  };
}

/** Return a response's JSON value, or throw the error that the response stands for. */
function decode(link: Link, { status, text }: Reply, hasConnected: boolean): unknown {
  if (status === 204) return undefined;
  let value: unknown;
  try {
    value = parseResponse(text);
  } catch {
    value = undefined; // Reported below.
  }
  if (isRecord(value) && status === 200) return value;
  if (isRecord(value) && typeof value.code === "string" && typeof value.detail === "string") {
    const { code, detail, retryable, details } = value as Schemas["ProblemDetails"];
    throw new ChronosError(code as ErrorCode, detail, { retryable, status, details });
  }
  if (status === 413) {
    const message = `a proxy at ${link.name} refuses a request of this size; raise its body limit`;
    throw new ChronosError("too_large", message, { status });
  }
  // A proxy responds with these statuses when its node is down. But before any request has
  // succeeded, 404 means that the URL is wrong.
  const retryable =
    [408, 429].includes(status) || status >= 500 || (status === 404 && hasConnected);
  const message = `${link.name} did not respond as a node does: status ${status}, ${shown(text)}`;
  throw new ChronosError(retryable ? "connection_lost" : "protocol", message, {
    retryable,
    status,
  });
}
