// The events that a worker holds, and the end of their leases.
import type { Schemas } from "../api.js";
import { decodeContent } from "../content.js";
import { ChronosError } from "../errors.js";
import { withId, type Delivery } from "../events.js";
import { clearInterval, performance, setInterval } from "../timers.js";
import type { Group } from "./group.js";
import { Renewals } from "./renewals.js";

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
  renewedAt: number;
  endsAt: number;
  /**
   * Until this time, the call goes on even if the lease has run out, because no node was serving.
   */
  excusedUntil?: number;
  /** Whether its job is to stop. */
  isStopping?: boolean;
  /** Whether its call has succeeded, and a loss of the lease would still have to be reported. */
  awaitsAck?: boolean;
}

export const ALONE = 2;
const TICK_MS_MAX = 250;
/** A delivery that is older than this when it is read is claimed before it starts. */
const STALE_MS = 1000;
/** A shorter suspend of the machine is ignored. */
const SUSPEND_MS = 250;
const RAN_OUT = "it ran out; no node renewed it in time, or the event loop was blocked";

export class Leases {
  readonly #onLost: (lease: Lease, error: ChronosError) => void;
  readonly #renewals: Renewals;
  readonly #held = new Map<string, Lease>();
  /** The leases whose ack or nack no node has confirmed yet, by receipt. */
  readonly #finished = new Map<string, Lease>();
  #timer: NodeJS.Timeout | undefined;
  #tickMs = Infinity;
  #tickedAt = 0;

  constructor(
    group: Group,
    onLost: (lease: Lease, error: ChronosError) => void,
    onStop: (lease: Lease) => void,
  ) {
    this.#renewals = new Renewals(group, {
      onLost: (lease, why) => this.#lose(lease, why),
      onStop,
    });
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
    const times = { renewedAt: receivedAt, endsAt: receivedAt + delivery.lease_ms };
    this.#tickWithin(delivery.lease_ms / 20);
    const known = this.#held.get(placeOf(delivery));
    if (known?.event.id === delivery.message_id) {
      Object.assign(known, { receipt, ...times });
      return undefined;
    }
    if (known) this.#lose(known, "a restore has given its offset to another event");
    const event: Delivery = decodeContent(withId(delivery));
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
    this.#lose(lease, RAN_OUT);
    return false;
  }

  /** Report the leases that had run out at a time when their acks had not arrived. */
  checkAcks(leases: Iterable<Lease>, at = performance.now()): void {
    for (const lease of leases) if (lease.endsAt <= at) this.loseFinished(lease, RAN_OUT);
  }

  /** Report the loss of a lease whose call has succeeded, unless it was reported already. */
  loseFinished(lease: Lease, why: string): void {
    if (!lease.awaitsAck) return;
    lease.awaitsAck = false;
    this.#onLost(lease, lostError(why));
  }

  close(): void {
    this.#stopTicking();
    this.#renewals.close();
  }

  #stopTicking(): void {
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

  /** Report the leases that have run out, and renew the others. */
  #tick(): void {
    if (this.#held.size + this.#finished.size === 0) this.#stopTicking();
    const live = [...this.#held.values()].filter(
      (lease) => performance.now() < (lease.excusedUntil ?? 0) || this.check(lease),
    );
    // If the event loop was blocked since the last tick, an ack's response may still be unread.
    this.checkAcks(this.#finished.values(), this.#tickedAt);
    this.#tickedAt = performance.now();
    this.#renewals.sendDue([...live, ...this.#finished.values()]);
  }

  #lose(lease: Lease, why: string): void {
    if (this.drop(lease)) this.#onLost(lease, lostError(why));
  }
}

function lostError(why: string): ChronosError {
  const message = `the lease was lost, so the event may be delivered again: ${why}`;
  return new ChronosError("lease_lost", message);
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
