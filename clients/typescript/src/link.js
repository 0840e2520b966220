// Chooses a server, and repeats requests safely. The client uses the HTTP API, so any node answers any request.

import { Attempt, answerOf } from "./attempt.js";
import { Direct, settingsOf } from "./direct.js";
import { checkName, checkToken, followToken, processId, processName, variable } from "./environment.js";
import { BrokyError, lacksRoom, mayLackRoom, moreTelling, unreachable } from "./errors.js";
import { ATTEMPT_MS, OPEN_MS, TIMEOUT_MAX_MS, TIMEOUT_MS, TLS_VARIABLES } from "./limits.js";
import { Membership } from "./membership.js";
import { Reporter } from "./progress.js";
import { pauseMs, sleep, within } from "./timers.js";
import { NodeTls } from "./tls.js";
import { ownServer, rootOf, searchOf } from "./urls.js";

/** @import { Answer } from "./attempt.js" */
/** @import { ClientOptions, Token } from "./types.js" */

const FIRST_UPLOAD_MS = 10_000; // leaves time for a retry, because the connection can be dead while its server lives

/**
 * Internal: the parameters of a request, with names in camel case.
 * @typedef {Record<string, string | string[] | number | bigint | boolean | undefined>} Query
 */

/**
 * Internal: a request with the rules for its attempts.
 * @typedef {object} Call
 * @property {string} path
 * @property {string} [method]
 * @property {Query} [query]
 * @property {string | Uint8Array} [body]
 * @property {number} [waitMs] The time that the node may wait on purpose.
 * @property {number} [silenceMs] The first limit for the node's silence.
 * @property {number} [deadline] No attempt begins after it.
 * @property {AbortSignal} [stop] Ends the retries, but no attempt.
 * @property {boolean} [isUnrepeatable] Ends the retries after an attempt that may have taken effect.
 * @property {boolean} [isTake] Without this call, the worker runs no job.
 * @property {() => void} [onHead] An answer has begun to arrive.
 * @property {(error: BrokyError) => void} [onOutage] Each server has failed once, and the retries continue.
 */

/** The servers and the token. All requests go to one server until it fails. */
export class Link {
  #turn;
  #token;
  #timeoutMs;
  /** @type {string | undefined} */
  #bearer;
  #tokenFile;
  #tls;
  #direct = new Direct();
  /** @type {unknown} */
  #dispatcher;
  #hasAnswer = false;
  /** @type {Set<string>} */
  #failedHandshakes = new Set();
  /** @type {Map<string, Reporter>} */
  #reporters = new Map();

