/** The kinds of error. A newer node may send a code that is not listed here. */
export type ErrorCode =
  | "api_disabled"
  | "auth"
  | "closed"
  | "conflict"
  | "connection_lost"
  | "foreign_host"
  | "internal"
  | "invalid_argument"
  | "lease_lost"
  | "no_route"
  | "not_found"
  | "not_leader"
  | "overloaded"
  | "protocol"
  | "stopped"
  | "timeout"
  | "tls"
  | "too_large"
  | "worker_stuck";

interface Context {
  retryable?: boolean;
  status?: number;
  details?: Record<string, unknown>;
  cause?: unknown;
}

/** Every error of the client. Tell them apart by `code`; the message is for people. */
export class ChronosError extends Error {
  override readonly name = "ChronosError";
  readonly code: ErrorCode;
  /** Whether the same call may succeed later. The failed one may still have taken effect. */
  readonly retryable: boolean;
  /** The HTTP status, if a node responded. */
  readonly status: number | undefined;
  readonly details: Record<string, unknown>;

  constructor(code: ErrorCode, message: string, context: Context = {}) {
    super(message, "cause" in context ? { cause: context.cause } : {});
    this.code = code;
    this.retryable = context.retryable ?? false;
    this.status = context.status;
    this.details = context.details ?? {};
  }

  /** Return a copy with another message or other details. */
  with(change: { message?: string; details?: Record<string, unknown> }): ChronosError {
    const { code, retryable, status, cause } = this;
    const context = { retryable, status, details: change.details ?? this.details };
    const message = change.message ?? this.message;
    return new ChronosError(code, message, cause ? { ...context, cause } : context);
  }
}

recognizeCopies(ChronosError, "ChronosError");

/** Make `instanceof` also accept this class of another copy of the package, as in a bundle. */
export function recognizeCopies(type: { prototype: object }, name: string): void {
  const brand = Symbol.for(`chronosdb.${name}`);
  Object.defineProperty(type.prototype, brand, { value: true });
  Object.defineProperty(type, Symbol.hasInstance, {
    value(this: object, value: unknown): boolean {
      if (this === type) return brand in (Object(value) as object);
      return Function.prototype[Symbol.hasInstance].call(this, value);
    },
  });
}

export function invalid(message: string): ChronosError {
  return new ChronosError("invalid_argument", message);
}

export function isRetryable(error: unknown): error is ChronosError & { retryable: true } {
  return error instanceof ChronosError && error.retryable;
}
