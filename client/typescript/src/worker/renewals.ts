// Which leases share a renewal, and how many renewals may be open.
//
// A worker's leases normally share one request. A partition that a node could not reach moves to
// another lane until it is renewed again, so that it delays no other.
import { ATTEMPT_MS } from "../api.js";
import { ChronosError, isRetryable } from "../errors.js";
import { performance } from "../timers.js";
import { ExtraTries } from "../tries.js";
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
/** A slow node is spared for some response times, but a new leader must hear within this time. */
const SPARED_MS_MAX = 2000;
export const ENDED =
  "a timeout, a restore or a reset of the group ended it, or a new leader heard too late";

type Lane = "healthy" | "troubled";
type Outcome = "renewed" | "answered" | "unanswered";

interface Renewal {
  sentAt: number;
  /** Since when its lane has been waiting for an answer. */
  silentSince: number;
  /** When an extra try is due. */
  slowAt: number;
  node?: number;
}

/** A lane's renewals. Each stays open for long, so that even a slow node's response counts. */
class Traffic {
  readonly tries = new ExtraTries();
  readonly open = new Set<Renewal>();
  /** The latest renewal, until it ends or one that it repeats succeeds. */
  awaited: Renewal | undefined;

  end(renewal: Renewal, isRenewed: boolean): void {
    this.open.delete(renewal);
    // A node that thaws also answers renewals that others have long overtaken.
    const counts = isRenewed && this.awaited?.silentSince === renewal.silentSince;
    if (counts) this.tries.succeeded(renewal.sentAt);
    if (counts || this.awaited === renewal) this.awaited = undefined;
  }
}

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
  readonly #traffic = new Map<Lane, Traffic>();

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
      const lane = this.#troubled.has(lease.event.partition) ? "troubled" : "healthy";
      if (!lanes.has(lane)) lanes.set(lane, []);
      lanes.get(lane)?.push(lease);
    }
    for (const [lane, some] of lanes) {
      const traffic = this.#traffic.get(lane) ?? new Traffic();
      this.#traffic.set(lane, traffic);
      const { awaited, tries } = traffic;
      const sparedMs = Math.min(4 * tries.recentMs, SPARED_MS_MAX);
      const allowedMs = lane === "healthy" ? this.#watch.renewalMs || sparedMs : 0;
      if (!some.some((lease) => lease.renewedAt + intervalMs(lease, allowedMs) <= now)) continue;
      if (!awaited || (now >= awaited.slowAt && tries.take())) void this.#send(lane, traffic, some);
    }
  }

  async #send(lane: Lane, traffic: Traffic, leases: Lease[]): Promise<void> {
    const ms = Math.min(EXTENSION_MS_MAX, Math.max(...leases.map(({ event }) => event.lease_ms)));
    const { tries, open, awaited: slow } = traffic;
    const sentAt = performance.now();
    const silentSince = slow?.silentSince ?? sentAt;
    const slowMs = Math.min(ms / 6, tries.delayMs(sentAt - silentSince));
    const own: Renewal = { sentAt, silentSince, slowAt: sentAt + slowMs };
    const timeoutMs = Math.min(ATTEMPT_MS, ms);
    // One renewal waits long for a troubled partition. The others are answered before they are slow.
    const isPatient = lane !== "healthy" && open.size === 0;
    const timing = {
      timeoutMs,
      leadersMs: Math.ceil(Math.min(timeoutMs, isPatient ? Infinity : slowMs) * (2 / 3)),
      way: { avoid: slow?.node, onChosen: (node: number) => (own.node = node) },
    };
    open.add(own);
    traffic.awaited = own;
    const requests = [];
    while (leases.length > 0) {
      requests.push(this.#renew(leases.splice(0, RECEIPTS_MAX), ms, timing));
    }
    const outcomes = await Promise.all(requests);
    const isRenewed = outcomes.every((one) => one === "renewed");
    traffic.end(own, isRenewed);
    if (!slow || !open.has(slow) || outcomes.includes("unanswered")) return;
    tries.overtook();
    this.#group.redial(silentSince);
    this.#watch.abandon();
  }

  /** Make one attempt to renew leases. If it fails, they stay due. */
  async #renew(leases: Lease[], ms: number, timing: Timing): Promise<Outcome> {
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
        return "unanswered";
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
    return unreachable.size > 0 ? "answered" : "renewed";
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
function intervalMs({ event: { lease_ms: ms } }: Lease, allowedMs: number): number {
  return Math.max(Math.min(ms / 3, RENEWAL_MS_MAX), Math.min(ms * WATCHED_SHARE, allowedMs));
}
