// The requests that one worker makes to its consumer group.
import { randomUUID } from "node:crypto";
import { setMaxListeners } from "node:events";
import { hostname } from "node:os";
import { Admission } from "../admission.js";
import { ATTEMPT_MS, type Api, type Body, type Schemas } from "../api.js";
import { ChronosError } from "../errors.js";
import { performance } from "../timers.js";
import { objectName } from "../values.js";
import type { Nack } from "./failures.js";
import type { Report } from "./options.js";
import { PullWait, SHORT_WAIT_MS } from "./waiting.js";

export interface GroupName {
  topic: string;
  group: string;
}

/** How a delivery ends. */
export type Verdict = "ack" | { nack: Nack } | { release: { started: boolean } };

/** The time limits of a renewal, and its way; see `Api.once`. */
export interface Timing {
  timeoutMs: number;
  /** How long the node waits for the partitions' leaders. */
  leadersMs: number;
  way: { avoid: number | undefined; onChosen: (node: number) => void };
}

type Pull = Pick<Body<"POST /topics/{topic}/groups/{group}/pull">, "limit" | "mode" | "start">;

/** The node's limit for the events of a pull, and for the receipts of a request. */
export const RECEIPTS_MAX = 1000;
/**
 * How long after its wait a numbered pull is given up. That is safe, because the next pull tells
 * the nodes which responses have arrived.
 */
const OVERTIME_MS = 3000;
/** The most open nacks. Each different failure needs its own request. */
export const NACKS_MAX = 16;
/** For the requests of which a worker makes only one at a time. */
const AT_ONCE = { admission: null };

export class Group {
  readonly #api: Api;
  readonly #path: GroupName;
  readonly #name: Schemas["WorkerName"];
  readonly #wait: PullWait;
  readonly #report: Report;
  readonly #nacks = new Admission(NACKS_MAX);
  readonly #pulls = new AbortController();
  readonly #requests = new AbortController();
  /** The number of the latest pull, and of the latest one whose response has arrived. */
  #serial = 0;
  #received = 0;
  /** The consecutive pulls that left out some partitions. */
  #partialPulls = 0;
  /**
   * The nodes that were asked since a pull last reached all partitions. Other requests change the
   * current node too, so "the next node" could be the same one each time.
   */
  readonly #tried = new Set<number>();

