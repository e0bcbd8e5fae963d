// Which leases share a renewal, and how many renewals may be open.
//
// A worker's leases normally share one request. A partition that a node could not reach moves to
// another lane until it is renewed again, so that it delays no other.
import { ATTEMPT_MS } from "../api.js";
import { ChronosError, isRetryable } from "../errors.js";
import { performance } from "../timers.js";
import { lostReceipts, RECEIPTS_MAX, type Group, type Timing } from "./group.js";
import type { Lease } from "./leases.js";
import { Watch } from "./watch.js";

const EXTENSION_MS_MAX = 12 * 3_600_000;
/**
 * The longest time between renewals without a watch. A new leader withholds an event only for its
 * `lease_grace`, and a renewal must arrive in that time to keep the lease. Its response also tells
 * of a stop, which must reach the handler within a second.
 */
const RENEWAL_MS_MAX = 600;
/** With a watch, at most this share of a lease passes between renewals. */
const WATCHED_SHARE = 1 / 10;
/** After a renewal has taken this long, a second one goes to another node or connection. */
const SLOW_MS_MAX = 750;
export const ENDED =
  "a timeout, a restore or a reset of the group ended it, or a new leader heard too late";

/** Older nodes do not say which partition has failed. With them, each has a lane, by its number. */
type Lane = "healthy" | "troubled" | number;

interface Host {
  onLost(lease: Lease, why: string): void;
  onStop(lease: Lease): void;
}

/** What a node says about a renewal, in its response or in the details of its error. */
interface Answer {
  lost?: string[];
  stop?: string[];
  unreachable?: number[];
}

export class Renewals {
  readonly #group: Group;
  readonly #host: Host;
  readonly #watch: Watch;
  /** The partitions whose last renewal has failed at a node. */
  readonly #troubled = new Set<number>();
  /** Each lane's open renewal. It waits long, so that even a slow node's response counts. */
  readonly #first = new Map<Lane, { isSlow: boolean }>();
  /** The lanes with a second renewal beside a slow one. That soon makes way for another try. */
  readonly #second = new Set<Lane>();

  constructor(group: Group, host: Host) {
    this.#group = group;
    this.#host = host;
    this.#watch = new Watch(group);
  }

  close(): void {
    this.#watch.abandon();
  }

  /** Renew all leases of each lane in which one is due. They are then due together. */
  sendDue(leases: Lease[]): void {
    if (leases.length > 0) this.#watch.prolong();
    const now = performance.now();
    const lanes = new Map<Lane, Lease[]>();
    for (const lease of leases) {
      const lane = this.#laneOf(lease, now);
      if (!lanes.has(lane)) lanes.set(lane, []);
      lanes.get(lane)?.push(lease);
    }
    for (const [lane, some] of lanes) {
      const first = this.#first.get(lane);
      const hasRoom = !first || (first.isSlow && !this.#second.has(lane));
      const watchedMs = lane === "healthy" ? this.#watch.renewalMs : 0;
      const isDue = some.some((lease) => lease.renewedAt + intervalMs(lease, watchedMs) <= now);
      if (hasRoom && isDue) void this.#send(lane, some);
    }
  }

  #laneOf({ event, endsAt }: Lease, now: number): Lane {
    const isTroubled = this.#troubled.has(event.partition);
    if (this.#group.namesUnreachable) return isTroubled ? "troubled" : "healthy";
    // An older node may wait for one silent leader for longer than the lease lasts.
    return isTroubled || endsAt - now < event.lease_ms / 2 ? event.partition : "healthy";
  }

  async #send(lane: Lane, leases: Lease[]): Promise<void> {
    const ms = Math.min(EXTENSION_MS_MAX, Math.max(...leases.map(({ event }) => event.lease_ms)));
    const slowMs = Math.ceil(Math.min(ms / 6, SLOW_MS_MAX));
    const isSecond = this.#first.has(lane);
    const state = { isSlow: false };
    if (isSecond) this.#second.add(lane);
    else this.#first.set(lane, state);
    const timeoutMs = isSecond ? 2 * slowMs : Math.min(ATTEMPT_MS, ms);
    const notify = () => {
      state.isSlow = true;
      this.#watch.abandon();
    };
    const timing = {
      timeoutMs,
      leadersMs: Math.ceil((lane === "healthy" ? slowMs : timeoutMs) * (2 / 3)),
      slow: { afterMs: slowMs, notify },
    };
    const requests = [];
    while (leases.length > 0) {
      requests.push(this.#renew(leases.splice(0, RECEIPTS_MAX), ms, timing));
    }
    await Promise.all(requests);
    (isSecond ? this.#second : this.#first).delete(lane);
  }

  /** Make one attempt to renew leases. If it fails, they stay due. */
  async #renew(leases: Lease[], ms: number, timing: Timing): Promise<void> {
    const sent = new Map(leases.map((lease) => [lease.receipt, lease]));
    const sentAt = performance.now();
    let answer: Answer;
    let why = ENDED;
    try {
      answer = await this.#group.extend([...sent.keys()], ms, timing);
      // A watch would end at once while a job is stopping, and saves nothing for short leases.
      if (!answer.stop && ms * WATCHED_SHARE > RENEWAL_MS_MAX) this.#watch.open();
    } catch (error) {
      if (error instanceof ChronosError && lostReceipts(error)) answer = error.details;
      else if (!isRetryable(error)) {
        answer = { lost: [...sent.keys()] };
        why = `its renewal was refused: ${String(error)}`;
      } else if (error.code === "connection_lost" || error.status === undefined) {
        // A TCP proxy refuses by hanging up. Only silence suggests that this worker is cut off.
        if (error.code === "connection_lost") for (const lease of leases) excuse(lease, ms);
        return;
      } else answer = { unreachable: leases.map(({ event }) => event.partition), ...error.details };
    }
    const lost = new Set(answer.lost);
    const stopping = new Set(answer.stop);
    const unreachable = new Set(answer.unreachable);
    for (const [receipt, lease] of sent) {
      const { partition } = lease.event;
      if (unreachable.has(partition)) {
        this.#troubled.add(partition);
        excuse(lease, ms);
        continue;
      }
      this.#troubled.delete(partition);
      if (stopping.has(receipt) && !lease.isStopping) {
        lease.isStopping = true;
        this.#host.onStop(lease);
      }
      if (receipt !== lease.receipt) continue;
      lease.renewedAt = Math.max(lease.renewedAt, sentAt);
      if (lost.has(receipt)) this.#host.onLost(lease, why);
      else lease.endsAt = Math.max(lease.endsAt, sentAt + ms);
    }
  }
}

/**
 * Let a call go on for a while without its lease. While the nodes refuse connections or report no
 * leader, no other worker can get the event.
 */
function excuse(lease: Lease, ms: number): void {
  lease.excusedUntil = performance.now() + Math.max(ms, ATTEMPT_MS);
}

/** Return the time between a lease's renewals. At least two thirds of it are left for each. */
function intervalMs({ event: { lease_ms: ms } }: Lease, watchedMs: number): number {
  return Math.max(Math.min(ms / 3, RENEWAL_MS_MAX), Math.min(ms * WATCHED_SHARE, watchedMs));
}
