// The connections to one node, and a single HTTP exchange on them.
import http from "node:http";
import https from "node:https";
import { createSecureContext, type SecureContextOptions } from "node:tls";
import { urlToHttpOptions } from "node:url";
import { ChronosError, invalid, type ErrorCode } from "./errors.js";
import { patientLookup } from "./names.js";
import { Pool, type Purpose } from "./pool.js";
import { afterIdle } from "./timers.js";

/** The authority to trust, and a client certificate. The values are contents, not file names. */
export type TlsOptions = Pick<SecureContextOptions, "ca" | "cert" | "key" | "passphrase" | "pfx">;

export interface Exchange {
  method: string;
  /** The path and query, after `/api/v1`. */
  target: string;
  body: string | undefined;
  purpose: Purpose;
  signal: AbortSignal | undefined;
  /** Called when the request has left the process. */
  onSent?: () => void;
}

export interface Reply {
  status: number;
  text: string;
  /** The cluster's feature level; 0 if the response does not say. */
  level: number;
  /** The node's warning about a change that succeeded, but may be undone later. */
  warning: string | undefined;
  /** Whether a proxy has marked the response. */
  isProxied: boolean;
}

/** Below a node's default `http_idle_timeout`. */
const IDLE_MS = 60_000;
/** After this long without traffic, as in a frozen process, a NAT may have forgotten a connection. */
const STALE_MS = 10_000;
/** A page has up to 8 MiB of payloads, and JSON can take six bytes for one. */
const RESPONSE_BYTES_MAX = 64 * 1024 * 1024;
const TLS_FAILURE = /CERT|^EPROTO$|^ERR_(TLS|SSL)_|^UNABLE_TO_/;
/** A node's `Server` header contains this, if it sends one. Any other value reveals a proxy. */
const NODE_SERVER = "hypercorn";
/** A URL's host name has these in their shortest forms. */
const LOOPBACK = /^(localhost|127\.\d+\.\d+\.\d+|0\.0\.0\.0|\[::1?\])$/;
const NOT_CONNECTED = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN"];

export class Link {
  readonly #url: URL;
  readonly #address: http.RequestOptions;
  readonly #prefix: string;
  readonly #headers: http.OutgoingHttpHeaders;
  readonly #protocol: typeof http | typeof https;
  readonly #pools: Record<Purpose, Pool>;
  /** On the wall clock, which also counts a suspend. */
  #usedAt = Date.now();

