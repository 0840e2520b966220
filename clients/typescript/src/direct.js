// Sends requests with Node's own HTTP client, because fetch takes three times as long.

import { joinedBytes } from "./attempt.js";

/** @import { Answer } from "./attempt.js" */

export const IDLE_MS = 4000; // as in Node's fetch

/** @type {unknown} */
let sharedAgent; // like the connections of fetch, those of the agent serve all clients of the process

/** Replaces fetch for `http:` URLs, while that makes no difference to the program. */
export class Direct {
  #http = /** @type {any} */ (globalThis).process?.getBuiltinModule?.("node:http");
  #observers = /** @type {any} */ (globalThis).process?.getBuiltinModule?.("node:diagnostics_channel")?.channel("undici:request:create");
  #wasRedirected = false;

  /**
   * False in a browser, and when the program has wrapped fetch, observes it, or has given it settings.
   * @param {string} url
   */
  takes(url) {
    if (!this.#http || this.#wasRedirected || !url.startsWith("http:") || this.#observers?.hasSubscribers) return false;
    const global = /** @type {any} */ (globalThis);
    const shared = global[Symbol.for("undici.globalDispatcher.2")] ?? global[Symbol.for("undici.globalDispatcher.1")];
    const options = shared ? settingsOf(shared)?.options : {};
    const isUnset = (/** @type {unknown} */ value) => value === undefined || value === Infinity;
    return Boolean(options) && Object.values(options).every(isUnset) && `${fetch}`.includes("internal/deps/undici");
  }

  /**
   * Returns undefined after a redirect. fetch must then send this request, and the later ones.
   * @param {string} url
   * @param {RequestInit} init
   * @param {() => void} onHead
   * @param {() => void} onProgress
   * @returns {Promise<Answer | undefined>}
   */
  async send(url, init, onHead, onProgress) {
    sharedAgent ??= new this.#http.Agent({ keepAlive: true, timeout: IDLE_MS });
    const incoming = await responseOf(this.#http, sharedAgent, url, init);
    if (incoming.headers.location) {
      incoming.destroy();
      this.#wasRedirected = true;
      return undefined;
    }
    onHead();
    onProgress();
    /** @type {Uint8Array[]} */
    const chunks = [];
    await new Promise((resolve, reject) => {
      incoming.on("error", (/** @type {Error} */ error) => reject(init.signal?.reason ?? error));
      incoming.on("end", resolve).on("data", (/** @type {Uint8Array} */ chunk) => {
        chunks.push(chunk);
        onProgress();
      });
    });
    return { url, status: incoming.statusCode, headers: { get: (name) => incoming.headers[name] ?? null }, bytes: joinedBytes(chunks) };
  }
}

/**
 * Sends a request, and returns Node's `IncomingMessage`.
 * @param {any} protocol The module `http` or `https`.
 * @param {unknown} agent
 * @param {string} url
 * @param {RequestInit} init
 * @returns {Promise<any>}
 */
export function responseOf(protocol, agent, url, { method, headers, body, signal }) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const outgoing = protocol.request(url, { method, headers, agent }, resolve);
    // With the option `signal`, a late abort would destroy a connection that another request uses by then.
    const abort = () => {
      reject(signal?.reason);
      outgoing.destroy();
    };
    signal?.addEventListener("abort", abort);
    outgoing.on("close", () => signal?.removeEventListener("abort", abort));
    outgoing.on("error", reject).end(body);
  });
}

/**
 * The `options` and the `factory` of a dispatcher of fetch. Undefined when the program has installed a proxy or a mock.
 * @param {any} dispatcher
 * @returns {{ options?: any, factory?: unknown } | undefined}
 */
export function settingsOf(dispatcher) {
  if (dispatcher?.constructor.name !== "Agent" || dispatcher.dispatch !== dispatcher.constructor.prototype.dispatch) return undefined;
  return Object.fromEntries(Object.getOwnPropertySymbols(dispatcher).map((it) => [it.description, dispatcher[it]]));
}
