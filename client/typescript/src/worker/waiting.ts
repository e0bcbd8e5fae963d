// How long a pull may wait for events. A proxy takes a node that is silent for too long for failed.
import { ChronosError } from "../errors.js";

const DIRECT_MS = 15_000;
/** Below any read timeout that a proxy is likely to have. */
export const SHORT_WAIT_MS = 1000;

export class PullWait {
  readonly #chosenMs: number | undefined;
  #limitMs = Infinity;
  /** Whether the last pull broke off after it had waited. */
  #wasCutOff = false;

  constructor(chosenMs: number | undefined) {
    this.#chosenMs = chosenMs;
  }

  /** Return the wait of the next pull. */
  ms(isProxied: boolean): number {
    return Math.min(this.#limitMs, this.#chosenMs ?? (isProxied ? SHORT_WAIT_MS : DIRECT_MS));
  }

  answered(): void {
    this.#wasCutOff = false;
  }

  /** Shorten the wait if a proxy has timed out. One that hangs up must do so twice in a row. */
  failed(error: unknown, afterMs: number): void {
    const isLost = error instanceof ChronosError && error.code === "connection_lost";
    const isCutOff = isLost && afterMs > SHORT_WAIT_MS;
    if (isCutOff && (error.status === 504 || this.#wasCutOff)) {
      this.#limitMs = Math.max(SHORT_WAIT_MS, Math.floor(Math.min(this.#limitMs, afterMs / 2)));
    }
    this.#wasCutOff = isCutOff;
  }
}
