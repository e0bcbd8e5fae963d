// Node's own timers and clock. The package waits for real nodes, so it must not use the fake
// timers of an application's tests.
import hooks from "node:perf_hooks";
import timers from "node:timers";
import { scheduler } from "node:timers/promises";

// Fake timers shadow `now` on the object, and leave its prototype alone.
const prototype = Object.getPrototypeOf(hooks.performance) as typeof hooks.performance;
export const performance = { now: prototype.now.bind(hooks.performance) };

type Name = "setTimeout" | "clearTimeout" | "setInterval" | "clearInterval" | "setImmediate";

/** Tell whether a function is still Node's own. The fakes of node:test and Sinon lack its name. */
function isReal(name: Name): boolean {
  return timers[name].name === name;
}

/** Keep a function as it is now. A fake is not kept, because it stops for good with its test. */
function keep<N extends Name>(name: N): (typeof timers)[N] {
  const current = (...values: unknown[]): unknown => Reflect.apply(timers[name], timers, values);
  return isReal(name) ? timers[name] : (current as (typeof timers)[N]);
}

export const setTimeout = keep("setTimeout");
export const clearTimeout = keep("clearTimeout");
export const setInterval = keep("setInterval");
export const clearInterval = keep("clearInterval");
const setImmediate = isReal("setImmediate") ? timers.setImmediate : undefined;

/** A timer that is this late shows that the event loop was blocked. */
const BLOCKED_MS = 100;

export function sleep(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/** Let I/O and timers run. */
export function nextTurn(): Promise<void> {
  // No fake replaces `scheduler.yield`, but it is experimental.
  return setImmediate ? new Promise((resolve) => setImmediate(resolve)) : scheduler.yield();
}

/**
 * Call `expire` after `ms`, and return a function that cancels that. If the event loop was blocked,
 * wait a little longer, so that a response that has already arrived is read first.
 */
export function afterIdle(ms: number, expire: () => void): () => void {
  const dueAt = performance.now() + ms;
  let timer = setTimeout(() => {
    if (performance.now() - dueAt < BLOCKED_MS) expire();
    else timer = setTimeout(expire, Math.min(ms, 1000));
  }, ms);
  return () => clearTimeout(timer);
}
