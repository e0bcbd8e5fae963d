// The requests that one worker makes to its consumer group.
import { randomUUID } from "node:crypto";
import { setMaxListeners } from "node:events";
import { hostname } from "node:os";
import { Admission } from "../admission.js";
import { ATTEMPT_MS, type Api, type Body, type Schemas } from "../api.js";
import { ChronosError } from "../errors.js";
import { stringify } from "../json.js";
import { performance } from "../timers.js";
import { ExtraTries } from "../tries.js";
import { objectName } from "../values.js";
import type { Nack } from "./failures.js";
import type { Report } from "./options.js";
import { Haste, PullWait, SHORT_WAIT_MS } from "./waiting.js";

export interface GroupName {
  topic: string;
  group: string;
}

type Reported = Omit<Body<"POST /topics/{topic}/groups/{group}/report">, "receipts">;

/** How a delivery ends. A report also acks, and `json` is its encoded result. */
export type Verdict =
  "ack" | { nack: Nack } | { release: { started: boolean } } | { report: Reported; json?: string };

/** The time limits of a renewal, and its way; see `Api.once`. */
export interface Timing {
  timeoutMs: number;
  /** How long the node waits for the partitions' leaders. */
  leadersMs: number;
  way: { avoid: number | undefined; onChosen: (node: number) => void };
}

type Pull = Pick<Body<"POST /topics/{topic}/groups/{group}/pull">, "limit" | "mode" | "start">;

interface Insistent {
  body: { receipts: string[]; worker: Schemas["WorkerName"] };
  onSent?: () => void;
}

/** The node's limit for the events of a pull, and for the receipts of a request. */
export const RECEIPTS_MAX = 1000;
/**
 * How long after its wait a pull is given up. That is safe, because the next pull tells
 * the nodes which responses have arrived.
 */
const OVERTIME_MS = 3000;
/** The most open nacks and reports. Each different failure, and each result, needs its own request. */
export const NACKS_MAX = 16;
/** For the requests of which a worker makes only one at a time. */
const AT_ONCE = { admission: null };

export class Group {
  readonly #api: Api;
  readonly #path: GroupName;
  readonly #worker: Schemas["WorkerName"];
  readonly #wait: PullWait;
  readonly #haste = new Haste();
  /** For acks and claims. */
  readonly #tries = new ExtraTries();
  readonly #report: Report;
  readonly #nacks = new Admission(NACKS_MAX);
  readonly #pulls = new AbortController();
  readonly #requests = new AbortController();
  /** The number of the latest pull, and of the latest one whose response has arrived. */
  #serial = 0;
  #received = 0;
  /** Whether the last pull got all that it asked for. */
  #hasBacklog = false;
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
    const member = randomUUID();
    this.#worker = { host: hostname(), pid: process.pid, client, member, cooperative: true };
    setMaxListeners(0, this.#requests.signal);
  }

  get #common() {
    return { path: this.#path, signal: this.#requests.signal };
  }

  get isAborted(): boolean {
    return this.#requests.signal.aborted;
  }

  /** How long a pull or a watch may wait. */
  get waitMs(): number {
    return this.#wait.ms(this.#api.isProxied);
  }

  /** Whether a watch may last long enough to save requests. */
  get canWatch(): boolean {
    const isLong = this.waitMs > 2 * SHORT_WAIT_MS;
    return isLong && !this.isAborted;
  }

  get nodes(): number {
    return this.#api.nodes;
  }

  /** Make one attempt to lease events. A hasty pull that is given up does not count as that. */
  async pull(options: Pull): Promise<Schemas["Delivery"][]> {
    for (;;) {
      // A sole URL may be a balancer's.
      const hastyMs = this.nodes === 1 ? this.#haste.overtimeMs() : undefined;
      const isHasty = hastyMs !== undefined;
      let waitMs = this.waitMs;
      if (isHasty) waitMs = this.#hasBacklog ? 0 : Math.min(waitMs, SHORT_WAIT_MS);
      const dueAt = performance.now() + waitMs;
      try {
        const events = await this.#pullOnce(options, waitMs, hastyMs);
        this.#haste.answered(dueAt, isHasty);
        this.#hasBacklog = events.length === options.limit;
        return events;
      } catch (error) {
        const isSilence =
          error instanceof ChronosError && error.code === "timeout" && !error.status;
        if (isSilence) this.#haste.timedOut(isHasty);
        if (!isSilence || !isHasty) throw error;
      }
    }
  }

