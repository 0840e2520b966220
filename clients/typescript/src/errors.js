// Turns the refusals of nodes, proxies and the network into errors, and judges them.

import { jsonOf } from "./attempt.js";

/** @import { Answer } from "./attempt.js" */
/** @import { Outcome } from "./types.js" */

/** A refusal of a node, or the code `UNREACHABLE` when no node has answered. */
export class BrokyError extends Error {
  name = "BrokyError";

  /** @param {{ code?: string, cause?: string, reason?: string, retry?: boolean, outcome?: string }} failure */
  constructor({ code, cause, reason, retry, outcome }) {
    super(reason);
    /** A stable name, such as `DENIED`. Undefined for the error of a proxy. */
    this.code = code;
    /** A stable name that is more exact than the code, such as `CONDITION_FAILED`. */
    this.cause = cause;
    /** The node's text for people. */
    this.reason = this.message;
    /** Whether the same call can succeed later. */
    this.retry = Boolean(retry);
    /** Whether the call may have taken effect. A new call can then store its message or job a second time. */
    this.isUnknown = outcome === "unknown";
    /**
     * After a push that a node has answered: the outcome of each message.
     * @type {Outcome[] | undefined}
     */
    this.outcomes = undefined;
  }
}

/**
 * The refusal of a node, or of a proxy. An answer with the status 200 is cut off, or comes from another program.
 * @param {Answer} answer
 */
export function failureOf(answer) {
  const { url, status } = answer;
  const failure = jsonOf(answer);
  if (typeof failure?.code === "string") return new BrokyError(failure);
  const isUnknown = status >= 500 || status === 200;
  const text = new TextDecoder().decode(answer.bytes.subarray(0, 256)).replace(/\s+/g, " ").trim();
  // The HTML page of a proxy only repeats the status.
  const detail = text && !text.startsWith("<") ? `: ${text}` : "";
  return new BrokyError({
    reason: `${url.split("?")[0]} answers ${status}${status === 200 ? ", but not as a broky node" : detail}`,
    retry: isUnknown || status === 408 || status === 429,
    outcome: isUnknown ? "unknown" : "rejected",
  });
}

/**
 * @param {string} url
 * @param {any} error The exception of fetch. In Node, its cause has the details.
 */
export function unreachable(url, error) {
  const cause = error?.cause ?? error;
  const problem = tlsProblem(cause);
  const reason = `${new URL(url).origin} ${problem ?? "does not answer"}: ${cause?.reason || cause?.message || cause?.code || cause}`;
  const isUnsent = problem || ["ECONNREFUSED", "ENOTFOUND"].includes(cause?.code);
  return new BrokyError({ code: "UNREACHABLE", cause: problem && "TLS", reason, retry: true, outcome: isUnsent ? "rejected" : "unknown" });
}

/**
 * Describes an error of Node that comes from the TLS settings of either side.
 * @param {any} error
 */
function tlsProblem(error) {
  // A failed write has OpenSSL's reason only in its text.
  const code = error?.code === "EPROTO" ? error.message.toUpperCase().replaceAll(" ", "_") : `${error?.code}`;
  if (/WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG/.test(code)) return "does not use TLS";
  if (/ALERT_\w*(CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR)/.test(code)) return "refuses this client's certificate (see BROKY_TLS_CERT)";
  return /CERT|UNABLE_TO_VERIFY|INVALID_(CA|PURPOSE)/.test(code) ? "has an untrusted certificate (see BROKY_TLS_CA)" : undefined;
}

/**
 * Whether a retry cannot help. An error of another type comes from the token function.
 * @param {unknown} error
 * @returns {error is BrokyError & { retry: false }}
 */
export function isFinal(error) {
  return error instanceof BrokyError && !error.retry;
}

/**
 * Whether a node is at a limit of connections. A node of 0.7.0 names no cause, so each of its overloads counts.
 * @param {BrokyError} error
 */
export function lacksRoom({ code, cause }) {
  return code === "OVERLOADED" && (cause === "CONNECTION_LIMIT" || !cause);
}

/**
 * Whether a limit of connections can explain a failure. A node without free files closes the connection, and a proxy sends no code.
 * @param {BrokyError} error
 */
export function mayLackRoom({ code, retry, isUnknown }) {
  return retry && (code === undefined || (code === "UNREACHABLE" && isUnknown));
}

/**
 * The refusal of one node says more than the silence of the next one.
 * @param {BrokyError | undefined} earlier
 * @param {BrokyError} later
 */
export function moreTelling(earlier, later) {
  /** @param {BrokyError} error */
  const isSilence = (error) => error.code === "UNREACHABLE" && !error.cause;
  return earlier?.retry && !isSilence(earlier) && isSilence(later) ? earlier : later;
}

/** @param {object} options */
export function rejectUnknown(options) {
  if (Object.keys(options).length > 0) throw new TypeError(`unknown option ${Object.keys(options)}`);
}

/**
 * Waits for a callback of the program. Its exception does not end the subscription or the worker.
 * @param {() => unknown} callback
 */
export async function guarded(callback) {
  try {
    await callback();
  } catch (error) {
    report(error);
  }
}

/** @param {unknown} error */
export function report(error) {
  (globalThis.reportError ?? console.error)(error);
}
