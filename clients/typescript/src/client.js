// The calls of the package.

import { resultOf } from "./attempt.js";
import { checkToken } from "./environment.js";
import { failureOf, rejectUnknown } from "./errors.js";
import { ATTEMPT_MS, TIMEOUT_MAX_MS, TIMEOUT_MS } from "./limits.js";
import { Link } from "./link.js";
import { bodyOf, headerParameters, payloadFields, replyOf } from "./messages.js";
import { Stream } from "./stream.js";
import { ownServer, pathOf, segmentOf } from "./urls.js";
import { Worker } from "./worker.js";
import { Writes } from "./writes.js";

/** @import { ClientOptions, Job, JobOptions, Message, Outcome, Payload, PushOptions, QueueOptions } from "./types.js" */
/** @import { RequestOptions, SubscribeOptions, Subscription, Value, ValueOptions, WorkOptions } from "./types.js" */

const REPLY_MS = 10_000;

/**
 * Returns a client. It sends nothing until its first call, and needs no closing.
 * @param {ClientOptions} [options]
 */
export function connect(options) {
  return new Client(options);
}

/**
 * Calls `onMessage` once for each message, or `onGap` for missed ones, until the result's `close()` is called.
 * Unlike `Client.subscribe`, it returns at once, and waits for a cluster without a limit.
 * @param {string | string[]} patterns
 * @param {SubscribeOptions & Pick<ClientOptions, "servers" | "token">} options
 * @returns {Subscription}
 */
export function subscribe(patterns, options) {
  const { servers = ownServer(), token = null, ...rest } = options ?? {};
  return new Stream(new Link(servers, token, rest.name), patterns, rest);
}

/** Each call retries at all servers until `timeoutMs`, takes effect once, and fails with a `BrokyError`. */
export class Client {
  #link;
  #writes;

  /** @param {ClientOptions} [options] */
  constructor(options = {}) {
    const { servers, token, name, timeoutMs = TIMEOUT_MS, ...unknown } = options;
    rejectUnknown(unknown);
    if (!(timeoutMs >= 1 && timeoutMs <= TIMEOUT_MAX_MS)) throw new RangeError(`timeoutMs must be 1 to ${TIMEOUT_MAX_MS}`);
    if (typeof token !== "function") checkToken(token);
    this.#link = new Link(servers, token, name, timeoutMs);
    this.#writes = new Writes(this.#link);
  }

  /**
   * Pushes a message, and waits for its commit. Calls that overlap share a request, and have no order.
   * @param {string} key
   * @param {Payload} payload
   * @param {PushOptions} [options]
   * @returns {Promise<Outcome>}
   */
  async push(key, payload, options) {
    return this.#writes.push({ ...options, key, payload });
  }

  /**
   * Pushes messages in one request of at most 4 MiB, in their order. When some fail, the error has all `outcomes`.
   * @param {({ key: string, payload: Payload, retain?: boolean } & PushOptions & ValueOptions)[]} messages
   * @returns {Promise<Outcome[]>}
   */
  async pushMany(messages) {
    if (messages.length === 0) return [];
    return this.#writes.pushMany(messages);
  }

  /**
   * Subscribes, and waits until a node has confirmed that. From then on, the subscription reconnects without a limit.
   * @param {string | string[]} patterns
   * @param {SubscribeOptions} options
   * @returns {Promise<Subscription>}
   */
  subscribe(patterns, options) {
    return new Promise((resolve, reject) => {
      new Stream(this.#link, patterns, options, { resolve, reject, deadline: this.#link.deadline() });
    });
  }

  /**
   * Returns the first reply, for `textOf` or `bytesOf`. Fails with the code `FAILED` when the responder reports an error,
   * and with `TIMED_OUT` when no reply comes. It never repeats a request that a responder may have got.
   * @param {string} key
   * @param {Payload} payload
   * @param {RequestOptions} [options]
   * @returns {Promise<Pick<Message, "payload" | "payload_base64">>}
   */
  async request(key, payload, { headers = {}, timeoutMs = REPLY_MS, ...options } = {}) {
    if (!key) throw new TypeError("a key must not be empty");
    if (!Number.isInteger(timeoutMs) || timeoutMs < 1) throw new RangeError("timeoutMs must be a whole number, 1 or more");
    const call = {
      path: `request/${segmentOf(key)}`,
      query: { ...options, timeoutMs, header: headerParameters(headers) },
      body: bodyOf(payload),
      waitMs: timeoutMs,
      deadline: Math.min(this.#link.deadline(), performance.now() + Math.max(timeoutMs, ATTEMPT_MS)),
      isUnrepeatable: true,
    };
    return this.#link.request(call, (answer) => {
      const isReply = answer.status === 200 && answer.headers.get("content-type") === "application/octet-stream";
      if (isReply) return payloadFields(answer.bytes);
      const failure = failureOf(answer);
      if (answer.status === 504) failure.isUnknown = failure.cause !== "NO_RESPONDER";
      throw failure;
    });
  }

