// The connections to one URL that serve one purpose, and when to give up the idle ones.
import type http from "node:http";
import { performance } from "./timers.js";

/**
 * Long polls have their own connections, so that an ack finds an open one among the shared, and
 * leaves before the next call can block the event loop. So have renewals, because a busy node is slow
 * to accept another. A fresh one serves only one request.
 */
export type Purpose = "shared" | "polls" | "renewals" | "fresh";

/** The bounds of the pause between two redials, which doubles until a request succeeds. */
const REDIAL_MS_MIN = 500;
const REDIAL_MS_MAX = 4000;

export class Pool {
  readonly agent: http.Agent;
  #servedAt = -Infinity;
  #redialledAt = -Infinity;
  #pauseMs = REDIAL_MS_MIN;

  constructor(agent: http.Agent) {
    this.agent = agent;
  }

  served(): void {
    this.#servedAt = performance.now();
    this.#pauseMs = REDIAL_MS_MIN;
  }

  /** Use new connections, unless a request has succeeded since a time. */
  redial(since: number): void {
    if (this.#servedAt > since || performance.now() < this.#redialledAt + this.#pauseMs) return;
    this.#redialledAt = performance.now();
    this.#pauseMs = Math.min(2 * this.#pauseMs, REDIAL_MS_MAX);
    this.dropIdle();
  }

  dropIdle(): void {
    for (const socket of Object.values(this.agent.freeSockets).flat()) socket?.destroy();
  }
}