  async #pullOnce(options: Pull, waitMs: number, overtimeMs = OVERTIME_MS) {
    const numbers = { serial: ++this.#serial, received: this.#received };
    const body = { ...options, ...numbers, wait: `${waitMs}ms`, worker: this.#worker };
    const { signal } = this.#pulls;
    const request = { path: this.#path, body, purpose: "polls" as const, signal };
    const route = "POST /topics/{topic}/groups/{group}/pull";
    const timeoutMs = waitMs + Math.ceil(Math.min(overtimeMs, OVERTIME_MS));
    const sentAt = performance.now();
    this.#api.moveToUntried(this.#tried);
    try {
      const { events, unreachable } = await this.#api.once(route, request, timeoutMs);
      this.#received = numbers.serial;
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

  /** React to a request that was overtaken: give up the connections that have not served since. */
  redial(since: number): void {
    this.#haste.noteSilence();
    this.#api.redial(since);
  }

  /** Fail the open requests, and all later ones. */
  abort(): void {
    this.#requests.abort();
  }

  /** Ask the nodes whether these suspects may start. Throws if some may not. */
  async claim(receipts: string[]): Promise<void> {
    await this.#insist("claim", { body: { receipts, worker: this.#worker } });
  }

  /** Make one attempt to extend leases. `stop` has the receipts of the jobs that are to stop. */
  async extend(receipts: string[], ms: number, timing: Timing): Promise<{ stop?: string[] }> {
    const wait = `${timing.leadersMs}ms`;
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

  /** Make one attempt to report a job's progress, which is encoded. */
  async progress(receipt: string, json: string): Promise<void> {
    const body = withField({ receipts: [receipt], worker: this.#worker }, "progress", json);
    const route = "POST /topics/{topic}/groups/{group}/progress";
    await this.#api.once(route, { ...this.#common, body }, ATTEMPT_MS);
  }

  /**
   * Send a verdict. `onSent` is called for each attempt. An ack also throws if another worker has
   * been given its event, although it counts.
   */
  settle(receipts: string[], verdict: Verdict, onSent: () => void): Promise<undefined> {
    const common = { ...this.#common, onSent };
    const own = { receipts, worker: this.#worker };
    if (verdict === "ack") return this.#insist("ack", { onSent, body: own });
    const retry = { admission: this.#nacks };
    if ("report" in verdict) {
      const body = withField({ ...own, ...verdict.report }, "result", verdict.json ?? "null");
      return this.#api.call(
        "POST /topics/{topic}/groups/{group}/report",
        { ...common, body },
        retry,
      );
    }
    if ("nack" in verdict) {
      const request = { ...common, body: { ...own, ...verdict.nack } };
      return this.#api.call("POST /topics/{topic}/groups/{group}/nack", request, retry);
    }
    const request = { ...common, body: { ...own, ...verdict.release } };
    return this.#api.call("POST /topics/{topic}/groups/{group}/release", request, AT_ONCE);
  }

  /**
   * Make a request that gets extra tries at a sole URL. A nack or a release must not get them,
   * because its late copy could end the event's next delivery.
   */
  #insist(verb: "ack" | "claim", request: Insistent): Promise<undefined> {
    const route = `POST /topics/{topic}/groups/{group}/${verb}` as const;
    const { signal: stop } = this.#requests;
    const attempt = async (attemptMs: number) => {
      const sentAt = performance.now();
      const send = (signal: AbortSignal, isExtra = false) => {
        const own = isExtra ? { body: request.body, avoid: 0 } : request;
        return this.#api.once(route, { ...own, path: this.#path, signal }, attemptMs);
      };
      if (this.nodes > 1) return send(stop);
      return this.#tries.race(send, { stop, onOvertaken: () => this.redial(sentAt) });
    };
    return this.#api.retry(attempt, AT_ONCE);
  }
}

/** Encode a body with one more field, which is encoded already. */
function withField(body: object, name: string, json: string): string {
  return `${stringify("the request", body).slice(0, -1)},"${name}":${json}}`;
}

/** Return the receipts to which a request was not applied, if it was applied to the others. */
export function lostReceipts(error: unknown): string[] | undefined {
  const isPartial = error instanceof ChronosError && error.code === "lease_lost";
  return isPartial ? (error.details.lost as string[] | undefined) : undefined;
}
