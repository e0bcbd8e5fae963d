// What a handler tells about its job: how it has ended, and how far it is.
import type { Body } from "../api.js";
import { invalid, isRetryable } from "../errors.js";
import { stringify } from "../json.js";
import { performance, sleep } from "../timers.js";
import { checkFields, shown, text } from "../values.js";
import { nackFor } from "./failures.js";
import type { Group, Verdict } from "./group.js";
import type { Lease } from "./leases.js";
import type { Report } from "./options.js";

export type Ending = Body<"POST /topics/{topic}/groups/{group}/report">["status"];

/** Only a success has a `result`, and only another ending has a `reason` or an `error`. */
export interface EndingDetails {
  /** Any JSON value of up to 1 MiB. */
  result?: unknown;
  reason?: string;
  error?: unknown;
}

const ENDINGS = "succeeded failed retried ignored cancelled terminated expired".split(" ");
const RESULT_BYTES = 1024 * 1024;
const PROGRESS_BYTES = 4096;
/** The least time between two reports of a job's progress. */
const PAUSE_MS = 250;
/** Progress is sent again this often, because a new leader does not have it. */
const REPEAT_MS = 3000;
const REQUESTS_MAX = 8;

/** Check an ending, and return the verdict for it. */
export function verdictFor(status: Ending, details: EndingDetails): Verdict {
  checkFields("the details", details, ["result", "reason", "error"]);
  const { result = null, reason, error } = details;
  if (!ENDINGS.includes(status)) {
    throw invalid(`the status must be one of ${ENDINGS.join(", ")}, not ${shown(status)}`);
  }
  if (status === "succeeded" ? reason !== undefined || error !== undefined : result !== null) {
    throw invalid("only a success has a result, and only another ending has a reason or an error");
  }
  if (result !== null)
    return { report: { status }, json: json("the result", result, RESULT_BYTES) };
  if (status === "succeeded") return "ack";
  const thrown = error === undefined ? {} : nackFor(error);
  const { error_type, error_place, traceback } = thrown;
  const why = reason === undefined ? thrown.reason : text("reason", reason);
  return { report: { status, reason: why, error_type, error_place, traceback } };
}

function json(name: string, value: unknown, bytesMax: number): string {
  const encoded = stringify(name, [value]).slice(1, -1); // In an array, `undefined` is refused.
  const bytes = Buffer.byteLength(encoded);
  if (bytes <= bytesMax) return encoded;
  const advice = "store the data elsewhere, and pass a reference to it";
  throw invalid(`${name} takes ${bytes} bytes as JSON, and the limit is ${bytesMax}: ${advice}`);
}

/** Sends the latest progress of each running call, in the background. */
export class Progress {
  readonly #group: Group;
  readonly #report: Report;
  readonly #latest = new Map<Lease, { json: string; dueAt: number }>();
  #isSending = false;
  /** Whether the last request was refused. That is reported once. */
  #isRefused = false;

  constructor(group: Group, report: Report) {
    this.#group = group;
    this.#report = report;
  }

  set(lease: Lease, value: unknown): void {
    this.#latest.set(lease, { json: json("progress", value, PROGRESS_BYTES), dueAt: 0 });
    if (!this.#isSending) void this.#sendAll();
  }

  forget(lease: Lease): void {
    this.#latest.delete(lease);
  }

  async #sendAll(): Promise<void> {
    this.#isSending = true;
    while (this.#latest.size > 0 && !this.#group.isAborted) {
      const leases = [...this.#latest.keys()];
      const sender = async () => {
        for (let lease; (lease = leases.pop());) await this.#send(lease);
      };
      await Promise.all(Array.from({ length: REQUESTS_MAX }, sender));
      await sleep(PAUSE_MS);
    }
    this.#isSending = false;
  }

  async #send(lease: Lease): Promise<void> {
    const latest = this.#latest.get(lease);
    if (!latest || performance.now() < latest.dueAt) return;
    latest.dueAt = performance.now() + REPEAT_MS;
    try {
      await this.#group.progress(lease.receipt, latest.json);
      this.#isRefused = false;
    } catch (error) {
      if (isRetryable(error) || this.#group.isAborted) return;
      if (!this.#isRefused) this.#report(error, lease.event);
      this.#isRefused = true;
    }
  }
}
