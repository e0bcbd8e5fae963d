// How long a pull may wait for events. A proxy treats a node that is silent for too long as failed.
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

  /**
   * Shorten the wait if a proxy has cut a pull off. Status 504 proves that, and a mere hang-up must
   * happen twice in a row.
   */
  failed(error: unknown, afterMs: number): void {
    const isLost = error instanceof ChronosError && error.code === "connection_lost";
    const isCutOff = isLost && afterMs > SHORT_WAIT_MS;
    if (isCutOff && (error.status === 504 || this.#wasCutOff)) {
      this.#limitMs = Math.max(SHORT_WAIT_MS, Math.floor(Math.min(this.#limitMs, afterMs / 2)));
    }
    this.#wasCutOff = isCutOff;
  }
}
