// Runs the jobs of a queue.

import { resultOf } from "./attempt.js";
import { processId } from "./environment.js";
import { BrokyError, guarded, isFinal, rejectUnknown } from "./errors.js";
import { Leases } from "./leases.js";
import { HURRY_MS, PAUSE_MIN_MS, TAKE_MAX, TICK_MS, TIMEOUT_MS } from "./limits.js";
import { Membership } from "./membership.js";
import { Settlements } from "./settlements.js";
import { Alarm, sleep } from "./timers.js";
import { pathOf } from "./urls.js";

/** @import { Call, Link, Query } from "./link.js" */
/** @import { Job, WorkOptions } from "./types.js" */

const POLL_MS = 2000; // short, because a stopping worker waits for its poll, and a frozen node never ends one
const DELAY_MAX_MS = 2 ** 32 - 1; // of a settlement: 49 days
const OVERDUE_MAX = 100; // handlers that ignore the time limit, beyond the worker's concurrency

/** Takes jobs while it has free places, and keeps each job until its handler ends or exceeds the time limit. */
export class Worker {
  #link;
  #queue;
  #handler;
  #options;
  #membership;
  /** @type {Leases} */
  #leases;
  #settlements;
  /** @type {Set<Promise<void>>} */
  #running = new Set();
  #overdue = 0; // handlers that still run after their time limit
  #sequence = 1; // a take with the same number gets the same jobs, so a lost answer costs nothing
  #isEnding = false;
  #alarm = new Alarm();

  /**
   * @param {Link} link
   * @param {string} queue
   * @param {(job: Job) => unknown} handler
   * @param {WorkOptions} options
   */
  constructor(link, queue, handler, options) {
    const {
      concurrency = 1,
      name = (processId() ? link.name?.replace("@", `[${processId()}]@`) : link.name) ?? "browser",
      create = false,
      signal,
      onError = (error, job) => console.error(`broky: ${job ? `job ${job.id} of ` : ""}${queue}:`, error),
      onGap = (gap) => console.error(`broky: ${queue} has lost jobs`, gap),
      ...unknown
    } = options;
    rejectUnknown(unknown);
    if (typeof handler !== "function") throw new TypeError("the handler must be a function");
    if (!Number.isInteger(concurrency) || concurrency < 1) throw new RangeError("concurrency must be 1 or more");
    this.#link = link;
    this.#queue = pathOf(queue, "");
    this.#handler = handler;
    this.#options = { concurrency, name, create, signal, onError, onGap };
    const jobs = { areHeld: () => this.#leases.held.size > 0, extend: () => this.#leases.extendNow() };
    this.#membership = new Membership(link, this.#queue, name, (deadlineMs) => this.#noteJoin(deadlineMs), jobs);
    this.#leases = new Leases(link, this.#queue, this.#membership, (error) => this.#report(error));
    this.#settlements = new Settlements(link, this.#queue);
  }

  async run() {
    const { signal } = this.#options;
    const wake = () => this.#alarm.ring();
    signal?.addEventListener("abort", wake);
    this.#leases.keep();
    try {
      await this.#takeAll();
    } finally {
      signal?.removeEventListener("abort", wake);
      this.#isEnding = true;
      await Promise.all(this.#running);
      this.#leases.close();
      await this.#membership.leave();
    }
  }

  async #takeAll() {
    const { concurrency, create, signal } = this.#options;
    let mustCreate = Boolean(create);
    while (await this.#awaitPlace()) {
      try {
        if (mustCreate) await this.#create();
        mustCreate = false;
        await this.#membership.begin((error) => this.#report(error), signal);
        await this.#take(Math.min(concurrency - this.#running.size, TAKE_MAX));
      } catch (error) {
        if (signal?.aborted) break;
        if (isFinal(error) && !(create && error.cause === "NO_SUCH_GROUP")) throw error;
        mustCreate ||= isFinal(error);
        await this.#report(error);
        await sleep(PAUSE_MIN_MS, signal);
      }
    }
  }

  /** Waits until a further job may run. Returns false after the stop. */
  async #awaitPlace() {
    const { concurrency, signal } = this.#options;
    while (!signal?.aborted) {
      if (this.#overdue >= concurrency + OVERDUE_MAX) {
        const reason = `${this.#overdue} handlers ignore their time limit, so the worker takes no jobs until one ends: restart it`;
        this.#report(new BrokyError({ code: "HANDLERS_STUCK", reason }));
      } else if (this.#running.size < concurrency) {
        return true;
      }
      await this.#alarm.wait(TIMEOUT_MS);
    }
    return false;
  }

