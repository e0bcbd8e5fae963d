// The events that a worker holds, and the renewal of their leases.
import { ATTEMPT_MS, type Schemas } from "../api.js";
import { decodeContent } from "../content.js";
import { ChronosError, isRetryable } from "../errors.js";
import { withId, type Delivery } from "../events.js";
import { lostReceipts, RECEIPTS_MAX, type Group } from "./group.js";

export interface Lease {
  readonly event: Delivery;
  /**
   * 0 for an ordinary event. Any other is a suspect, which must be claimed before it starts. With
   * 2, it may have killed a worker, and must also run alone.
   */
  readonly suspicion: number;
  /** For how long it must run alone, if not until it ends. */
  readonly aloneMs: number | undefined;
  /** The times here are those of `performance.now()`. */
  readonly receivedAt: number;
  /** `uncountedMs()` when the event's pull began. */
  readonly uncountedMs: number;
  receipt: string;
  renewAt: number;
  endsAt: number;
  /**
   * Until this time, the call goes on even if the lease has run out, because no node was serving.
   */
  excusedUntil?: number;
  /** Whether its job is to stop. */
  isStopping?: boolean;
}

export const ALONE = 2;
/** Older nodes do not track suspects. With them, an event counts as one from this attempt on. */
const SUSPECT_ATTEMPT = 3;
const EXTENSION_MS_MAX = 12 * 3_600_000;
const TICK_MS_MAX = 250;
/**
 * The longest time between renewals. A new leader withholds an event only for its `lease_grace`,
 * and a renewal must arrive in that time to keep the lease. Its response also tells of a stop,
 * which must reach the handler within a second.
 */
const RENEWAL_MS_MAX = 600;
/** After a renewal has taken this long, the next one goes to another node. */
const PATIENCE_MS_MAX = 750;
/** A delivery that is older than this when it is read is claimed before it starts. */
const STALE_MS = 1000;
/** A shorter suspend of the machine is ignored. */
const SUSPEND_MS = 250;

export class Leases {
  readonly #group: Group;
  readonly #onLost: (lease: Lease, error: ChronosError) => void;
  readonly #onStop: (lease: Lease) => void;
  readonly #held = new Map<string, Lease>();
  /** The leases whose ack or nack no node has confirmed yet, by receipt. */
  readonly #finished = new Map<string, Lease>();
  #timer: NodeJS.Timeout | undefined;
  #tickMs = Infinity;

  constructor(
    group: Group,
    onLost: (lease: Lease, error: ChronosError) => void,
    onStop: (lease: Lease) => void,
  ) {
    this.#onStop = onStop;
    this.#group = group;
    this.#onLost = onLost;
  }

