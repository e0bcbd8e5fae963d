// A worker's loop: when to pull, when to start calls, and how to stop.
import { backoffMs, type Api } from "../api.js";
import { ChronosError, isRetryable } from "../errors.js";
import { clearTimeout, nextTurn, performance, setTimeout } from "../timers.js";
import { Calls } from "./calls.js";
import { Group, lostReceipts, RECEIPTS_MAX, type GroupName, type Verdict } from "./group.js";
import { ALONE, Leases, uncountedMs, wasSuspended, type Lease } from "./leases.js";
import { checkOptions, graceMs } from "./options.js";
import type { CloseOptions, Handler, WorkerOptions } from "./options.js";
import { Progress } from "./reports.js";
import { Settler } from "./settler.js";

/** The worker fetches ahead as many events as it is likely to start within this time. */
const AHEAD_MS = 50;
/**
 * A buffered event is released after this time. An erasure or a cancel waits for that long, so the
 * worker must keep to it.
 */
const BUFFERED_MS_MAX = 200;
const BUFFERED_BYTES_MAX = 16 * 1024 * 1024;
/** After the grace period, the last verdicts get this long to reach a node. */
const LEAVE_MS = 2000;
/** If calls have used that time to clean up, their verdicts get this long. */
const LEAVE_MS_MIN = 1000;
const UNSTARTED: Verdict = { release: { started: false } };
const WAIT_MS_MAX = 60_000;

/** A running worker, which `Client.worker` returns. */
export class Worker {
  readonly #closed: Promise<void>;
  /** Whether the program has asked for `closed`, and so can react if the worker stops. */
  #isWatched = false;
  /** The value of `timedOutAt` for which the worker was last reported as stuck. */
  #reportedTimeout: number | undefined;
  readonly #options: ReturnType<typeof checkOptions>;
  readonly #group: Group;
  readonly #leases: Leases;
  readonly #settler: Settler;
  readonly #calls: Calls;
  /** The events that wait for a call, oldest first. */
  readonly #buffer: Lease[] = [];
  #bufferedBytes = 0;
  #isPulling = false;
  /** The suspects that start next, once they are claimed. */
  #suspects: Lease[] = [];
  #isClaiming = false;
  /** Whether the latest event was a suspect. Nothing is fetched ahead then. */
  #isWary = false;
  /** The consecutive failed pulls, and the time at which to try again. */
  #failures = 0;
  #pullAt = 0;
  /** The error that has stopped the worker, which `closed` rejects with. */
  #refusal: { error: unknown } | undefined;
  /** The end of the grace period, once the worker is closing. */
  #interruptAt: number | undefined;
  #hasChanged = false;
  #wake: (() => void) | undefined;

