// Numbers the writes, so that a retry stores nothing twice.

import { BrokyError } from "./errors.js";

/** @import { Query } from "./link.js" */
/** @import { Outcome } from "./types.js" */

const PRODUCERS_MAX = 32; // each takes memory at the nodes

/** Lends producer numbers. A node recognises a repeated request by its producer, which has one request at a time. */
export class Producers {
  /** @type {{ id?: bigint, sequence: number }[]} */
  #idle = Array.from({ length: PRODUCERS_MAX }, () => ({ sequence: 1 }));
  /** @type {((producer: { id?: bigint, sequence: number }) => void)[]} */
  #waiting = [];

  /**
   * Reserves `count` sequences for one request. After `renew`, the next request gets a new producer.
   * @template T
   * @param {number} count
   * @param {(numbers: Query, renew: () => void) => Promise<T>} request
   */
  async use(count, request) {
    /** @type {{ id?: bigint, sequence: number }} */
    const producer = this.#idle.pop() ?? (await new Promise((resolve) => this.#waiting.push(resolve)));
    try {
      producer.id ??= crypto.getRandomValues(new BigUint64Array(1))[0] | 1n;
      return await request({ producer: producer.id, sequence: producer.sequence }, () => (producer.id = undefined));
    } finally {
      producer.sequence = producer.id ? producer.sequence + count : 1;
      const next = this.#waiting.shift();
      if (next) next(producer);
      else this.#idle.push(producer);
    }
  }
}

/**
 * Of two outcomes of one message, the one to report. A retry can lack the offset or the first reason.
 * @param {Outcome | undefined} earlier
 * @param {Outcome} later
 */
export function firmer(earlier, later) {
  if (!earlier || earlier.retry) return later;
  return earlier.outcome !== "committed" && later.outcome === "committed" ? later : earlier;
}

/**
 * Throws the failure that decides about a retry, unless all messages are committed.
 * @param {Outcome[]} outcomes
 */
export function checkOutcomes(outcomes) {
  const failed = outcomes.filter((it) => it.outcome !== "committed");
  if (failed.length === 0) return outcomes;
  const decisive = failed.find((it) => it.code === "BACKLOG_FULL") ?? failed.find((it) => it.retry) ?? failed[0];
  throw new BrokyError({ ...decisive, outcome: failed.some((it) => it.outcome === "unknown") ? "unknown" : "rejected" });
}