  #create() {
    const { create, signal } = this.#options;
    const query = { ...(typeof create === "object" ? create : {}), queue: true };
    return this.#link.request({ path: `${this.#queue}create`, query, stop: signal, onOutage: (it) => this.#report(it) }, resultOf);
  }

  /** @param {number} deadlineMs */
  #noteJoin(deadlineMs) {
    this.#leases.setDeadline(deadlineMs);
    // That tells a new coordinator whose jobs they are.
    this.#leases.extendNow();
  }

  /** @param {number} max */
  async #take(max) {
    const { name, signal, onGap } = this.#options;
    const { member, confirmGaps } = this.#membership;
    const sequence = member ? this.#sequence : undefined;
    const waitMs = this.#membership.isAbsent() ? TICK_MS : POLL_MS;
    /** @type {Call} */
    const call = {
      path: `${this.#queue}take`,
      query: { max, waitMs, member, sequence, confirmGaps: confirmGaps || undefined, name: member && name },
      waitMs,
      isTake: true,
      // An aborted poll could lose an answer on its way, whose jobs would then wait for the end of the worker.
      stop: signal,
      onHead: () => (this.#leases.arriving = sequence),
      onOutage: (error) => this.#report(error),
    };
    const taken = await this.#link.request(call, resultOf).finally(() => (this.#leases.arriving = undefined));
    const { jobs, gaps, ack_deadline_ms, time_limit_ms = 0 } = taken;
    if (member && jobs.length + gaps.length > 0) this.#sequence++;
    if (jobs.length > 0) this.#leases.setDeadline(ack_deadline_ms);
    for (const { receipt, ...fields } of jobs) {
      const running = this.#runJob(fields, receipt, time_limit_ms).finally(() => {
        this.#running.delete(running);
        this.#alarm.ring();
      });
      this.#running.add(running);
    }
    if (gaps.length > 0) await guarded(() => onGap({ type: "gap", reason: "UNSPECIFIED", messages: null, ranges: gaps }));
  }

  /**
   * @param {Job} fields
   * @param {string} receipt
   * @param {number} limitMs
   */
  async #runJob(fields, receipt, limitMs) {
    const interrupt = new AbortController();
    /** @type {[verb: string, query?: Query] | undefined} */
    let verdict = this.#options.signal?.aborted ? ["postpone"] : undefined;
    let hasWatched = false;
    /** @type {AbortSignal | undefined} */
    let signal; // Node creates that of `interrupt` at its first use, which costs more than a small job
    /** @type {Job} */
    const job = {
      ...fields,
      get signal() {
        hasWatched = true;
        return signal ?? interrupt.signal;
      },
      set signal(other) {
        signal = other;
      },
      // After a nack with a delay of 0, the queue would use its backoff.
      nack: (delayMs) => void (verdict ??= ["nack", { delayMs: wholeDelay(delayMs, 1) }]),
      postpone: (delayMs) => void (verdict ??= ["postpone", { delayMs: wholeDelay(delayMs, 0) }]),
      deadLetter: (error) => void (verdict ??= ["dead-letter", { error: shortened(error) }]),
    };
    /** @param {BrokyError} error */
    const abort = (error) => {
      interrupt.abort(error);
      this.#report(error, job);
    };
    this.#leases.held.set(receipt, abort);
    try {
      if (!verdict && !(await this.#endsInTime(job, limitMs))) {
        const reason = `the run has exceeded its time limit of ${limitMs < 1000 ? `${limitMs}ms` : `${limitMs / 1000}s`}`;
        verdict = ["nack", { error: reason }];
        abort(new BrokyError({ code: "TIME_LIMIT", reason }));
      }
    } catch (error) {
      verdict ??= ["nack", { error: shortened(error) }];
      // The report must not delay the settlement.
      this.#report(error, job);
    }
    // The extensions continue until the settlement, which itself makes the receipt stale.
    if (this.#leases.held.has(receipt)) this.#leases.held.set(receipt, () => {});
    const [verb, query] = verdict ?? ["ack"];
    // A handler that knows of the loss may have returned early. Without the identity, its ack ends no other run.
    const member = hasWatched && interrupt.signal.aborted ? undefined : this.#membership.member;
    await this.#settle(job, verb, { ...query, receipt, member });
    this.#leases.held.delete(receipt);
  }

  /**
   * Runs the handler. After the limit, it returns false, and ignores the handler's result.
   * @param {Job} job
   * @param {number} limitMs 0 is no limit.
   */
  async #endsInTime(job, limitMs) {
    const handle = async () => {
      await this.#handler(job);
      return true;
    };
    if (limitMs === 0) return handle();
    const ended = new AbortController();
    const limit = sleep(limitMs, ended.signal).then(() => false);
    const handled = handle();
    if (await Promise.race([handled, limit]).finally(() => ended.abort())) return true;
    this.#overdue++;
    const forget = () => {
      this.#overdue--;
      this.#alarm.ring();
    };
    handled.then(forget, forget);
    return false;
  }

  /**
   * Retries through an outage, so that a finished job does not run again.
   * @param {Job} job
   * @param {string} verb
   * @param {Query & { receipt: string, member?: string }} query
   */
  async #settle(job, verb, query) {
    do {
      try {
        return await this.#settlements.settle(verb, query);
      } catch (error) {
        if (!job.signal.aborted) await this.#report(error, job);
        if (isFinal(error) || (error instanceof BrokyError && error.code === "BACKLOG_FULL")) return;
      }
    } while (!this.#isEnding && (await sleep(HURRY_MS)));
  }

  /**
   * @param {unknown} error
   * @param {Job} [job]
   * @returns {Promise<void>}
   */
  #report(error, job) {
    return guarded(() => this.#options.onError(error, job));
  }
}

/**
 * The delay of a settlement. A time in the past means the shortest delay.
 * @param {number | undefined} delayMs
 * @param {number} minMs
 */
function wholeDelay(delayMs, minMs) {
  if (delayMs == null) return undefined;
  const ms = Math.ceil(delayMs);
  if (Number.isNaN(ms)) throw new RangeError(`a delay must be a number of milliseconds, not ${delayMs}`);
  return Math.min(Math.max(minMs, ms), DELAY_MAX_MS);
}

/**
 * The text of an error, for a URL. A queue keeps its first 256 bytes.
 * @param {unknown} error
 */
function shortened(error) {
  try {
    return String(error).slice(0, 256);
  } catch {
    return "the handler has thrown an object without a text";
  }
}
