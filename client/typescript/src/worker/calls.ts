// Runs the calls of a handler, enforces their timeouts, and decides how each event is settled.
import { AsyncResource } from "node:async_hooks";
import { ChronosError, invalid } from "../errors.js";
import { clearTimeout, performance, setTimeout } from "../timers.js";
import { nackFor, Reject, RetryLater } from "./failures.js";
import type { Group, Verdict } from "./group.js";
import { ALONE, type Lease } from "./leases.js";
import type { Handler, JobContext, Report } from "./options.js";
import { verdictFor, type Progress } from "./reports.js";

interface Call {
  readonly controller: AbortController;
  /** Ends the call's time to run, and after a timeout or an interruption, its time to clean up. */
  timer: NodeJS.Timeout;
  /** Whether the handler has read its signal. */
  hasSignal: boolean;
  /** After a timeout or an interruption: how the event is settled, if the call may have given up. */
  verdict?: Verdict;
  /** What the handler has reported. */
  reported?: Verdict;
  /** Whether the event was settled with that verdict. */
  isSettled: boolean;
}

interface Host {
  handler: Handler;
  timeoutMs: number;
  report: Report;
  progress: Progress;
  group: Group;
  settle(lease: Lease, verdict: Verdict): void;
  /** Called whenever `running` or `unsettled` has decreased, or a call has timed out. */
  onProgress(): void;
}

/** The weight of the latest call in the mean duration. */
const SMOOTHING = 0.2;
/** How long the event of an aborted call stays leased, so that its retry finds it cleaned up. */
const UNWIND_MS = 3000;
/** The same after a timeout, unless that is longer. Nothing can stop a call that ignores it. */
const OVERDUE_MS = 300_000;
const INTERRUPTED: Verdict = { release: { started: true } };

export class Calls {
  /** The recent mean duration of a call; undefined before the first one ends. */
  meanMs: number | undefined;
  /** When a call last exceeded its timeout. */
  timedOutAt = Infinity;
  #alone: Lease | undefined;
  readonly #host: Host;
  readonly #calls = new Map<Lease, Call>();

  constructor(host: Host) {
    this.#host = host;
  }

  /** The calls that have not returned. An aborted one counts, because nothing can stop it. */
  get running(): number {
    return this.#calls.size;
  }