  /**
   * @param {ClientOptions["servers"]} servers
   * @param {Token | null | undefined} token With null, the variables give none.
   * @param {string | undefined} name
   */
  constructor(servers, token, name, timeoutMs = TIMEOUT_MS) {
    this.name = checkName(name) ?? checkName(variable("BROKY_CLIENT_NAME") ?? processName());
    const lists = [servers ?? variable("BROKY_SERVER") ?? ownServer()].flat();
    // In a page, an empty text is the page's own server.
    const stated = lists.flatMap((list) => (list === "" ? [""] : `${list}`.split(",").map((it) => it.trim()).filter(Boolean)));
    if (stated.length === 0) throw new TypeError("servers must be URLs, such as https://broky.example");
    const tlsVariable = TLS_VARIABLES.find(variable);
    const areUrls = stated.every((it) => it.includes("://"));
    // A URL can name a proxy with a public certificate.
    this.#tls = NodeTls.fromVariables(areUrls);
    this.servers = stated.map((it) => rootOf(it, this.#tls ? "https" : "http"));
    const plain = tlsVariable && this.servers.find((it) => it.startsWith("http:"));
    if (token === undefined) token = checkToken(variable("BROKY_TOKEN"));
    if (token && plain) console.error(`broky: ${tlsVariable} is set, but ${new URL(plain).origin} gets the token in clear text`);
    if (token === undefined && variable("BROKY_TOKEN_FILE")) {
      // The file can be meant for the commands, which would encrypt its token.
      if (plain) throw new TypeError(`BROKY_TOKEN_FILE: ${tlsVariable} is set, but ${new URL(plain).origin} has no TLS`);
      this.#tokenFile = followToken();
      token = this.#tokenFile;
    }
    this.#turn = Math.floor(Math.random() * this.servers.length);
    this.#token = token ?? undefined;
    this.#timeoutMs = timeoutMs;
    // For another origin, the header would cost a page a preflight.
    this.sendsName = Boolean(processId()) || this.servers.every((it) => new URL(it).origin === globalThis.location?.origin);
  }

  /** @param {string} server */
  reporter(server) {
    const reporter = this.#reporters.get(server) ?? new Reporter(this, server);
    this.#reporters.set(server, reporter);
    return reporter;
  }

  deadline() {
    return performance.now() + this.#timeoutMs;
  }

  turn() {
    return this.#turn;
  }

  /**
   * Continues with the next server, unless another request has done that.
   * @param {number} turn
   */
  leave(turn) {
    if (this.#turn === turn) this.#turn++;
  }

  /**
   * @param {string} url
   * @param {RequestInit} init
   */
  async fetch(url, init) {
    const isEncrypted = url.startsWith("https:");
    const options = { ...init, dispatcher: this.#dispatcher };
    try {
      const response = await (this.#tls && isEncrypted ? this.#tls.fetch(url, init) : fetch(url, options));
      this.#hasAnswer = true;
      return response;
    } catch (error) {
      if (isEncrypted && init.signal?.aborted) {
        // The connection may be dead. Open requests keep it, because the node may only be slow.
        if (this.#tls) this.#tls.closeIdle();
        else if (this.#dispatcher === options.dispatcher) this.#dispatcher = newDispatcher();
      }
      const failure = unreachable(url, error);
      if (failure.cause !== "TLS") throw error;
      // A retry can help when only one node is wrong, or when a certificate expires under a running worker.
      this.#failedHandshakes.add(new URL(url).origin);
      if (this.servers.every((it) => this.#failedHandshakes.has(new URL(it).origin))) {
        this.#failedHandshakes.clear();
        failure.retry = this.#hasAnswer;
      }
      throw failure;
    }
  }

  /**
   * Sends a request, and reads its whole answer.
   * @param {string} url
   * @param {RequestInit} init
   * @param {() => void} onHead
   * @param {() => void} onProgress
   * @returns {Promise<Answer>}
   */
  async exchange(url, init, onHead, onProgress) {
    const answer = this.#direct.takes(url) && (await this.#direct.send(url, init, onHead, onProgress));
    if (answer) {
      this.#hasAnswer = true;
      return answer;
    }
    const response = await this.fetch(url, { ...init, cache: "no-store" });
    onHead();
    return answerOf(url, response, onProgress);
  }

  /** The present token, and whether it was fetched for this call. */
  async credentials() {
    if (this.#tokenFile) this.#bearer = this.#tokenFile();
    const isFresh = this.#bearer === undefined;
    const token = this.#token;
    const bearer = (this.#bearer ??= checkToken(
      typeof token === "function" ? ((await within(OPEN_MS, token())) ?? "") : token,
    ));
    /** @type {Record<string, string>} */
    const headers = bearer ? { Authorization: `Bearer ${bearer}` } : {};
    if (this.name && this.sendsName) headers["Broky-Name"] = encodeURIComponent(this.name);
    return { bearer, isFresh, headers };
  }

  /**
   * Forgets a refused token. Returns whether a new one can help.
   * @param {BrokyError} error
   * @param {{ bearer?: string, isFresh: boolean }} used
   */
  renewToken(error, { bearer, isFresh }) {
    if (error.code !== "UNAUTHENTICATED" || typeof this.#token !== "function") return false;
    if (this.#bearer === bearer) this.#bearer = undefined;
    return error.cause === "TOKEN_EXPIRED" || (this.#tokenFile ? this.#tokenFile() !== bearer : !isFresh);
  }

  /**
   * Repeats a request until `accept` returns, a retry cannot help, or the deadline passes.
   * @template T
   * @param {Call} call
   * @param {(answer: Answer, followsUnknown: boolean) => T} accept It also learns whether an earlier attempt may have taken effect.
   * @returns {Promise<T>}
   */
  async request(call, accept) {
    const { method, path, query, waitMs = 0, silenceMs = ATTEMPT_MS, deadline = this.deadline(), stop } = call;
    const repeatsEnd = performance.now() + TIMEOUT_MAX_MS;
    /** @type {BrokyError | undefined} */
    let failure;
    let isUnknown = false;
    let failedServers = 0;
    let refusals = 0;
    for (let failures = 0, timeouts = 0; performance.now() < deadline && !stop?.aborted; failures++) {
      const leftMs = deadline - performance.now();
      const used = await this.credentials();
      const turn = this.#turn;
      const server = this.servers[turn % this.servers.length];
      const url = `${server}${path}?${searchOf(query)}`;
      const patienceMs = silenceMs * 2 ** Math.floor(timeouts / this.servers.length);
      const attempt = new Attempt(this, waitMs + Math.min(patienceMs, leftMs), patienceMs);
      const canRetry = timeouts === 0 && leftMs > 2 * FIRST_UPLOAD_MS;
      attempt.allowUpload(server, call.body?.length ?? 0, canRetry ? FIRST_UPLOAD_MS : repeatsEnd - performance.now());
      try {
        return accept(await attempt.send(url, used.headers, call), isUnknown);
      } catch (thrown) {
        const error = thrown instanceof BrokyError ? thrown : unreachable(url, thrown);
        timeouts += Number(attempt.isSilent);
        isUnknown ||= error.isUnknown;
        failure = moreTelling(failure, error);
        if (!this.renewToken(error, used)) {
          if (!error.retry || error.code === "BACKLOG_FULL") break;
          this.leave(turn);
          if (lacksRoom(error)) Membership.makeRoom(this.servers, ++refusals, true);
          else if (call.isTake && !attempt.isSilent && mayLackRoom(error)) Membership.makeRoom(this.servers, ++refusals, false);
          if (call.isUnrepeatable && isUnknown) throw error;
          if (++failedServers === this.servers.length) call.onOutage?.(failure);
        }
      }
      // Each server gets its first attempt at once.
      const pauses = failures + 1 - this.servers.length;
      if (pauses >= 0) await sleep(Math.min(pauseMs(pauses), deadline - performance.now()), stop);
    }
    failure ??= new BrokyError({ code: "UNREACHABLE", reason: "earlier calls of this client still wait for a node", retry: true });
    // A failed condition is the outcome of all attempts.
    throw Object.assign(failure, { isUnknown: isUnknown && method !== "GET" && failure.cause !== "CONDITION_FAILED" });
  }
}

/**
 * An empty pool of connections with the settings of Node's own pool, which would use a silent HTTP/2 connection for ever.
 * Node does not export the class. Undefined in browsers, and when the program has installed a proxy or a mock.
 */
function newDispatcher() {
  const shared = /** @type {any} */ (globalThis)[Symbol.for("undici.globalDispatcher.2")];
  const { options, factory } = settingsOf(shared) ?? {};
  return options && new shared.constructor({ ...options, factory });
}
