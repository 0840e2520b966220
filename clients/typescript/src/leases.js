// Keeps the jobs of a worker.

import { jsonOf, resultOf } from "./attempt.js";
import { isFinal } from "./errors.js";
import { ATTEMPT_MS, HURRY_MS, TAKE_MAX, TICK_MS } from "./limits.js";
import { Alarm } from "./timers.js";

/** @import { BrokyError } from "./errors.js" */
/** @import { Link } from "./link.js" */
/** @import { Membership } from "./membership.js" */

const EXTEND_MAX_MS = 5000; // an update of the group can shorten its ack deadline

/** Extends the deadlines of all jobs of a worker, with one request in each period. */
export class Leases {
  /** @type {Map<string, (error: BrokyError) => void>} */
  held = new Map(); // each receipt, with the function that learns of the job's loss
  /** @type {number | undefined} */
  arriving; // the sequence of a take whose answer has arrived in part
  #link;
  #queue;
  #membership;
  #onError;
  #periodMs = EXTEND_MAX_MS;
  #alarm = new Alarm();
  #closed = new AbortController();

  /**
   * @param {Link} link
   * @param {string} queue
   * @param {Membership} membership
   * @param {(error: unknown) => void} onError
   */
  constructor(link, queue, membership, onError) {
    this.#link = link;
    this.#queue = queue;
    this.#membership = membership;
    this.#onError = onError;
  }

  /** @param {number} deadlineMs */
  setDeadline(deadlineMs) {
    const periodMs = Math.min(deadlineMs / 3, EXTEND_MAX_MS);
    if (periodMs < this.#periodMs) this.extendNow();
    this.#periodMs = periodMs;
  }

  extendNow() {
    this.#alarm.ring();
  }

  close() {
    this.#closed.abort();
    this.#alarm.ring();
  }

  async keep() {
    while (!this.#closed.signal.aborted) {
      if (this.held.size > 0 || this.arriving) await this.#extend([...this.held.keys()]);
      await this.#alarm.wait(this.#membership.isAbsent() ? Math.min(TICK_MS, this.#periodMs) : this.#periodMs);
    }
  }

  /**
   * @param {string[]} receipts
   * @returns {Promise<void>}
   */
  async #extend(receipts) {
    if (receipts.length > TAKE_MAX) return this.#extendHalves(receipts);
    const { member } = this.#membership;
    const call = {
      path: `${this.#queue}extend`,
      query: { member, sequence: member && this.arriving },
      body: JSON.stringify(receipts),
      // A frozen node must not use up a short deadline.
      silenceMs: Math.min(Math.max(this.#periodMs, HURRY_MS), ATTEMPT_MS),
      stop: this.#closed.signal,
    };
    let lost = receipts;
    try {
      await this.#link.request(call, (answer) => {
        lost = jsonOf(answer)?.stale ?? receipts;
        resultOf(answer);
      });
    } catch (error) {
      if (call.stop.aborted) return;
      if (!isFinal(error)) return this.#onError(error);
      // One receipt of an earlier cluster makes the node refuse all of them.
      if (error.code === "MALFORMED" && receipts.length > 1) return this.#extendHalves(receipts);
      for (const receipt of lost) {
        this.held.get(receipt)?.(error);
        this.held.delete(receipt);
      }
    }
  }

  /** @param {string[]} receipts */
  async #extendHalves(receipts) {
    await this.#extend(receipts.slice(0, receipts.length >> 1));
    await this.#extend(receipts.slice(receipts.length >> 1));
  }
}