  constructor(
    api: Api,
    { topic, group }: GroupName,
    pullWaitMs: number | undefined,
    report: Report,
  ) {
    this.#report = report;
    this.#api = api;
    this.#wait = new PullWait(pullWaitMs);
    this.#path = { topic: objectName("topic", topic), group: objectName("group", group) };
    const client = "chronosdb-typescript";
    this.#name = { host: hostname(), pid: process.pid, client, member: randomUUID() };
    setMaxListeners(0, this.#requests.signal);
  }

  get #worker(): Schemas["WorkerName"] {
    return this.isCooperative ? { ...this.#name, cooperative: true } : this.#name;
  }

  get #common() {
    return { path: this.#path, signal: this.#requests.signal };
  }

  /** Whether the nodes track the events that may have killed a worker. */
  get isCooperative(): boolean {
    return this.#api.hasLevel4;
  }

  /** Whether a renewal says which partitions it could not reach, and applies to the others. */
  get namesUnreachable(): boolean {
    return this.#api.hasLevel7;
  }

  /** How long a pull or a watch may wait. */
  get waitMs(): number {
    return this.#wait.ms(this.#api.isProxied);
  }

  /** Whether the nodes serve watches, and one may last long enough to save requests. */
  get canWatch(): boolean {
    const isLong = this.waitMs > 2 * SHORT_WAIT_MS;
    return isLong && this.#api.hasLevel7 && !this.#requests.signal.aborted;
  }

  get nodes(): number {
    return this.#api.nodes;
  }

  /** Make one attempt to lease events. */
  async pull(options: Pull): Promise<Schemas["Delivery"][]> {
    const numbers = this.isCooperative && { serial: ++this.#serial, received: this.#received };
    // Older nodes cannot take back a pull's events, so a closing worker waits for its response.
    const waitMs = numbers ? this.waitMs : SHORT_WAIT_MS;
    const body = { ...options, ...numbers, wait: `${waitMs}ms`, worker: this.#worker };
    const { signal } = numbers ? this.#pulls : this.#requests;
    const request = { path: this.#path, body, purpose: "polls" as const, signal };
    const route = "POST /topics/{topic}/groups/{group}/pull";
    const timeoutMs = waitMs + (numbers ? OVERTIME_MS : ATTEMPT_MS);
    const sentAt = performance.now();
    this.#api.moveToUntried(this.#tried);
    try {
      const { events, unreachable } = await this.#api.once(route, request, timeoutMs);
      if (numbers) this.#received = numbers.serial;
      this.#wait.answered();
      this.#noteUnreachable(unreachable);
      return events;
    } catch (error) {
      this.#wait.failed(error, performance.now() - sentAt);
      throw error;
    }
  }

  /** Stay with a node that reaches all partitions. Report it once if no node does. */
  #noteUnreachable(partitions: number[] | undefined): void {
    this.#partialPulls = partitions ? this.#partialPulls + 1 : 0;
    if (!partitions) this.#tried.clear();
    if (!partitions || this.#partialPulls !== this.nodes + 1) return;
    const message = `no node serves the partitions ${partitions.join(", ")}; the worker keeps trying`;
    this.#report(new ChronosError("overloaded", message, { retryable: true }));
  }

  /** Abort the open pull, and have the nodes take back any events that it has leased. */
  async leave(): Promise<void> {
    this.#pulls.abort();
    if (this.#serial === this.#received) return;
    const body = { worker: this.#worker, serial: ++this.#serial, received: this.#received };
    const request = { ...this.#common, body, purpose: "polls" as const };
    const retry = { ...AT_ONCE, timeoutMs: OVERTIME_MS };
    await this.#api.call("POST /topics/{topic}/groups/{group}/leave", request, retry);
  }

  /** Give up the idle connections that have not served since a time. */
  redial(since: number): void {
    this.#api.redial(since);
  }

  /** Fail the open requests, and all later ones. */
  abort(): void {
    this.#requests.abort();
  }

  /** Ask the nodes whether these suspects may start. Throws if some may not. */
  async claim(receipts: string[]): Promise<void> {
    if (!this.isCooperative) return;
    const request = { ...this.#common, body: { receipts, worker: this.#worker } };
    await this.#api.call("POST /topics/{topic}/groups/{group}/claim", request, AT_ONCE);
  }

  /** Make one attempt to extend leases. `stop` has the receipts of the jobs that are to stop. */
  async extend(receipts: string[], ms: number, timing: Timing): Promise<{ stop?: string[] }> {
    const wait = this.namesUnreachable ? `${timing.leadersMs}ms` : undefined;
    const body = { receipts, lease: `${ms}ms`, wait, worker: this.#worker };
    const request = { ...this.#common, body, purpose: "renewals" as const, ...timing.way };
    const route = "POST /topics/{topic}/groups/{group}/extend";
    return { ...(await this.#api.once(route, request, timing.timeoutMs)) }; // A 204 has no body.
  }

  /** Make one attempt to watch the leases, and return how rarely they may be renewed meanwhile. */
  async watch(waitMs: number, signal: AbortSignal): Promise<number> {
    const body = { worker: this.#worker, wait: `${waitMs}ms` };
    const request = { path: this.#path, body, purpose: "polls" as const, signal };
    const route = "POST /topics/{topic}/groups/{group}/watch";
    const sentAt = performance.now();
    try {
      return (await this.#api.once(route, request, waitMs + OVERTIME_MS)).interval_ms;
    } catch (error) {
      this.#wait.failed(error, performance.now() - sentAt);
      throw error;
    }
  }

  /**
   * Send a verdict. `onSent` is called for each attempt. From feature level 7, an ack also throws if
   * another worker has been given its event, although it counts.
   */
  settle(receipts: string[], verdict: Verdict, onSent: () => void): Promise<undefined> {
    const common = { ...this.#common, onSent };
    if (verdict === "ack") {
      const worker = this.#api.hasLevel7 ? this.#worker : undefined;
      const request = { ...common, body: { receipts, worker } };
      return this.#api.call("POST /topics/{topic}/groups/{group}/ack", request, AT_ONCE);
    }
    const own = { receipts, worker: this.#worker };
    if ("nack" in verdict) {
      const request = { ...common, body: { ...own, ...verdict.nack } };
      const retry = { admission: this.#nacks };
      return this.#api.call("POST /topics/{topic}/groups/{group}/nack", request, retry);
    }
    const request = { ...common, body: { ...own, ...verdict.release } };
    return this.#api.call("POST /topics/{topic}/groups/{group}/release", request, AT_ONCE);
  }
}

/** Return the receipts to which a request was not applied, if it was applied to the others. */
export function lostReceipts(error: unknown): string[] | undefined {
  const isPartial = error instanceof ChronosError && error.code === "lease_lost";
  return isPartial ? (error.details.lost as string[] | undefined) : undefined;
}
