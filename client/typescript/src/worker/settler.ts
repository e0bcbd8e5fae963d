// Sends acks, reports, nacks and releases in the background. Equal verdicts share requests.
import { ChronosError, isRetryable } from "../errors.js";
import { nextTurn, performance, sleep } from "../timers.js";
import { lostReceipts, NACKS_MAX, RECEIPTS_MAX, type Group, type Verdict } from "./group.js";
import type { Lease, Leases } from "./leases.js";
import type { Report } from "./options.js";
import { ENDED } from "./renewals.js";

/**
 * How long acks wait to be sent together. A request costs a node as much as a few hundred acks in
 * it.
 */
const ACK_DELAY_MS = 20;
const UNSETTLED_MAX = 2 * RECEIPTS_MAX;

export class Settler {
  /** The number of leases whose verdict is not yet sent, or not yet confirmed. */
  unsettled = 0;
  readonly #group: Group;
  readonly #leases: Leases;
  readonly #report: Report;
  readonly #onProgress: () => void;
  /** Invariant: `#drain` is running for each queue. */
  readonly #queues = new Map<string, Lease[]>();

  constructor(group: Group, leases: Leases, report: Report, onProgress: () => void) {
    this.#group = group;
    this.#leases = leases;
    this.#report = report;
    this.#onProgress = onProgress;
  }

  /** Whether the worker should take on no more events until some verdicts are sent. */
  get isBehind(): boolean {
    return this.unsettled >= UNSETTLED_MAX || this.#queues.size >= NACKS_MAX;
  }

  /** Queue a verdict for a lease. If the lease has ended, only an ack or a report is still sent. */
  add(lease: Lease, verdict: Verdict): void {
    const wasHeld = this.#leases.drop(lease);
    const isAck = verdict === "ack" || "report" in verdict;
    if (!wasHeld && !isAck) return;
    lease.awaitsAck = wasHeld && isAck;
    // A released event may come back with the same receipt, and must then start.
    if (isAck || "nack" in verdict) this.#leases.keepFinished(lease);
    // A result needs a request of its own.
    const name = verdict !== "ack" && "json" in verdict ? lease.receipt : JSON.stringify(verdict);
    const queue = this.#queues.get(name) ?? [];
    if (!this.#queues.has(name)) {
      this.#queues.set(name, queue);
      void this.#drain(name, queue, verdict);
    }
    queue.push(lease);
    this.unsettled += 1;
  }

  /** Send the verdict for a queue's leases in batches, until the queue is empty. */
  async #drain(name: string, queue: Lease[], verdict: Verdict): Promise<void> {
    for (;;) {
      await nextTurn(); // Let the calls that end in this turn join the request.
      if (queue.length === 0) break;
      if (verdict === "ack" && queue.every(mayWait) && queue.length < RECEIPTS_MAX)
        await sleep(ACK_DELAY_MS);
      const leases = queue.splice(0, RECEIPTS_MAX);
      const receipts = leases.map(({ receipt }) => receipt);
      try {
        await this.#group.settle(receipts, verdict, () => this.#leases.checkAcks(leases));
      } catch (error) {
        // Keep trying until the worker stops. Only the nodes know whether the verdict comes too
        // late.
        if (isRetryable(error)) {
          queue.unshift(...leases);
          continue;
        }
        const lost = lostReceipts(error);
        const failed = new Set(lost ?? receipts);
        for (const lease of leases.filter(({ receipt }) => failed.has(receipt))) {
          if (lost && verdict === "ack") this.#leases.loseFinished(lease, ENDED);
          else this.#report(explained(error, verdict), lease.event);
        }
      }
      for (const lease of leases) this.#leases.forget(lease);
      this.unsettled -= leases.length;
      this.#onProgress();
    }
    this.#queues.delete(name);
    this.#onProgress();
  }
}

/**
 * Tell whether an ack may be delayed to join others.
 *
 * Not if the event has a key, because in a keyed group that key's next event waits for the ack. Nor
 * if the call took long: the next call may block the event loop, and the lease might run out
 * meanwhile.
 */
function mayWait({ event, receivedAt }: Lease): boolean {
  return event.key === undefined && performance.now() - receivedAt < event.lease_ms / 20;
}

function explained(error: unknown, verdict: Verdict): unknown {
  if (!(error instanceof ChronosError)) return error;
  const verb = verdict === "ack" ? verdict : String(Object.keys(verdict)[0]);
  const message = `the ${verb} failed, so the event may be delivered again: ${error.message}`;
  return error.with({ message, details: {} });
}
