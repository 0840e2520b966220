// Pushes messages, and enqueues and cancels jobs. Each write takes effect once.
//
// In a joined request, each caller gets the outcome that it would get alone. When a neighbour has made a message fail, that
// message gets a request of its own. But a message that may be stored must keep its numbers, so the whole request is repeated for it.

import { jsonOf, resultOf } from "./attempt.js";
import { BrokyError, failureOf } from "./errors.js";
import { Joiner, LINE_BYTES_MAX, joinedBody } from "./joiner.js";
import { bodyOf, headerParameters, lineOf, pushOf } from "./messages.js";
import { Producers, checkOutcomes, firmer } from "./producers.js";
import { pathOf } from "./urls.js";

/** @import { Answer } from "./attempt.js" */
/** @import { Caller } from "./joiner.js" */
/** @import { Call, Link, Query } from "./link.js" */
/** @import { JobOptions, Outcome, Payload, PushOptions, ValueOptions } from "./types.js" */

const JOINED_JOB_OPTIONS = ["name", "key", "partition", "ttlMs", "delayMs", "dueMs", "priority"];

export class Writes {
  #link;
  #producers = new Producers();
  #joiner = new Joiner();
  #isTraced = false; // the program's instrumentation gives each request a trace, which only one caller may have

  /** @param {Link} link */
  constructor(link) {
    this.#link = link;
  }

  /**
   * @param {{ key: string, payload: Payload, retain?: boolean } & PushOptions & ValueOptions} message
   * @returns {Promise<Outcome>}
   */
  push(message) {
    const call = { ...pushOf([message]), deadline: this.#link.deadline() };
    const alone = async () => (await this.#push(call, 1))[0];
    // A failed condition is the outcome of all attempts, which a neighbour must not add to.
    if (this.#isTraced || call.query || message.ifAbsent || message.ifOffset != null) return alone();
    const line = /** @type {string} */ (call.body).slice(1, -1);
    return this.#joiner.join("push", line, alone, (callers) => this.#sendJoined(call, callers));
  }

  /** @param {({ key: string, payload: Payload, retain?: boolean } & PushOptions & ValueOptions)[]} messages */
  pushMany(messages) {
    return this.#push({ ...pushOf(messages), deadline: this.#link.deadline() }, messages.length);
  }

  /**
   * @param {string} queue
   * @param {Payload} payload
   * @param {JobOptions & PushOptions} options
   */
  enqueue(queue, payload, { headers = {}, create, ...options }) {
    const deadline = this.#link.deadline();
    const query = { ...options, create, header: headerParameters(headers) };
    const call = { path: pathOf(queue, "enqueue"), query, body: bodyOf(payload), deadline };
    const alone = () => this.#order(call);
    if (this.#isTraced || payload.length > LINE_BYTES_MAX || !Object.entries(options).every(isJoinedJobOption)) return alone();
    const line = JSON.stringify(lineOf({ ...options, key: options.key ?? "", headers, payload }));
    const many = { path: `${call.path}-many`, query: { create }, deadline };
    return this.#joiner.join(`${call.path}?${create}`, line, alone, (callers) => this.#sendJoined(many, callers));
  }

  /**
   * @param {string} queue
   * @param {string} name
   */
  cancel(queue, name) {
    return this.#order({ path: pathOf(queue, "cancel"), query: { name }, deadline: this.#link.deadline() });
  }

  /**
   * @param {Call} call
   * @param {number} count
   */
  #push(call, count) {
    /** @type {Outcome[] | undefined} */
    let outcomes;
    /** @param {Answer} answer */
    const accept = (answer) => checkOutcomes((outcomes = outcomesOf(answer, count, outcomes)));
    return this.#producers.use(count, async (numbers, renew) => {
      try {
        return await this.#link.request(numbered(call, numbers), accept);
      } catch (error) {
        // A vbucket would hold later messages back, and wait for the retry of the rejected ones.
        if (!outcomes?.every((it) => it.cause === "CONDITION_FAILED")) renew();
        throw error instanceof BrokyError ? Object.assign(error, { outcomes }) : error;
      }
    });
  }

  /** @param {Call} call */
  #order(call) {
    return this.#producers.use(1, (numbers) => this.#link.request(numbered(call, numbers), resultOf));
  }

