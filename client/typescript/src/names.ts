// Host name lookups that outlive the request that began them.
import dns, { type LookupAddress, type LookupOptions } from "node:dns";
import type { LookupFunction } from "node:net";
import { clearTimeout, performance, setTimeout } from "./timers.js";

/** The last answer is used once a lookup has taken this long. */
const PATIENCE_MS = 250;
/** For how long it is used once the name is said to be unknown: with TLS, and without. */
const DENIED_KEEP_MS = 3_600_000;
const EXPOSED_KEEP_MS = 60_000;

/**
 * Return a `lookup` for the connections to one host. It runs one lookup at a time, and gives the
 * last answer while the resolver is slow or down, or Node's thread pool is full.
 *
 * glibc can report an outage as an unknown name. But a name that is really gone may have left its
 * address to a stranger, whom only TLS would recognize. So that answer is ignored only for a while.
 */
export function patientLookup(hasTls = false): LookupFunction {
  const keepMs = hasTls ? DENIED_KEEP_MS : EXPOSED_KEEP_MS;
  let deniedAt = Infinity;
  let known: LookupAddress[] | undefined;
  let running: Promise<LookupAddress[]> | undefined;
  const begin = (host: string, options: LookupOptions) =>
    new Promise<LookupAddress[]>((resolve, reject) => {
      if (performance.now() >= deniedAt + keepMs) known = undefined;
      const timer = setTimeout(() => known && resolve(known), PATIENCE_MS);
      dns.lookup(host, { ...options, all: true }, (error, found) => {
        clearTimeout(timer);
        void Promise.resolve().then(() => (running = undefined));
        if (error?.code === "ENOTFOUND") deniedAt = Math.min(deniedAt, performance.now());
        else if (!error) deniedAt = Infinity;
        if (!error) resolve((known = found));
        else if (known) resolve(known);
        else reject(error);
      });
    });
  return (host, options, done) => {
    (running ??= begin(host, options)).then(
      (found) => done(null, options.all ? found : (found[0]?.address ?? ""), found[0]?.family),
      (error: unknown) => done(error as NodeJS.ErrnoException, []),
    );
  };
}
