// The choice of the node that gets a client's requests.
import type { Link } from "./link.js";
import { afterIdle, performance } from "./timers.js";

/** How long requests wait for a probe, unless the node is known to be slower. */
const PROBE_WAIT_MS = 500;
/** An unanswered probe stays open for this long, and its node counts as silent meanwhile. */
const PROBE_MS = 12_000;

/** Finds out whether one node responds. */
class Probe {
  readonly #link: Link;
  #verdict: Promise<boolean> | undefined;
  #waitMs = PROBE_WAIT_MS;

  constructor(link: Link) {
    this.#link = link;
  }

  responds(): Promise<boolean> {
    return (this.#verdict ??= new Promise((resolve) => {
      const sentAt = performance.now();
      const cancel = afterIdle(this.#waitMs, () => resolve(false));
      const end = (responds: boolean) => {
        cancel();
        this.#verdict = undefined;
        this.#waitMs = PROBE_WAIT_MS + (responds ? Math.min(performance.now() - sentAt, 2000) : 0);
        resolve(responds);
      };
      const whoami = { method: "GET", target: "/whoami", body: undefined, signal: undefined };
      this.#link.exchange({ ...whoami, purpose: "polls" }, PROBE_MS).then(
        ({ status }) => end(status < 500),
        () => end(false),
      );
    }));
  }
}

/** Keeps the current node, and leaves one that responds only for another that does. */
export class Choice {
  current = 0;
  /** The search for another node, while there is one. */
  search: Promise<void> | undefined;
  /** Off until the first response, when any node is as good as another, and after closing. */
  isProbing = false;
  readonly #probes: readonly Probe[];

  constructor(links: readonly Link[]) {
    this.#probes = links.map((link) => new Probe(link));
  }

  /** If `index` is still current, move on to the next node that responds, except those in `skip`. */
  leave(index: number, skip?: ReadonlySet<number>): void {
    const count = this.#probes.length;
    if (this.current !== index || this.search || count === 1) return;
    const others = Array.from({ length: count - 1 }, (_, step) => (index + 1 + step) % count);
    const order = [...others.filter((other) => !skip?.has(other)), index];
    this.search = this.#firstToRespond(order).then((found) => {
      this.current = found ?? (index + 1) % count;
      this.search = undefined;
    });
  }

  async #firstToRespond(order: number[]): Promise<number | undefined> {
    for (const index of order) {
      if (this.isProbing && (await this.#probes[index]?.responds())) return index;
    }
    return undefined;
  }
}
