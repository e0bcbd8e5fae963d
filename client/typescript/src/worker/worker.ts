// A worker's loop: when to pull, when to start calls, and how to stop.
import { setImmediate as nextTurn } from "node:timers/promises";
import { backoffMs, type Api } from "../api.js";
import { isRetryable } from "../errors.js";
import { Calls } from "./calls.js";
import { Group, RECEIPTS_MAX, type GroupName, type Verdict } from "./group.js";
import { Leases, type Lease } from "./leases.js";
import { checkOptions, graceMs } from "./options.js";
import type { CloseOptions, Handler, WorkerOptions } from "./options.js";
import { Settler } from "./settler.js";

/** The worker fetches ahead as many events as it is likely to start within this time. */
const AHEAD_MS = 50;
/** If that proves wrong, they are handed back after this time, for other workers. */
const BUFFERED_MS_MAX = 1000;
const BUFFERED_BYTES_MAX = 16 * 1024 * 1024;
/** From this attempt on, an event may be one that kills its worker. */
const SUSPECT_ATTEMPT = 3;
const UNSTARTED: Verdict = { release: { started: false } };
const WAIT_MS_MAX = 60_000;

/** A running worker, which `Client.worker` returns. */
export class Worker {
  /**
   * Resolves once the worker has stopped. Rejects if a node refused it, as for a missing topic or
   * grant; unless that is handled, Node ends the process.
   */
  readonly closed: Promise<void>;
  readonly #options: ReturnType<typeof checkOptions>;
  readonly #group: Group;
  readonly #leases: Leases;
  readonly #settler: Settler;
  readonly #calls: Calls;
  /** The events that wait for a call, oldest first. */
  readonly #buffer: Lease[] = [];
  #bufferedBytes = 0;
  #isPulling = false;
  /** Whether the latest pull asked for more than could start. */
  #hasPulledAhead = false;
  /** Whether the latest event was a suspect. Nothing is fetched ahead then. */
  #isWary = false;
  /** The consecutive failed pulls, and the time at which to try again. */
  #failures = 0;
  #pullAt = 0;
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
    this.#group = new Group(api, name);
    this.#options = checkOptions(`${name.topic}/${name.group}`, handler, options);
    const { report, timeoutMs } = this.#options;
    const onProgress = () => this.#changed();
    const settle = (lease: Lease, verdict: Verdict) => this.#settle(lease, verdict);
    this.#settler = new Settler(this.#group, report, onProgress);
    this.#calls = new Calls({ handler, timeoutMs, report, settle, onProgress });
    this.#leases = new Leases(this.#group, (lease, error) => {
      report(error, lease.event);
      this.#calls.abort(lease, error);
    });
    this.closed = this.#run().finally(onStop);
  }

  /**
   * Take no more events, hand back those that have not started, and wait for the running calls and
   * their acks. Calls that outlast the grace period are aborted, and their events handed back.
   */
  async close(options: CloseOptions = {}): Promise<void> {
    this.#stop(graceMs(options));
    await this.closed;
  }

  #stop(withinMs: number): void {
    this.#interruptAt = Math.min(this.#interruptAt ?? Infinity, performance.now() + withinMs);
    this.#changed();
  }

  async #run(): Promise<void> {
    while (this.#interruptAt === undefined) {
      this.#startCalls();
      this.#handBack(performance.now() - BUFFERED_MS_MAX);
      this.#pullIfRoom();
      const staleAt = (this.#buffer[0]?.receivedAt ?? Infinity) + BUFFERED_MS_MAX;
      await this.#nextChange(Math.min(staleAt, this.#pullAt || Infinity));
    }
    for (;;) {
      this.#handBack(Infinity);
      const isOver = performance.now() >= this.#interruptAt;
      if (isOver) this.#calls.interrupt();
      if (!this.#isPulling && !this.#calls.unsettled && this.#settler.unsettled === 0) break;
      await this.#nextChange(isOver ? Infinity : this.#interruptAt);
    }
    this.#leases.close();
    if (this.#refusal) throw this.#refusal.error;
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

  #startCalls(): void {
    // A handler may close the worker before it returns.
    while (this.#calls.running < this.#options.concurrency && this.#interruptAt === undefined) {
      const [lease] = this.#buffer;
      if (!lease || this.#settler.isBehind) return;
      this.#isWary = lease.event.attempt >= SUSPECT_ATTEMPT;
      if (this.#isWary && !this.#holdOnlyCalls()) return;
      this.#unbuffer();
      if (hasExpiredHere(lease)) this.#settle(lease, UNSTARTED);
      else if (this.#leases.check(lease)) this.#calls.start(lease);
    }
  }

  /**
   * Release the events that cannot start now, and return whether no others are held or coming.
   * A crash uses up an attempt of each event that the worker still holds.
   */
  #holdOnlyCalls(): boolean {
    const free = this.#options.concurrency - this.#calls.running;
    while (this.#buffer.length > free) this.#settle(this.#unbuffer(-1) as Lease, UNSTARTED);
    return this.#settler.unsettled === 0 && !(this.#isPulling && this.#hasPulledAhead);
  }

  /** Release the buffered events that were received before a time. */
  #handBack(before: number): void {
    while ((this.#buffer[0]?.receivedAt ?? Infinity) < before) {
      this.#settle(this.#unbuffer() as Lease, UNSTARTED);
      this.#calls.meanMs = undefined; // The handler has become slower than its record.
    }
  }

  #unbuffer(index = 0): Lease | undefined {
    const [lease] = this.#buffer.splice(index, 1);
    this.#bufferedBytes -= lease?.event.payload_bytes ?? 0;
    return lease;
  }

  /** Only an ack counts after its lease has ended. */
  #settle(lease: Lease, verdict: Verdict): void {
    if (this.#leases.drop(lease) || verdict === "ack") this.#settler.add(lease, verdict);
  }

  #pullIfRoom(): void {
    if (this.#isPulling || this.#interruptAt !== undefined) return;
    if (performance.now() < this.#pullAt) return;
    this.#pullAt = 0;
    if (this.#settler.isBehind || this.#bufferedBytes >= BUFFERED_BYTES_MAX) return;
    const { concurrency, prefetch } = this.#options;
    const likely = (concurrency * AHEAD_MS) / (this.#calls.meanMs ?? Infinity);
    const ahead = this.#isWary ? 0 : Math.min(prefetch, Math.floor(likely));
    const room = concurrency + ahead - this.#calls.running - this.#buffer.length;
    if (room <= ahead / 2) return;
    this.#hasPulledAhead = ahead > 0;
    void this.#pull(Math.min(room, RECEIPTS_MAX));
  }

  async #pull(limit: number): Promise<void> {
    this.#isPulling = true;
    try {
      for (const delivery of await this.#group.pull({ ...this.#options.group, limit })) {
        const lease = this.#leases.hold(delivery);
        if (!lease) continue;
        this.#buffer.push(lease);
        this.#bufferedBytes += delivery.payload_bytes;
      }
      this.#failures = 0;
    } catch (error) {
      if (isRetryable(error)) {
        this.#pullAt = performance.now() + backoffMs(this.#failures++);
        if (this.#failures === this.#group.nodes) {
          const message = `no node serves pulls; the worker keeps trying: ${error.message}`;
          this.#options.report(error.with({ message }));
        }
      } else {
        this.#refusal = { error };
        this.#stop(graceMs({}));
      }
    }
    this.#isPulling = false;
    this.#changed();
  }
}

/** The node has judged a fresh delivery by its own clock, which this one may be ahead of. */
function hasExpiredHere({ event, receivedAt }: Lease): boolean {
  const hasExpired = (event.expires_ts ?? Infinity) <= Date.now();
  return hasExpired && performance.now() - receivedAt > AHEAD_MS;
}
