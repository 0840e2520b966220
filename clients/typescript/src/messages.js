// Encodes and decodes messages and payloads.

import { BrokyError } from "./errors.js";
import { LINE_BYTES_MAX } from "./joiner.js";
import { segmentOf, snakeCase } from "./urls.js";

/** @import { Call } from "./link.js" */
/** @import { Message, Payload } from "./types.js" */

const BODY_BYTES_MAX = 4 << 20;
const PLAIN_KEY = /^\w[\w.:-]{0,255}$/;
const PLAIN_FIELDS = ["key", "payload", "retain", "ttlMs", "delayMs", "dueMs", "priority"];
const ECHOED_HEADERS = ["broky-correlation-id", "traceparent", "tracestate"]; // from a request to its reply

/**
 * The payload as a text. Bytes that are not UTF-8 are replaced.
 * @param {Pick<Message, "payload" | "payload_base64">} message
 */
export function textOf(message) {
  return message.payload ?? new TextDecoder().decode(bytesOf(message));
}

/**
 * The payload as bytes.
 * @param {Pick<Message, "payload" | "payload_base64">} message
 * @returns {Uint8Array}
 */
export function bytesOf({ payload, payload_base64 = "" }) {
  if (payload !== undefined) return new TextEncoder().encode(payload);
  return Uint8Array.from(atob(payload_base64), (character) => character.charCodeAt(0));
}

/**
 * A single large message is sent as the body itself, which needs no encoding. A proxy could change an unusual key in the URL, or
 * refuse long headers there. So such a message goes this way only when its JSON is too large for a request.
 * @param {{ key: string, payload: Payload, headers?: Record<string, string> }[]} messages
 * @returns {Call}
 */
export function pushOf(messages) {
  const [first] = messages;
  const canBeBody = messages.length === 1 && first.payload?.length > LINE_BYTES_MAX && first.payload.length <= BODY_BYTES_MAX;
  if (canBeBody && isPlain(first)) return rawPushOf(first);
  const body = JSON.stringify(messages.map(lineOf));
  const fits = body.length <= BODY_BYTES_MAX / 3 || new TextEncoder().encode(body).length <= BODY_BYTES_MAX;
  return canBeBody && !fits ? rawPushOf(first) : { path: "push", body };
}

/** @param {{ key: string }} message */
function isPlain(message) {
  const hasPlainFields = Object.entries(message).every(([name, value]) => value === undefined || PLAIN_FIELDS.includes(name));
  return hasPlainFields && typeof message.key === "string" && PLAIN_KEY.test(message.key);
}

/**
 * @param {{ key: string, payload: Payload, headers?: Record<string, string> }} message
 * @returns {Call}
 */
function rawPushOf({ key, payload, headers, ...options }) {
  return { path: `push/${segmentOf(key)}`, query: { ...options, header: headerParameters(headers ?? {}) }, body: bodyOf(payload) };
}

/** @param {{ payload: Payload } & Record<string, unknown>} message */
export function lineOf({ payload, ...fields }) {
  checkPayload(payload);
  const entries = Object.entries(fields).map(([name, value]) => {
    // JSON turns NaN into null, which the node would take for an absent option.
    if (typeof value === "number" && !Number.isFinite(value)) throw new RangeError(`${name} is ${value}`);
    return [snakeCase(name), value];
  });
  return { ...Object.fromEntries(entries), ...shortestFields(payload) };
}

/**
 * JSON can make a text six times as long, and base64 only by a third.
 * @param {Payload} payload
 */
function shortestFields(payload) {
  const fields = payloadFields(payload);
  if (fields.payload === undefined) return fields;
  const escapes = JSON.stringify(fields.payload).length - fields.payload.length - 2;
  if (escapes <= payload.length / 3) return fields;
  const bytes = bytesOf(fields);
  return escapes <= bytes.length / 3 ? fields : { payload_base64: base64Of(bytes) };
}

/** @param {Payload} payload */
export function payloadFields(payload) {
  if (typeof payload === "string") return { payload };
  try {
    return { payload: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(payload) };
  } catch {
    return { payload_base64: base64Of(payload) };
  }
}

/** @param {Uint8Array} bytes */
function base64Of(bytes) {
  let binary = "";
  for (let at = 0; at < bytes.length; at += 8192) binary += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(binary);
}

/**
 * The copy keeps all attempts equal when the caller reuses its buffer.
 * @param {Payload} payload
 */
export function bodyOf(payload) {
  checkPayload(payload);
  return typeof payload === "string" ? payload : new Uint8Array(payload);
}

/** @param {Record<string, string>} headers */
export function headerParameters(headers) {
  if (Object.keys(headers).some((name) => name.includes("="))) throw new TypeError("a header's name must not have =");
  return Object.entries(headers).map(([name, value]) => `${name}=${value}`);
}

/**
 * @param {Message} request
 * @param {Payload} payload
 * @param {Record<string, string>} [added] Further headers.
 */
export function replyOf({ headers = {}, headers_base64, ttl_ms }, payload, added) {
  const key = headers["broky-reply-to"];
  // Otherwise a requester could use the responder's permissions to push to any key.
  if (!key?.startsWith("!system/inbox/")) {
    throw new BrokyError({ code: "MALFORMED", reason: "the message is no request: its header broky-reply-to names no inbox" });
  }
  /** @param {Record<string, string>} all */
  const echoed = (all) => Object.fromEntries(Object.entries(all).filter(([name]) => ECHOED_HEADERS.includes(name)));
  return { key, payload, ttlMs: ttl_ms, headers: { ...echoed(headers), ...added }, headersBase64: headers_base64 && echoed(headers_base64) };
}

/** @param {Payload} payload */
function checkPayload(payload) {
  if (typeof payload === "string" || payload instanceof Uint8Array) return;
  throw new TypeError("a payload must be a string or a Uint8Array: use JSON.stringify for objects");
}
