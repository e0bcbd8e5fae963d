// A limit on the open requests of one kind. Further ones wait for their turn, in order.
import { ChronosError, isRetryable } from "./errors.js";
import { afterIdle, performance } from "./timers.js";

/** When a call gives up, as a time of `performance.now()`. */
export interface Deadline {
  at: number;
}

export class Admission {
  #free: number;
  /** The function that admits each waiting request. */
  readonly #waiting = new Set<() => void>();
  /** When a request last got a result or a final error. */
  #servedAt = -Infinity;

  constructor(limit: number) {
    this.#free = limit;
  }

  /** Make a request in its turn. While earlier ones are being served, `deadline` is put off. */
  async run<T>(request: () => Promise<T>, deadline: Deadline): Promise<T> {
    if (this.#free > 0) this.#free -= 1;
    else await this.#wait(deadline);
    try {
      const result = await request();
      this.#servedAt = performance.now();
      return result;
    } catch (error) {
      if (!isRetryable(error)) this.#servedAt = performance.now();
      throw error;
    } finally {
      const [admit] = this.#waiting;
      if (admit) admit();
      else this.#free += 1;
    }
  }

  #wait(deadline: Deadline): Promise<void> {
    const allowedMs = Math.max(1, deadline.at - performance.now());
    const putOff = () => (deadline.at = Math.max(deadline.at, this.#servedAt + allowedMs));
    return new Promise((resolve, reject) => {
      const admit = () => {
        this.#waiting.delete(admit);
        cancel();
        putOff();
        resolve();
      };
      const expire = () => {
        const leftMs = Math.ceil(putOff() - performance.now());
        if (leftMs > 0) cancel = afterIdle(leftMs, expire);
        else {
          this.#waiting.delete(admit);
          const message = "the call timed out behind earlier ones, which no node has served";
          reject(new ChronosError("timeout", message, { retryable: true }));
        }
      };
      let cancel = afterIdle(Math.ceil(allowedMs), expire);
      this.#waiting.add(admit);
    });
  }
}
