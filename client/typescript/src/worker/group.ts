// The requests that one worker makes to its consumer group.
import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { ATTEMPT_MS, type Api, type Body, type Schemas } from "../api.js";
import { ChronosError } from "../errors.js";
import { objectName } from "../values.js";
import type { Nack } from "./failures.js";

export interface GroupName {
  topic: string;
  group: string;
}

/** How a delivery ends. */
export type Verdict = "ack" | { nack: Nack } | { release: { started: boolean } };

type Pull = Pick<Body<"POST /topics/{topic}/groups/{group}/pull">, "limit" | "mode" | "start">;

/** The node's limit for the events of a pull, and for the receipts of a request. */
export const RECEIPTS_MAX = 1000;
/** Short, because a closing worker waits for its pull: an abandoned one may have leased events. */
const WAIT_MS = 1000;

export class Group {
  readonly #api: Api;
  readonly #path: GroupName;
  readonly #worker: Schemas["WorkerName"];

  constructor(api: Api, { topic, group }: GroupName) {
    this.#api = api;
    this.#path = { topic: objectName("topic", topic), group: objectName("group", group) };
    const client = "chronosdb-typescript";
    this.#worker = { host: hostname(), pid: process.pid, client, member: randomUUID() };
  }

  get nodes(): number {
    return this.#api.nodes;
  }

  /** Make one attempt to lease events. */
  async pull(options: Pull): Promise<Schemas["Delivery"][]> {
    const body = { ...options, wait: `${WAIT_MS}ms`, worker: this.#worker };
    const request = { path: this.#path, body, dedicated: true };
    const route = "POST /topics/{topic}/groups/{group}/pull";
    return (await this.#api.once(route, request, WAIT_MS + ATTEMPT_MS)).events;
  }

  /** Make one attempt to extend leases. After `patienceMs`, another would go to the next node. */
  async extend(receipts: string[], ms: number, patienceMs: number): Promise<void> {
    const body = { receipts, lease: `${ms}ms`, worker: this.#worker };
    const request = { path: this.#path, body, dedicated: true, patienceMs };
    const timeoutMs = Math.min(ATTEMPT_MS, ms);
    await this.#api.once("POST /topics/{topic}/groups/{group}/extend", request, timeoutMs);
  }

  settle(receipts: string[], verdict: Verdict): Promise<undefined> {
    const path = this.#path;
    if (verdict === "ack") {
      return this.#api.call("POST /topics/{topic}/groups/{group}/ack", {
        path,
        body: { receipts },
      });
    }
    const own = { receipts, worker: this.#worker };
    if ("nack" in verdict) {
      const body = { ...own, ...verdict.nack };
      return this.#api.call("POST /topics/{topic}/groups/{group}/nack", { path, body });
    }
    const body = { ...own, ...verdict.release };
    return this.#api.call("POST /topics/{topic}/groups/{group}/release", { path, body });
  }
}

/** Return the receipts to which a request was not applied, if it was applied to the others. */
export function lostReceipts(error: unknown): string[] | undefined {
  const isPartial = error instanceof ChronosError && error.code === "lease_lost";
  return isPartial ? (error.details.lost as string[] | undefined) : undefined;
}