  /**
   * Start renewing a delivery's lease, until it is dropped. `asked` is when its pull began.
   *
   * Return undefined if the event is already held, as when a new leader delivers it again. The call
   * that has the event then continues under the new lease. If that call has finished, its verdict
   * is on the way, and settles this delivery too.
   */
  hold(
    {
      receipt,
      suspicion = 0,
      alone_ms: aloneMs,
      sent_ts: sentTs,
      ...delivery
    }: Schemas["Delivery"],
    asked: { at: number; uncountedMs: number },
  ): Lease | undefined {
    if (this.#finished.has(receipt)) return undefined;
    const receivedAt = performance.now();
    const times = term(receivedAt, delivery.lease_ms);
    this.#tickWithin(delivery.lease_ms / 20);
    const known = this.#held.get(placeOf(delivery));
    if (known) {
      Object.assign(known, { receipt, ...times });
      return undefined;
    }
    const event: Delivery = decodeContent(withId(delivery));
    if (!this.#group.isCooperative && event.attempt >= SUSPECT_ATTEMPT) suspicion = 1;
    if (mayBeStale(sentTs, receivedAt - asked.at, event.lease_ms)) suspicion ||= 1;
    const lease = {
      event,
      suspicion,
      aloneMs,
      receivedAt,
      uncountedMs: asked.uncountedMs,
      receipt,
      ...times,
    };
    this.#held.set(placeOf(event), lease);
    return lease;
  }

  /** Stop renewing a lease, and return whether it was still held. */
  drop(lease: Lease): boolean {
    return this.#isHeld(lease) && this.#held.delete(placeOf(lease.event));
  }

  /**
   * Go on renewing a dropped lease until `forget`. One node may hold up its verdict for longer than
   * the lease lasts, or than a new leader waits to hear of it.
   */
  keepFinished(lease: Lease): void {
    this.#finished.set(lease.receipt, lease);
    this.#tickWithin(lease.event.lease_ms / 20);
  }

  forget(lease: Lease): void {
    this.#finished.delete(lease.receipt);
  }

  /**
   * Return whether a lease is held and has time left. If it has run out, drop it and report that.
   */
  check(lease: Lease): boolean {
    if (performance.now() < lease.endsAt) return this.#isHeld(lease);
    this.#lose(lease, "it ran out; no node renewed it in time, or the event loop was blocked");
    return false;
  }

  close(): void {
    clearInterval(this.#timer);
    this.#tickMs = Infinity;
  }

  #isHeld(lease: Lease): boolean {
    return this.#held.get(placeOf(lease.event)) === lease;
  }

  /** Make sure that the renewal timer ticks at least every `ms`. */
  #tickWithin(ms: number): void {
    if (Math.min(ms, TICK_MS_MAX) >= this.#tickMs) return;
    clearInterval(this.#timer);
    this.#tickMs = Math.min(ms, TICK_MS_MAX);
    this.#timer = setInterval(() => this.#tick(), this.#tickMs);
  }

  /**
   * Renew the leases that are due, with separate requests per partition, so that one without a
   * leader delays no other.
   */
  #tick(): void {
    if (this.#held.size + this.#finished.size === 0) this.close();
    const live = [...this.#held.values()].filter(
      (lease) => performance.now() < (lease.excusedUntil ?? 0) || this.check(lease),
    );
    const due = new Map<number, Lease[]>();
    for (const lease of [...live, ...this.#finished.values()]) {
      const { partition } = lease.event;
      if (performance.now() >= lease.renewAt) {
        if (!due.has(partition)) due.set(partition, []);
        due.get(partition)?.push(lease);
      }
    }
    for (const leases of due.values()) {
      while (leases.length > 0) void this.#renew(leases.splice(0, RECEIPTS_MAX));
    }
  }

  /**
   * Make one attempt to renew leases. If it fails or is slow, a later tick makes another while
   * there is time.
   */
  async #renew(leases: Lease[]): Promise<void> {
    const sent = new Map(leases.map((lease) => [lease.receipt, lease]));
    const ms = Math.min(EXTENSION_MS_MAX, Math.max(...leases.map(({ event }) => event.lease_ms)));
    const sentAt = performance.now();
    for (const lease of leases) lease.renewAt = sentAt + Math.min(ms / 5, RENEWAL_MS_MAX);
    let lost = new Set<string>();
    let stopping: string[];
    let why =
      "a timeout, a restore or a reset of the group ended it, or a new leader heard too late";
    try {
      stopping = await this.#group.extend([...sent.keys()], ms, Math.min(ms / 6, PATIENCE_MS_MAX));
    } catch (error) {
      if (isRetryable(error)) {
        const retryAt = sentAt + Math.min(ms / 20, TICK_MS_MAX);
        // While the nodes refuse connections or report no leader, no other worker can get the
        // event, so its call may go on. A TCP proxy refuses by hanging up. Only silence suggests
        // that this worker is the one that is cut off.
        const isOutage = error.code === "connection_lost" || error.status !== undefined;
        for (const lease of leases) {
          lease.renewAt = Math.min(lease.renewAt, retryAt);
          if (isOutage) lease.excusedUntil = performance.now() + Math.max(ms, ATTEMPT_MS);
        }
        return;
      }
      lost = new Set(lostReceipts(error) ?? sent.keys());
      if (!lostReceipts(error)) why = `its renewal was refused: ${String(error)}`;
      stopping = (error instanceof ChronosError && (error.details.stop as string[])) || [];
    }
    for (const lease of stopping.map((receipt) => sent.get(receipt))) {
      if (!lease || lease.isStopping) continue;
      lease.isStopping = true;
      this.#onStop(lease);
    }
    for (const [receipt, lease] of sent) {
      if (receipt !== lease.receipt) continue;
      if (lost.has(receipt)) this.#lose(lease, why);
      else if (sentAt + ms > lease.endsAt) Object.assign(lease, term(sentAt, ms));
    }
  }

  #lose(lease: Lease, why: string): void {
    if (!this.drop(lease)) return;
    const message = `the lease was lost, so the event may be delivered again: ${why}`;
    this.#onLost(lease, new ChronosError("lease_lost", message));
  }
}

/**
 * Return when to renew a lease that begins at `from`, and when it ends. At least two thirds of it
 * are left for the renewal.
 */
function term(from: number, ms: number): Pick<Lease, "renewAt" | "endsAt"> {
  return { renewAt: from + Math.min(ms / 3, RENEWAL_MS_MAX), endsAt: from + ms };
}

/**
 * Tell whether a delivery may have waited so long that its lease is over, as in the socket of a
 * frozen process.
 *
 * Its age is judged by the node's send time, but cannot exceed the duration of its pull. A wrong
 * clock on either side therefore costs only a claim.
 */
function mayBeStale(sentTs: number | undefined, pullMs: number, leaseMs: number): boolean {
  const ageMs = sentTs === undefined ? 0 : Math.abs(Date.now() - sentTs);
  return Math.min(ageMs, pullMs) > Math.min(STALE_MS, leaseMs / 4);
}

/**
 * Return a number that grows by the time that `performance.now()` misses, as it does while the
 * machine is suspended.
 */
export function uncountedMs(): number {
  return Date.now() - performance.now();
}

/**
 * Tell whether a lease may have ended unnoticed, because the machine was suspended. A step of the
 * wall clock looks the same, and costs only a second delivery.
 */
export function wasSuspended(lease: Lease): boolean {
  return uncountedMs() - lease.uncountedMs > SUSPEND_MS;
}

function placeOf({ partition, offset }: { partition: number; offset: number }): string {
  return `${partition}/${offset}`;
}