  constructor(
    api: Api,
    name: GroupName,
    handler: Handler,
    options: WorkerOptions,
    onStop: () => void,
  ) {
    this.#options = checkOptions(`${name.topic}/${name.group}`, handler, options);
    this.#group = new Group(api, name, this.#options.pullWaitMs, this.#options.report);
    const { report, timeoutMs } = this.#options;
    const onProgress = () => this.#changed();
    const settle = (lease: Lease, verdict: Verdict) => this.#settler.add(lease, verdict);
    const group = this.#group;
    const progress = new Progress(group, report);
    this.#calls = new Calls({ handler, timeoutMs, report, progress, group, settle, onProgress });
    this.#leases = new Leases(
      this.#group,
      (lease, error) => {
        report(error, lease.event);
        this.#calls.abort(lease, error);
      },
      (lease) => this.#calls.abort(lease, new ChronosError("stopped", "the job was stopped")),
    );
    this.#settler = new Settler(this.#group, this.#leases, report, onProgress);
    this.#closed = this.#run().finally(onStop);
  }

  /**
   * Resolves once the worker has stopped.
   *
   * Rejects if a node refused the worker, as for a missing topic or grant, or if it is stuck: all
   * its concurrent calls ignore their timeout. Unless the rejection is handled, Node ends the
   * process. If a program neither reads this nor sets `stuckAfter`, a stuck worker is only reported
   * to `onError`.
   */
  get closed(): Promise<void> {
    this.#isWatched = true;
    this.#changed();
    return this.#closed;
  }

  /**
   * Take no more events, hand back those that have not started, and wait for the running calls and
   * their acks. Calls that outlast the grace period are aborted, and get 3 s to clean up.
   */
  async close(options: CloseOptions = {}): Promise<void> {
    this.#stop(graceMs(options));
    await this.#closed;
  }

  #stop(withinMs: number): void {
    this.#interruptAt = Math.min(this.#interruptAt ?? Infinity, performance.now() + withinMs);
    this.#changed();
  }

  async #run(): Promise<void> {
    while (this.#interruptAt === undefined) {
      this.#startCalls();
      this.#pullIfRoom();
      const staleAt = (this.#buffer[0]?.receivedAt ?? Infinity) + BUFFERED_MS_MAX;
      await this.#nextChange(Math.min(staleAt, this.#pullAt || Infinity, this.#checkStuck()));
    }
    await this.#drain();
    if (this.#refusal) throw this.#refusal.error;
  }

  /**
   * Release the unstarted events, wait for the calls until the grace period ends, and send the last
   * verdicts.
   */
  async #drain(): Promise<void> {
    // If this fails, the events of the open pull wait for the ack timeout, and use up no attempt.
    const left = this.#group.leave().catch(() => undefined);
    for (const lease of this.#suspects.splice(0)) this.#settler.add(lease, UNSTARTED);
    let leaveAt: number | undefined;
    let giveUp: NodeJS.Timeout | undefined;
    for (;;) {
      this.#handBack(Infinity);
      const interruptAt = this.#interruptAt ?? 0;
      if (performance.now() >= interruptAt) {
        this.#calls.interrupt();
        leaveAt ??= performance.now() + LEAVE_MS;
        const leftMs = Math.max(leaveAt - performance.now(), LEAVE_MS_MIN);
        if (!this.#calls.unsettled) giveUp ??= setTimeout(() => this.#group.abort(), leftMs);
      }
      if (!this.#isPulling && !this.#calls.unsettled && this.#settler.unsettled === 0) break;
      await this.#nextChange(leaveAt ? Infinity : interruptAt);
    }
    await left;
    clearTimeout(giveUp);
    this.#group.abort();
    this.#leases.close();
  }

  /**
   * Stop or report the worker if all its calls have ignored their timeout for too long. Return the
   * time at which to check again.
   */
  #checkStuck(): number {
    const { concurrency, stuckMs, stopsIfStuck, report } = this.#options;
    if (this.#calls.running < concurrency || !this.#calls.areAllAborted) return Infinity;
    const { timedOutAt } = this.#calls;
    if (performance.now() < timedOutAt + stuckMs) return timedOutAt + stuckMs;
    const problem = `all ${concurrency} places hold calls that ignore their timeout`;
    const advice = "restart the process, and pass `signal` on to whatever the handler awaits";
    const error = new ChronosError("worker_stuck", `${problem}; ${advice}`);
    if (stopsIfStuck || this.#isWatched) this.#fail(error);
    else if (this.#reportedTimeout !== timedOutAt) report(error);
    this.#reportedTimeout = timedOutAt;
    return Infinity;
  }

  #fail(error: unknown): void {
    this.#refusal = { error };
    this.#stop(graceMs({}));
  }

  /** Wait for a change or a time. Then let I/O and timers run, which fast handlers would starve. */
  async #nextChange(until: number): Promise<void> {
    if (!this.#hasChanged) {
      const waitMs = Math.max(1, Math.min(until - performance.now(), WAIT_MS_MAX));
      let timer: NodeJS.Timeout | undefined;
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
        timer = setTimeout(resolve, waitMs);
      });
      clearTimeout(timer);
    }
    await nextTurn();
    this.#hasChanged = false;
  }

  #changed(): void {
    this.#hasChanged = true;
    this.#wake?.();
  }

  /**
   * Start buffered events while there is room. Suspects are claimed first, and start afterwards.
   */
  #startCalls(): void {
    // A handler may close the worker before it returns.
    while (this.#interruptAt === undefined) {
      this.#handBack(performance.now() - BUFFERED_MS_MAX); // The last call may have blocked.
      const free = this.#options.concurrency - this.#calls.running;
      const [lease] = this.#buffer;
      if (!lease || free === 0 || this.#isHeldUp) break;
      this.#isWary = lease.suspicion > 0;
      if (this.#isWary) this.#chooseSuspects(lease.suspicion, free);
      else this.#start(this.#unbuffer() as Lease);
    }
    const [suspect] = this.#suspects;
    // Send all acks before a suspect starts. If it crashes the process, finished events must not
    // run again.
    if (!suspect || this.#isClaiming || this.#settler.unsettled > 0) return;
    if (suspect.suspicion < ALONE || !this.#calls.unsettled) void this.#claim();
  }

  /** Whether no further event may start now. */
  get #isHeldUp(): boolean {
    return this.#settler.isBehind || this.#suspects.length > 0 || this.#calls.isReserved;
  }

  #start(lease: Lease): void {
    if (lease.isStopping || hasExpiredHere(lease) || wasSuspended(lease))
      this.#settler.add(lease, UNSTARTED);
    else if (this.#leases.check(lease)) this.#calls.start(lease);
  }

  /** Take the first buffered events as the next suspects, and release the rest to other workers. */
  #chooseSuspects(suspicion: number, free: number): void {
    const most = suspicion === ALONE ? 1 : Math.min(free, RECEIPTS_MAX);
    while (this.#suspects.length < most && this.#buffer[0]?.suspicion === suspicion) {
      this.#suspects.push(this.#unbuffer() as Lease);
    }
    this.#handBack(Infinity);
  }

  /** Claim the chosen suspects. Start those that are granted, and release the others. */
  async #claim(): Promise<void> {
    const receipts = this.#suspects.map(({ receipt }) => receipt);
    let failed = new Set<string>();
    this.#isClaiming = true;
    try {
      await this.#group.claim(receipts);
    } catch (error) {
      failed = new Set(lostReceipts(error) ?? receipts);
    }
    const until = performance.now() + BUFFERED_MS_MAX;
    for (const lease of this.#suspects.splice(0)) {
      const mayStart = this.#interruptAt === undefined && performance.now() < until;
      if (mayStart && !failed.has(lease.receipt)) this.#start(lease);
      else this.#settler.add(lease, UNSTARTED);
    }
    this.#isClaiming = false;
    this.#changed();
  }

  /** Release the buffered events that were received before a time. */
  #handBack(before: number): void {
    while ((this.#buffer[0]?.receivedAt ?? Infinity) < before) {
      this.#settler.add(this.#unbuffer() as Lease, UNSTARTED);
      // The handler is slower than measured, so stop fetching ahead until it is measured again.
      this.#calls.meanMs = undefined;
    }
  }

  #unbuffer(): Lease | undefined {
    const lease = this.#buffer.shift();
    this.#bufferedBytes -= lease?.event.payload_bytes ?? 0;
    return lease;
  }

  /**
   * Start a pull if there is room for enough events: the free calls, plus those likely to start
   * soon.
   */
  #pullIfRoom(): void {
    if (this.#isPulling || this.#interruptAt !== undefined) return;
    if (performance.now() < this.#pullAt) return;
    this.#pullAt = 0;
    if (this.#isHeldUp || this.#bufferedBytes >= BUFFERED_BYTES_MAX) return;
    const { concurrency, prefetch } = this.#options;
    const likely = (concurrency * AHEAD_MS) / (this.#calls.meanMs ?? Infinity);
    const ahead = this.#isWary ? 0 : Math.min(prefetch, Math.floor(likely));
    const room = concurrency + ahead - this.#calls.running - this.#buffer.length;
    if (room <= ahead / 2) return;
    void this.#pull(Math.min(room, RECEIPTS_MAX));
  }

  async #pull(limit: number): Promise<void> {
    this.#isPulling = true;
    const asked = { at: performance.now(), uncountedMs: uncountedMs() };
    try {
      for (const delivery of await this.#group.pull({ ...this.#options.group, limit })) {
        const lease = this.#leases.hold(delivery, asked);
        if (!lease) continue;
        this.#buffer.push(lease);
        this.#bufferedBytes += delivery.payload_bytes;
      }
      this.#failures = 0;
      // Start the calls now, because other work may delay the next turn for too long.
      this.#startCalls();
    } catch (error) {
      if (isRetryable(error)) {
        this.#pullAt = performance.now() + backoffMs(this.#failures++);
        if (this.#failures === this.#group.nodes) {
          const message = `no node serves pulls; the worker keeps trying: ${error.message}`;
          this.#options.report(error.with({ message }));
        }
      } else if (!(error instanceof ChronosError && error.code === "closed")) this.#fail(error);
    }
    this.#isPulling = false;
    this.#changed();
  }
}

/**
 * Tell whether an event has expired while it was buffered. A fresh delivery never has: the node has
 * judged it by its own clock, and ours may be ahead.
 */
function hasExpiredHere({ event, receivedAt }: Lease): boolean {
  const hasExpired = (event.expires_ts ?? Infinity) <= Date.now();
  return hasExpired && performance.now() - receivedAt > AHEAD_MS;
}