  /** With `hasOthers`, a starting node refuses a request at once, so that another can serve it. */
  constructor(
    address: string,
    token: string | undefined,
    given?: TlsOptions | "external",
    hasOthers = false,
  ) {
    const tls = given === "external" ? undefined : given;
    this.#url = parseUrl(address);
    const { hostname, port } = urlToHttpOptions(this.#url);
    this.#address = { hostname, port, lookup: patientLookup(this.#url.protocol === "https:") };
    this.#prefix = this.#url.pathname.replace(/(\/api\/v1)?\/?$/, "/api/v1");
    this.#headers = { "content-type": "application/json" };
    if (hasOthers) this.#headers.prefer = "wait=0";
    if (token !== undefined) this.#headers.authorization = `Bearer ${token}`;
    this.#protocol = this.#url.protocol === "https:" ? https : http;
    if (tls && this.#protocol === http) {
      throw invalid(`tls is given, but ${this.name} is not encrypted; write https://`);
    }
    if (token && !given && this.#protocol === http && !LOOPBACK.test(this.#url.hostname)) {
      const remedy = 'write https://, or tls: "external" if a mesh or a VPN encrypts it';
      throw invalid(`anyone on the network could read a token for ${this.name}; ${remedy}`);
    }
    const options = { timeout: IDLE_MS, secureContext: tls && tlsContext(tls) };
    const pool = (keepAlive = true) =>
      new Pool(new this.#protocol.Agent({ ...options, keepAlive }));
    this.#pools = { shared: pool(), polls: pool(), renewals: pool(), fresh: pool(false) };
  }

  get name(): string {
    return this.#url.origin;
  }

  /** Return the response, whatever its status, or throw a retryable error if there is none. */
  exchange(
    { method, target, body, purpose, signal, onSent }: Exchange,
    timeoutMs: number,
  ): Promise<Reply> {
    if (Date.now() - this.#usedAt >= STALE_MS) {
      for (const pool of Object.values(this.#pools)) pool.dropIdle();
    }
    return new Promise((resolve, reject) => {
      const { agent } = this.#pools[purpose];
      const options = { method, path: this.#prefix + target, headers: this.#headers, agent };
      const request = this.#protocol.request({ ...this.#address, ...options });
      const fail = (code: ErrorCode, problem: string, cause?: NodeJS.ErrnoException) => {
        end();
        request.destroy();
        const details = NOT_CONNECTED.includes(cause?.code ?? "") ? { sent: false } : {};
        const context = { retryable: code !== "closed", details, ...(cause && { cause }) };
        reject(new ChronosError(code, `${this.name}: ${problem}`, context));
      };
      const broken = (error: NodeJS.ErrnoException) => {
        const problem = error.message.trim() || String(error.code);
        if (TLS_FAILURE.test(error.code ?? "")) {
          fail("tls", `${problem}; check tls.ca, and that the port uses TLS`, error);
        } else if (error.code?.startsWith("HPE_")) {
          fail("protocol", "this is not HTTP; give the node's HTTP port, by default 8080", error);
        } else fail("connection_lost", problem, error);
      };
      const abort = () => fail("closed", "the worker stopped before the response");
      const expire = () => fail("timeout", `no response in ${timeoutMs} ms`);
      let cancel = afterIdle(timeoutMs, expire);
      const end = () => {
        cancel();
        signal?.removeEventListener("abort", abort);
      };
      signal?.addEventListener("abort", abort);
      request.on("error", broken).on("response", (response) => {
        const chunks: Buffer[] = [];
        let size = 0;
        response.on("error", broken).on("data", (chunk: Buffer) => {
          chunks.push(chunk);
          size += chunk.length;
          if (size > RESPONSE_BYTES_MAX) fail("protocol", "the response exceeds 64 MiB");
          else if (purpose === "polls" && !request.destroyed) {
            // On a slow link, the next pull would take just as long.
            cancel();
            cancel = afterIdle(timeoutMs, expire);
          }
        });
        response.on("end", () => {
          end();
          this.#usedAt = Date.now();
          const level = Number(response.headers["chronos-feature-level"] ?? 0);
          const text = Buffer.concat(chunks).toString();
          const { server = NODE_SERVER, via } = response.headers;
          const isProxied = via !== undefined || !server.includes(NODE_SERVER);
          const warning = response.headers["chronos-warning"]?.toString();
          const status = response.statusCode ?? 0;
          if (status < 300) this.#pools[purpose].served();
          resolve({ status, text, level, warning, isProxied });
        });
      });
      if (signal?.aborted) abort();
      else request.end(body, onSent);
    });
  }

  /** Replace the connections that have not served since a time. A balancer may choose another node. */
  redial(since: number, only?: Purpose): void {
    for (const pool of only ? [this.#pools[only]] : Object.values(this.#pools)) pool.redial(since);
  }

  close(): void {
    for (const { agent } of Object.values(this.#pools)) agent.destroy();
  }
}

function parseUrl(address: string): URL {
  const url = URL.canParse(address) ? new URL(address) : undefined;
  if (address.includes("@") || url?.search || url?.hash) {
    throw invalid("a node's URL takes no user, password or query; give a token as an option");
  }
  if (url?.protocol !== "http:" && url?.protocol !== "https:") {
    throw invalid(`"${address}" is not the URL of a node's HTTP port, such as http://n1:8080`);
  }
  return url;
}

function tlsContext(tls: TlsOptions) {
  // Node ignores an authority that is not PEM.
  if (tls.ca !== undefined && ![tls.ca].flat().every((pem) => pem.includes("-----BEGIN "))) {
    throw invalid('tls.ca must be the contents of a PEM file, as in readFileSync("ca.pem")');
  }
  try {
    return createSecureContext(tls);
  } catch (cause) {
    const message = `tls needs the contents of a matching certificate and key: ${String(cause)}`;
    throw new ChronosError("invalid_argument", message, { cause });
  }
}
