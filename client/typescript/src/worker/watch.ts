// A long poll that ends when a renewal would bring news, such as a stop. While it is open, the
// worker renews only as often as a new leader needs to hear from it.
import { performance } from "../timers.js";
import type { Group } from "./group.js";

/** The pause after a watch that a node or proxy did not serve. */
const RETRY_MS = 15_000;

export class Watch {
  readonly #group: Group;
  #open: AbortController | undefined;
  /** The time between renewals that the last response allowed. */
  #allowedMs = 0;
  #retryAt = 0;
  /** Whether the last watch has ended without news. */
  #wasQuiet = false;

  constructor(group: Group) {
    this.#group = group;
  }

  /** The time that may pass between renewals, or 0 if no watch is open. */
  get renewalMs(): number {
    return this.#open ? this.#allowedMs : 0;
  }

  /** Begin a watch, unless one is open or has just failed. */
  open(): void {
    if (!this.#open && this.#group.canWatch && performance.now() >= this.#retryAt) void this.#run();
  }

  /** Begin the next watch without a renewal, if the last one had no news. */
  prolong(): void {
    if (this.#wasQuiet) this.open();
  }

  /** Give up the open watch, because its node may have failed. */
  abandon(): void {
    this.#open?.abort();
  }

  async #run(): Promise<void> {
    this.#open = new AbortController();
    const { signal } = this.#open;
    this.#wasQuiet = false;
    try {
      this.#allowedMs ||= await this.#group.watch(0, signal);
      const { waitMs } = this.#group;
      const endsAt = performance.now() + waitMs;
      this.#allowedMs &&= await this.#group.watch(waitMs, signal);
      this.#wasQuiet = performance.now() >= endsAt;
    } catch {
      this.#allowedMs = 0; // Frequent renewals take over, and report any lasting error.
    }
    if (!this.#allowedMs && !signal.aborted) this.#retryAt = performance.now() + RETRY_MS;
    this.#open = undefined;
  }
}
