// Subscriptions. They use fetch, because EventSource can neither renew a token nor change its server.

import { answerOf, linesOf } from "./attempt.js";
import { checkName, processId } from "./environment.js";
import { BrokyError, failureOf, guarded, lacksRoom, moreTelling, rejectUnknown, report, unreachable } from "./errors.js";
import { ATTEMPT_MS, HEARTBEAT_MS, OPEN_MS, SILENCE_MS } from "./limits.js";
import { Membership } from "./membership.js";
import { pauseMs, sleep, within } from "./timers.js";
import { searchOf } from "./urls.js";

/** @import { Link } from "./link.js" */
/** @import { Reporter } from "./progress.js" */
/** @import { State, SubscribeOptions, Subscription } from "./types.js" */

/** A subscription. It reads one response after another, and continues each at the last event id. */
export class Stream {
  /** @type {State | undefined} */
  state;
  #link;
  #query;
  #handlers;
  #opener; // the promise of `Client.subscribe`, until a node confirms the subscription
  #id; // the last event id
  /** @type {Map<number, bigint>} */
  #offsets = new Map(); // the last offset of each vbucket, because a new stream repeats the messages since the id
  #attempt = new AbortController();
  #failures = 0;
  #slowOpens = 0;

  /**
   * @param {Link} link
   * @param {string | string[]} patterns
   * @param {Partial<SubscribeOptions>} options
   * @param {{ resolve: (it: Subscription) => void, reject: (error: unknown) => void, deadline: number }} [opener]
   */
  constructor(link, patterns, options, opener) {
    const {
      from = "live",
      after,
      partitions = [],
      name,
      onMessage,
      onGap = (gap) => console.error("broky: messages are missing", gap),
      onReset,
      onState,
      onError = report,
      ...unknown
    } = options;
    rejectUnknown(unknown);
    if (typeof onMessage !== "function") throw new TypeError("onMessage must be a function");
    this.#link = link;
    this.#query = { from, ids: true, pattern: [patterns].flat(), partition: [partitions].flat(), name: checkName(name) ?? link.name };
    this.#handlers = { onMessage, onGap, onReset, onState, onError };
    this.#opener = opener;
    this.#id = after;
    queueMicrotask(() => this.#run());
  }

  get id() {
    return this.#id;
  }

  close() {
    this.#attempt.abort();
    this.#enter("closed");
  }

  async #run() {
    const { servers } = this.#link;
    /** @type {BrokyError | undefined} */
    let failure;
    for (let turn = this.#link.turn(); this.#enter("connecting"); turn++) {
      this.#attempt = new AbortController();
      const server = servers[turn % servers.length];
      const url = `${server}subscribe`;
      const used = await this.#link
        .credentials()
        .catch((error) => (this.#opener ? this.#fail(error) : this.#call("onError", error)));
      try {
        if (used) await this.#read(url, used.headers, this.#link.reporter(server));
      } catch (error) {
        const latest = error instanceof BrokyError ? error : unreachable(url, error);
        failure = moreTelling(failure, latest);
        if (lacksRoom(latest)) Membership.makeRoom(servers, this.#failures + 1, true);
        if (used && error instanceof BrokyError) await this.#recover(error, used);
      }
      this.#attempt.abort();
      if (this.#opener && performance.now() >= this.#opener.deadline) {
        await this.#fail(Object.assign(failure ?? unreachable(url, "the stream has ended"), { isUnknown: false }));
      }
      if (!this.#enter("connecting")) return;
      await sleep(pauseMs(this.#failures++));
    }
  }

  /**
   * @param {string} url
   * @param {Record<string, string>} headers
   * @param {Reporter} reporter
   */
  async #read(url, headers, reporter) {
    if (this.#id) headers["Last-Event-ID"] = this.#id;
    const response = await this.#open(url, headers);
    if (!response.body || !response.headers.get("content-type")?.startsWith("application/x-ndjson")) {
      const error = new BrokyError({ reason: `${url} is no broky node`, retry: true });
      if (!this.#opener) await this.#call("onError", error);
      throw error;
    }
    if (!this.#id) {
      this.#offsets.clear();
      await this.#call("onReset");
    }
    const progress = { stream: response.headers.get("broky-stream") ?? "", messages: 0, time_ms: 0 };
    // Pages do not report: each of thousands would add a request a second.
    if (progress.stream && processId()) reporter.follow(progress, this.#attempt.signal);
    for await (const lines of linesOf(response.body, SILENCE_MS)) {
      for (const line of lines) {
        // After `close`, the id must not pass messages that no handler has got.
        if (this.state === "closed") break;
        const event = JSON.parse(line);
        if (event.type === "expired") progress.messages += event.messages;
        if (event.type === "message" || event.type === "value") {
          progress.messages++;
          progress.time_ms = event.time_ms;
        }
        await this.#handle(event);
      }
    }
  }

  /**
   * @param {string} url
   * @param {Record<string, string>} headers
   */
  async #open(url, headers) {
    const query = { ...this.#query, heartbeatMs: HEARTBEAT_MS };
    // A frozen node accepts connections, so the first waits are short.
    const patienceMs = this.#slowOpens < this.#link.servers.length ? ATTEMPT_MS : OPEN_MS;
    const leftMs = (this.#opener?.deadline ?? Infinity) - performance.now();
    const request = this.#link.fetch(`${url}?${searchOf(query)}`, { headers, cache: "no-store", signal: this.#attempt.signal });
    const response = await within(Math.max(1, Math.min(patienceMs, leftMs)), request, () => this.#slowOpens++);
    if (!response.ok) throw failureOf(await within(OPEN_MS, answerOf(url, response)));
    return response;
  }

  /** @param {any} event */
  async #handle(event) {
    if (event.type === "message") {
      if (BigInt(event.offset) <= (this.#offsets.get(event.vbucket) ?? -1n)) return;
      this.#offsets.set(event.vbucket, BigInt(event.offset));
    }
    if (event.type === "message" || event.type === "value") await this.#call("onMessage", event);
    if (event.type === "gap") await this.#call("onGap", event);
    this.#id = event.id ?? this.#id;
    if (event.type === "end") throw new BrokyError(event);
    if (event.type === "gap" && this.#id && this.#query.from === "latest") {
      // The gap may have changed any value, so read them again.
      this.#id = undefined;
      throw new BrokyError({ reason: "the values have changed", retry: true });
    }
    if (event.id) {
      this.#failures = this.#slowOpens = 0;
      this.#enter("live");
    }
    if (event.type === "ready") {
      this.#opener?.resolve(this);
      this.#opener = undefined;
    }
  }

  /**
   * @param {BrokyError} error
   * @param {{ bearer?: string, isFresh: boolean }} used
   */
  async #recover(error, used) {
    // A token that has opened the stream can be old by now.
    const isFresh = used.isFresh && this.state !== "live";
    if (this.#link.renewToken(error, { ...used, isFresh })) {
      if (isFresh && !this.#opener) await this.#call("onError", error);
    } else if (error.code === "FOREIGN_CLUSTER") {
      this.#id = undefined;
      if (this.#query.from === "live") this.#query.from = "earliest";
      await this.#call("onGap", { type: "gap", reason: "NEW_CLUSTER", messages: null, ranges: [] });
    } else if (!error.retry) {
      await this.#fail(error);
    }
  }

  /** @param {unknown} error */
  async #fail(error) {
    if (this.#opener) this.#opener.reject(error);
    else await this.#call("onError", error);
    this.close();
  }

  /**
   * Returns false once the subscription is closed.
   * @param {State} state
   */
  #enter(state) {
    if (this.state !== "closed" && this.state !== state) {
      this.state = state;
      this.#call("onState", state);
    }
    return this.state !== "closed";
  }

  /**
   * @param {"onMessage" | "onGap" | "onReset" | "onState" | "onError"} name
   * @param {any} [value]
   */
  async #call(name, value) {
    if (this.state !== "closed" || name === "onState") await guarded(() => this.#handlers[name]?.(/** @type {never} */ (value)));
  }
}
