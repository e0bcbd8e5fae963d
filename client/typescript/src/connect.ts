import { Api } from "./api.js";
import { Client } from "./client.js";
import { ChronosError, invalid } from "./errors.js";
import { Link, type TlsOptions } from "./link.js";
import { ExtraTries } from "./tries.js";
import { checkFields, text, timerMs, type Duration } from "./values.js";

/** The feature level of the previous release. */
const OLDEST_LEVEL = 9;

export interface ConnectOptions {
  token?: string;
  /**
   * For https:// URLs. Without `ca`, the authorities that Node trusts apply.
   * An http:// URL gets a token only on loopback, unless "external" says that a mesh or a VPN encrypts it.
   */
  tls?: TlsOptions | "external";
  /** How long a request is retried. The default is "30s". */
  timeout?: Duration;
}

/**
 * Connect to the HTTP port of any of these nodes, given as an array or separated by commas.
 * Fails at once if none can be reached, or if the credentials are refused.
 */
export async function connect(
  urls: string | readonly string[],
  options: ConnectOptions = {},
): Promise<Client> {
  checkFields("the options", options, ["token", "tls", "timeout"]);
  const { tls, timeout = "30s" } = options;
  if (tls !== undefined && tls !== "external") {
    checkFields("tls", tls, ["ca", "cert", "key", "passphrase", "pfx"]);
  }
  const token = checkToken(options.token);
  const addresses = [urls].flat().flatMap((some) => text("a node's URL", some).split(","));
  if (addresses.length === 0) throw invalid("give the URL of a node, such as http://n1:8080");
  const hasOthers = addresses.length > 1;
  const links = addresses.map((address) => new Link(address.trim(), token, tls, hasOthers));
  const api = new Api(links, timerMs("timeout", timeout));
  try {
    await logIn(api);
    checkLevel(api);
  } catch (error) {
    api.close();
    if (!isUnanswered(error)) throw error;
    const remedy = "start a node with chronos-node, or check that the URL names its HTTP port";
    throw error.with({ message: `${error.message}; ${remedy}` });
  }
  return new Client(api);
}

/**
 * Check a token and trim it, as one read from a file ends in a newline. The error must not show it.
 */
function checkToken(token: unknown): string | undefined {
  if (token === undefined) return undefined;
  if (typeof token === "string" && /^[ -~]+$/.test(token.trim())) return token.trim();
  throw invalid("token must be a string of printable ASCII characters; omit it if there is none");
}

/**
 * Check that a node answers and accepts the credentials. Give up once every node in turn was
 * unreachable.
 */
async function logIn(api: Api): Promise<void> {
  const tries = new ExtraTries();
  const attempt = (attemptMs: number) => {
    const ask = (signal?: AbortSignal) => api.once("GET /whoami", { signal }, attemptMs);
    // A sole URL may be a balancer's.
    return api.nodes === 1 ? tries.race(ask, { replaces: isHangUp }) : ask();
  };
  let unreached = 0;
  const identity = await api.retry(attempt, {
    allow: (error) => {
      // A node that responds with an error may still be starting, so keep trying.
      unreached = error.status === undefined ? unreached + 1 : 0;
      return unreached < api.nodes;
    },
  });
  if (identity.login_required && identity.user === null) {
    throw new ChronosError(
      "auth",
      "the node requires a login: give token, or tls.cert and tls.key",
    );
  }
}

/** Refuse a cluster that lacks what this client sends. A proxy may have dropped the header. */
function checkLevel({ level, isProxied }: Api): void {
  if (level >= OLDEST_LEVEL || (level === 0 && isProxied)) return;
  throw new ChronosError(
    "protocol",
    `the cluster is too old for this client: it is at feature level ${level}, and the client needs ` +
      `${OLDEST_LEVEL}; upgrade the nodes and run \`chronos cluster upgrade finalize\`, or install ` +
      "the client version that matches them",
  );
}

function isUnanswered(error: unknown): error is ChronosError {
  if (!(error instanceof ChronosError) || error.status !== undefined) return false;
  return error.code === "connection_lost" || error.code === "timeout";
}

function isHangUp(error: unknown): boolean {
  const isLost = error instanceof ChronosError && error.code === "connection_lost";
  return isLost && error.status === undefined && error.details.sent !== false;
}