  /**
   * @param {Call} call
   * @param {Caller[]} callers
   */
  #sendJoined(call, callers) {
    const joined = new JoinedWrite(callers, call.path === "push");
    const request = { ...call, body: joinedBody(callers) };
    return this.#producers.use(callers.length, async (numbers, renew) => {
      try {
        await this.#link.request(numbered(request, { ...numbers, untraced: true }), (answer, isUnknown) => joined.accept(answer, isUnknown));
        joined.end();
      } catch (error) {
        if (!(error instanceof BrokyError)) throw error;
        this.#isTraced ||= error.cause === "TRACED";
        joined.end(error);
      } finally {
        if (joined.needsNewProducer()) renew();
      }
    });
  }
}

/** The outcomes of the callers in one joined request, over all its attempts. */
class JoinedWrite {
  #callers;
  #isPush;
  /** @type {Outcome[] | undefined} */
  #outcomes;
  /** @type {boolean[]} */
  #mayBeStored = [];

  /**
   * @param {Caller[]} callers
   * @param {boolean} isPush
   */
  constructor(callers, isPush) {
    this.#callers = callers;
    this.#isPush = isPush;
  }

  /**
   * Answers the callers whose messages are stored. Throws when the request must be repeated.
   * @param {Answer} answer
   * @param {boolean} followsUnknown
   */
  accept(answer, followsUnknown) {
    this.#outcomes = outcomesOf(answer, this.#callers.length, this.#outcomes);
    /** @type {Outcome | undefined} */
    let open;
    for (const [index, outcome] of this.#outcomes.entries()) {
      this.#mayBeStored[index] ||= followsUnknown || outcome.outcome === "unknown";
      if (isStored(outcome)) this.#callers[index].resolve(outcome);
      else if (this.#mayBeStored[index] && invitesRetry(outcome)) open = outcome;
    }
    // Only a lost answer makes all messages unknown.
    if (open) throw new BrokyError({ ...open, outcome: "rejected" });
  }

  /**
   * Answers the other callers.
   * @param {BrokyError} [error] The failure of the whole request.
   */
  end(error) {
    for (const [index, caller] of this.#callers.entries()) {
      const own = this.#outcomes?.[index];
      if (own && isStored(own)) continue;
      const isUnknown = this.#mayBeStored[index] || Boolean(error?.isUnknown);
      const canSucceedAlone = error ? !error.retry : Boolean(own && invitesRetry(own));
      if (canSucceedAlone && !isUnknown) {
        caller.resolve();
      } else {
        const failure = new BrokyError({ ...(own ?? error), outcome: isUnknown ? "unknown" : "rejected" });
        caller.reject(Object.assign(failure, { outcomes: this.#isPush && own ? [own] : undefined }));
      }
    }
  }

  /** A vbucket would hold later messages back, and wait for the retry of the rejected ones. */
  needsNewProducer() {
    return this.#isPush && !this.#outcomes?.every(isStored);
  }
}

/**
 * @param {Call} call
 * @param {Query} numbers
 */
function numbered(call, numbers) {
  return { ...call, query: { ...call.query, ...numbers } };
}

/**
 * The outcomes of an answer, together with those of the earlier attempts.
 * @param {Answer} answer
 * @param {number} count
 * @param {Outcome[] | undefined} earlier
 * @returns {Outcome[]}
 */
function outcomesOf(answer, count, earlier) {
  const json = jsonOf(answer);
  const latest = count === 1 && json?.outcome ? [json] : json;
  if (!Array.isArray(latest) || latest.length !== count) throw failureOf(answer);
  return latest.map((outcome, index) => firmer(earlier?.[index], outcome));
}

/** @param {Outcome} outcome Of a message or a job. */
function isStored({ outcome }) {
  return ["committed", "added", "ignored"].includes(outcome);
}

/**
 * A full queue fails its caller at once.
 * @param {Outcome} outcome
 */
function invitesRetry({ retry, code }) {
  return Boolean(retry) && code !== "BACKLOG_FULL";
}

/**
 * The node reports a number that JSON lacks, such as NaN, only in a request of its own.
 * @param {[string, unknown]} option
 */
function isJoinedJobOption([name, value]) {
  return value === undefined || (JOINED_JOB_OPTIONS.includes(name) && (typeof value === "string" || Number.isFinite(value)));
}
