// Host name lookups that outlive the request that began them.
import dns, { type LookupAddress, type LookupOptions } from "node:dns";
import type { LookupFunction } from "node:net";

/** The last answer is used once a lookup has taken this long. */
const PATIENCE_MS = 250;

/**
 * Return a `lookup` for the connections to one host. It runs one lookup at a time, and gives the
 * last answer while the resolver is slow or down, or Node's thread pool is full.
 */
export function patientLookup(): LookupFunction {
  let known: LookupAddress[] | undefined;
  let running: Promise<LookupAddress[]> | undefined;
  const begin = (host: string, options: LookupOptions) =>
    new Promise<LookupAddress[]>((resolve, reject) => {
      const timer = setTimeout(() => known && resolve(known), PATIENCE_MS);
      dns.lookup(host, { ...options, all: true }, (error, found) => {
        clearTimeout(timer);
        queueMicrotask(() => (running = undefined));
        if (error?.code === "ENOTFOUND") known = undefined;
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