  /**
   * Answers a request that a subscription or a worker has got, and waits for the commit of the reply.
   * @param {Message} request
   * @param {Payload} payload
   * @returns {Promise<void>}
   */
  async reply(request, payload) {
    await this.#writes.push(replyOf(request, payload));
  }

  /**
   * Makes a request fail with the code `FAILED` and this reason.
   * @param {Message} request
   * @param {string} reason
   * @returns {Promise<void>}
   */
  async replyError(request, reason) {
    await this.#writes.push(replyOf(request, "", { "broky-error": String(reason) }));
  }

  /**
   * Reads the value of a key. It sees every acknowledged write, unless `stale` is set.
   * @param {string} key
   * @param {{ partition?: string, stale?: boolean }} [options]
   * @returns {Promise<Value | null>}
   */
  async value(key, options) {
    if (!key) throw new TypeError("a key must not be empty");
    return this.#link.request({ method: "GET", path: `values/${segmentOf(key)}`, query: options }, (answer) => {
      const offset = answer.headers.get("etag")?.match(/\d+/)?.[0];
      if (answer.status === 200 && offset) return { ...payloadFields(answer.bytes), offset };
      const failure = failureOf(answer);
      if (failure.code !== "NO_VALUE") throw failure;
      return null;
    });
  }

  /**
   * Reads the values of all matching keys. The result is no snapshot.
   * @param {string | string[]} patterns
   * @param {{ partition?: string | string[], stale?: boolean }} [options]
   * @returns {Promise<Message[]>}
   */
  async values(patterns, options) {
    return this.#link.request({ method: "GET", path: "values", query: { ...options, pattern: patterns } }, resultOf);
  }

  /**
   * Writes the value of a key. An empty payload removes it. A failed condition has the cause `CONDITION_FAILED`.
   * @param {string} key
   * @param {Payload} payload
   * @param {ValueOptions} [options]
   * @returns {Promise<Outcome>}
   */
  async setValue(key, payload, options) {
    return this.#writes.push({ ...options, key, payload, retain: true });
  }

  /**
   * Creates a queue if it is missing. Fails when it exists with other values of the stated options.
   * @param {string} queue
   * @param {QueueOptions} [options]
   * @returns {Promise<void>}
   */
  async createQueue(queue, options) {
    await this.#link.request({ path: pathOf(queue, "create"), query: { ...options, queue: true } }, resultOf);
  }

  /**
   * Changes the stated options of a queue, and keeps the others.
   * @param {string} queue
   * @param {QueueOptions} options
   * @returns {Promise<void>}
   */
  async updateQueue(queue, options) {
    await this.#link.request({ path: pathOf(queue, "update"), query: { ...options } }, resultOf);
  }

  /**
   * Adds a job to a queue, and waits for its commit. A full queue fails at once, with the code `BACKLOG_FULL`.
   * @param {string} queue
   * @param {Payload} payload
   * @param {JobOptions & PushOptions} [options]
   * @returns {Promise<{ outcome: "added" | "ignored" | "replaced", id: string, next_due_ms?: number[], warning?: string }>}
   *   A schedule has its next due times, in Unix milliseconds. An ambiguous cron expression has a warning, which is also logged.
   */
  async enqueue(queue, payload, options = {}) {
    const result = await this.#writes.enqueue(queue, payload, options);
    if (result.warning) console.warn(`broky: ${result.warning}`);
    return result;
  }

  /**
   * Removes the job with this name, and ends its schedule. Only `cancelled` means that no worker has had the job.
   * @param {string} queue
   * @param {string} name
   * @returns {Promise<"cancelled" | "stopped" | "running" | "missing">}
   */
  async cancel(queue, name) {
    return (await this.#writes.cancel(queue, name)).outcome;
  }

  /**
   * Runs the handler for each job, and extends the job's deadline meanwhile. When the handler returns, the job is done.
   * When it throws, the job is retried. The worker waits for a cluster that is down.
   *
   * The promise settles after the last running job: it resolves after `signal`, and rejects when a retry cannot help.
   * @param {string} queue
   * @param {(job: Job) => unknown} handler
   * @param {WorkOptions} [options]
   * @returns {Promise<void>}
   */
  async work(queue, handler, options = {}) {
    await new Worker(this.#link, queue, handler, options).run();
  }
}