  /** Whether the outcome of some running call still matters. */
  get unsettled(): boolean {
    for (const call of this.#calls.values()) if (!call.isSettled) return true;
    return false;
  }

  /** Whether every running call has been aborted. */
  get areAllAborted(): boolean {
    for (const call of this.#calls.values()) if (!call.verdict) return false;
    return true;
  }

  /** Whether a call is running that must run alone. */
  get isReserved(): boolean {
    return this.#alone !== undefined && this.#calls.get(this.#alone)?.isSettled === false;
  }

  start(lease: Lease): void {
    if (lease.suspicion === ALONE) this.#isolate(lease);
    const timer = setTimeout(() => this.#timeOut(lease, call), this.#host.timeoutMs);
    const call = { controller: new AbortController(), timer, hasSignal: false, isSettled: false };
    this.#calls.set(lease, call);
    // What a call puts into an AsyncLocalStorage, such as its tenant, must not reach the next.
    void new AsyncResource("chronosdb.call").runInAsyncScope(() => this.#run(lease, call));
  }

  /**
   * Abort the call of an event, if it has one. If the call succeeds anyway, the event is still
   * acked.
   */
  abort(lease: Lease, reason: ChronosError): void {
    this.#calls.get(lease)?.controller.abort(reason);
  }

  /** Abort all calls, and release each event once its call has cleaned up. */
  interrupt(): void {
    for (const [lease, call] of this.#calls) {
      const reason = new ChronosError("closed", "the shutdown grace ended during the call");
      this.#end(lease, call, INTERRUPTED, reason, call.hasSignal ? UNWIND_MS : 0);
    }
  }

  #isolate(lease: Lease): void {
    this.#alone = lease;
    if (lease.aloneMs === undefined || lease.aloneMs >= this.#host.timeoutMs) return;
    setTimeout(() => {
      if (this.#alone !== lease) return;
      this.#alone = undefined;
      this.#host.onProgress();
    }, lease.aloneMs).unref();
  }

  async #run(lease: Lease, call: Call): Promise<void> {
    const { controller } = call;
    const { handler, report } = this.#host;
    const startedAt = performance.now();
    try {
      const result = await handler(lease.event, this.#context(lease, call));
      if (result instanceof RetryLater || result instanceof Reject) throw result;
      // A handler that has never looked at its signal has done all its work.
      const isStopped = lease.isStopping && call.hasSignal;
      if (!call.hasSignal && !call.isSettled) delete call.verdict;
      if (!call.verdict)
        this.#host.settle(lease, call.reported ?? (isStopped ? INTERRUPTED : "ack"));
    } catch (error) {
      const isIntended = error instanceof RetryLater || error instanceof Reject;
      if (!isIntended && !isAbort(error, controller.signal)) report(error, lease.event);
      const isStopped = lease.isStopping && isAbort(error, controller.signal);
      if (!call.verdict)
        this.#host.settle(lease, isStopped ? INTERRUPTED : { nack: nackFor(error) });
    } finally {
      clearTimeout(call.timer);
      this.#settleAborted(lease, call);
      this.#calls.delete(lease);
      this.#host.progress.forget(lease);
      const tookMs = performance.now() - startedAt;
      this.meanMs = SMOOTHING * tookMs + (1 - SMOOTHING) * (this.meanMs ?? tookMs);
      this.#host.onProgress();
    }
  }

  #context(lease: Lease, call: Call): JobContext {
    return {
      get signal() {
        call.hasSignal = true;
        return call.controller.signal; // Node creates it on first use, which is slow.
      },
      progress: (value) => {
        if (this.#calls.has(lease) && !call.isSettled) this.#host.progress.set(lease, value);
      },
      report: (status, details = {}) => {
        if (!this.#calls.has(lease)) throw invalid("call report before the handler returns");
        call.reported = verdictFor(status, details);
      },
    };
  }

  #timeOut(lease: Lease, call: Call): void {
    this.timedOutAt = performance.now();
    const reason = `the handler exceeded its timeout of ${this.#host.timeoutMs} ms`;
    const error = new ChronosError(
      "timeout",
      `${reason}; it keeps its place and its event until it returns`,
    );
    const waitMs = Math.max(this.#host.timeoutMs, OVERDUE_MS);
    this.#end(lease, call, { nack: { reason, error_type: "TimeoutError" } }, error, waitMs);
    this.#host.onProgress();
  }

  /** Abort a running call, and settle its event when it has returned or has had `waitMs`. */
  #end(lease: Lease, call: Call, verdict: Verdict, reason: ChronosError, waitMs: number): void {
    if (call.isSettled) return;
    const { report } = this.#host;
    const isFirst = !call.verdict;
    call.verdict ??= verdict;
    clearTimeout(call.timer);
    if (waitMs) {
      call.timer = setTimeout(() => {
        const problem = `the call still runs ${waitMs} ms after it was aborted`;
        report(reason.with({ message: `${problem}; its event is handed back` }), lease.event);
        this.#settleAborted(lease, call);
      }, waitMs);
    } else this.#settleAborted(lease, call);
    if (isFirst) report(reason, lease.event);
    call.controller.abort(reason);
  }

  #settleAborted(lease: Lease, call: Call): void {
    if (!call.verdict || call.isSettled) return;
    call.isSettled = true;
    this.#host.progress.forget(lease);
    this.#host.settle(lease, call.verdict);
    this.#host.onProgress();
  }
}

/** Tell whether an error only passes on the signal's reason, as `fetch` and Node's own APIs do. */
function isAbort(error: unknown, signal: AbortSignal): boolean {
  const cause = error instanceof Error ? error.cause : undefined;
  return signal.aborted && (error === signal.reason || cause === signal.reason);
}
