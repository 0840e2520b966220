// Reports the results of a worker's jobs. Acknowledgements that overlap share a request.

import { jsonOf, resultOf } from "./attempt.js";
import { BrokyError, isFinal } from "./errors.js";
import { Joiner, joinedBody } from "./joiner.js";

/** @import { Caller } from "./joiner.js" */
/** @import { Link, Query } from "./link.js" */

export class Settlements {
  #link;
  #queue;
  #joiner = new Joiner();

  /**
   * @param {Link} link
   * @param {string} queue
   */
  constructor(link, queue) {
    this.#link = link;
    this.#queue = queue;
  }

  /**
   * @param {string} verb
   * @param {Query & { receipt: string, member?: string }} query
   * @returns {Promise<unknown>}
   */
  settle(verb, query) {
    const alone = () => this.#link.request({ path: this.#queue + verb, query }, resultOf);
    if (verb !== "ack") return alone();
    const { receipt, member } = query;
    return this.#joiner.join(member ?? "", JSON.stringify(receipt), alone, (callers) => this.#acknowledge(callers, member));
  }

  /**
   * @param {Caller[]} callers
   * @param {string | undefined} member
   */
  async #acknowledge(callers, member) {
    /** @type {Set<string> | undefined} */
    let stale;
    try {
      await this.#link.request({ path: `${this.#queue}ack`, query: { member }, body: joinedBody(callers) }, (answer) => {
        const receipts = jsonOf(answer)?.stale;
        stale = Array.isArray(receipts) ? new Set(receipts.map((it) => JSON.stringify(it))) : undefined;
        resultOf(answer);
      });
      for (const caller of callers) caller.resolve(true);
    } catch (error) {
      if (!isFinal(error)) throw error;
      // An acknowledgement is safe to repeat, and one receipt of an earlier cluster makes the node refuse all of them.
      for (const caller of callers) {
        if (stale?.has(caller.line)) caller.reject(new BrokyError(error));
        else caller.resolve(stale && true);
      }
    }
  }
}
