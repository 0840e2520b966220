// Sends one request, and reads its answer.

import { failureOf } from "./errors.js";
import { HEARTBEAT_MS } from "./limits.js";
import { Watchdog, sleep, within } from "./timers.js";

/** @import { Call, Link } from "./link.js" */

const UPLOAD_BYTES_MIN = 8192; // a smaller body needs no time of its own
const UPLOAD_BYTES_PER_MS = 2; // a node refuses a slower body

/**
 * Internal: a whole response.
 * @typedef {{ url: string, status: number, headers: Pick<Headers, "get">, bytes: Uint8Array }} Answer
 */

/** One request to one server. It can take any time while the server shows life. */
export class Attempt {
  isSilent = false;
  #link;
  #patienceMs;
  #request = new AbortController();
  /** @type {AbortController | undefined} */
  #upload;
  #watchdog = new Watchdog((error) => {
    this.isSilent = true;
    this.#request.abort(error);
  });

  /**
   * @param {Link} link
   * @param {number} firstMs The wait for the first sign of life.
   * @param {number} patienceMs The wait for each further one.
   */
  constructor(link, firstMs, patienceMs) {
    this.#link = link;
    this.#patienceMs = patienceMs;
    this.#watchdog.reset(firstMs);
  }

  /**
   * fetch hides the progress of a body. So while a large one can be on its way, small requests show that the server lives.
   * @param {string} server
   * @param {number} bytes
   * @param {number} maxMs
   */
  async allowUpload(server, bytes, maxMs) {
    if (bytes < UPLOAD_BYTES_MIN) return;
    this.#upload = new AbortController();
    const { signal } = this.#upload;
    const end = performance.now() + Math.min(bytes / UPLOAD_BYTES_PER_MS, maxMs);
    while ((await sleep(HEARTBEAT_MS, signal)) && performance.now() < end) {
      const probe = await this.#link.fetch(`${server}openapi.json`, { method: "HEAD", cache: "no-store", signal }).catch(() => {});
      if (probe && probe.status < 500 && !signal.aborted) this.#watchdog.reset(this.#patienceMs);
    }
  }

  /**
   * @param {string} url
   * @param {Record<string, string>} headers
   * @param {Call} call
   */
  async send(url, headers, { method = "POST", body, onHead }) {
    try {
      const init = { method, body: /** @type {BodyInit} */ (body), headers, signal: this.#request.signal };
      const handleHead = () => {
        this.#upload?.abort();
        onHead?.();
      };
      return await this.#link.exchange(url, init, handleHead, () => this.#watchdog.reset(this.#patienceMs));
    } finally {
      this.#upload?.abort();
      this.#watchdog.stop();
    }
  }
}

/**
 * @param {string} url
 * @param {Response} response
 * @param {() => void} [onProgress]
 * @returns {Promise<Answer>}
 */
export async function answerOf(url, response, onProgress) {
  const chunks = [];
  for (const reader = response.body?.getReader(); reader; ) {
    onProgress?.();
    const { done, value } = await reader.read();
    if (done) break;
    chunks.push(value);
  }
  return { url, status: response.status, headers: response.headers, bytes: joinedBytes(chunks) };
}

/** @param {Uint8Array[]} chunks */
export function joinedBytes(chunks) {
  const bytes = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let at = 0;
  for (const chunk of chunks) {
    bytes.set(chunk, at);
    at += chunk.length;
  }
  return bytes;
}

/**
 * Yields the lines that each chunk completes.
 * @param {NonNullable<Response["body"]>} body
 * @param {number} [silenceMs]
 */
export async function* linesOf(body, silenceMs) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  const read = () => (silenceMs ? within(silenceMs, reader.read()) : reader.read());
  for (let rest = "", chunk; !(chunk = await read()).done; ) {
    const lines = chunk.value.split("\n");
    lines[0] = rest + lines[0];
    rest = lines.pop() ?? "";
    yield lines;
  }
}

/** @param {Answer} answer */
export function jsonOf(answer) {
  try {
    return JSON.parse(new TextDecoder().decode(answer.bytes));
  } catch {
    return undefined;
  }
}

/**
 * The JSON of a successful answer.
 * @param {Answer} answer
 */
export function resultOf(answer) {
  const result = answer.status === 200 ? jsonOf(answer) : undefined;
  if (!result) throw failureOf(answer);
  return result;
}
