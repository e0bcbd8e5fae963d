// The client of the JSON API. The token is kept for this tab only, and never in a cookie or URL.

const TOKEN = "chronos.token";
const TIMEOUT_MS = 60_000;
/** A view that needs a request per topic covers at most this many topics. */
export const TOPICS_MAX = 50;

let clockOffsetMs = 0;
let reads = new AbortController();

/**
 * A failed request. `status` is 0 without a response, `needs` names a missing grant, and `outcome`
 * says what has become of an event.
 */
export class ApiError extends Error {
  constructor(status, message, details) {
    super(message);
    Object.assign(this, { status, needs: details?.needs, outcome: details?.outcome });
  }
}

/** Return the time on the node's clock. */
export const now = () => Date.now() + clockOffsetMs;
export const setToken = (token) => sessionStorage.setItem(TOKEN, token);

/** Encode a query string with its "?", leaving out empty values. */
export function query(values = {}) {
  const given = Object.entries(values).filter(([, value]) => (value ?? "") !== "");
  return given.length ? `?${new URLSearchParams(given)}` : "";
}

/** A template tag that encodes each value as one path segment. */
export function path(parts, ...values) {
  // Browsers resolve these segments even when they are encoded.
  if (values.some((value) => [".", "..", "", undefined].includes(value))) {
    throw new ApiError(400, 'A name cannot be empty, "." or "..".');
  }
  return String.raw(parts, ...values.map(encodeURIComponent));
}

/** Parse JSON. An integer that a double would round becomes the text of its digits. */
function parse(text) {
  const tokens = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
  const exact = (token) =>
    /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${token}"` : token;
  return JSON.parse(/\d{16}/.test(text) ? text.replace(tokens, exact) : text);
}

export async function request(method, route, body) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = { "content-type": "application/json" };
  if (token) headers.authorization = `Bearer ${token}`;
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  const signal = method === "GET" ? AbortSignal.any([timeout, reads.signal]) : timeout;
  const response = await fetch(`api/v1${route}`, {
    method,
    headers,
    signal,
    body: JSON.stringify(body),
  }).catch(() => {
    throw new ApiError(0, "The node is not responding.");
  });
  if (response.ok) return response.status === 204 ? null : parse(await response.text());
  const problem = await response.json().catch(() => ({}));
  throw new ApiError(
    response.status,
    problem.detail ?? `The request failed with status ${response.status}.`,
    problem.details,
  );
}

export const get = (route, values) => request("GET", route + query(values));

/** Abort the requests of a view that is no longer shown. */
export function abortReads() {
  reads.abort();
  reads = new AbortController();
}

export async function whoami() {
  const identity = await get("/whoami");
  clockOffsetMs = identity.now_ms - Date.now();
  return identity;
}

export const overview = () => get("/timeline");

/** Make a handler that turns a failure with one of these statuses into null. */
export const nullIf =
  (...statuses) =>
  (error) => {
    if (statuses.includes(error.status)) return null;
    throw error;
  };

/** Tell whether a topic holds dead letters, or Celery's own records, and so no jobs. */
export const isInternal = (name) => /(\.dlq|__(bindings|revoked|beat|broadcast))$/.test(name);

export const topicIn = ({ topics }, name) => topics.find((topic) => topic.name === name);

/** Call `load` for each topic. Return the rows of all, and the errors of those that failed. */
export async function eachTopic(names, load) {
  const results = await Promise.allSettled(names.slice(0, TOPICS_MAX).map(load));
  const errors = results.flatMap((result) => result.reason ?? []);
  if (errors.length && errors.length === results.length) throw errors[0];
  return { rows: results.flatMap((result) => result.value ?? []), errors, total: names.length };
}
