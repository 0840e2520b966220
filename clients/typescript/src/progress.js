// Tells the nodes how far the program has read its subscriptions.

import { Attempt, resultOf } from "./attempt.js";
import { ATTEMPT_MS } from "./limits.js";

/** @import { Link } from "./link.js" */

const PROGRESS_MS = 1000;
const PROGRESS_AGAIN_MS = 5000; // after a failed report
const REPORTS_MAX = 200; // in one request

/**
 * Internal: how far the program has read one response.
 * @typedef {{ stream: string, messages: number, time_ms: number }} Progress
 */

/** Reports the progress of all streams at one server. Otherwise the node would count the messages in buffers as read. */
export class Reporter {
  /** @type {Map<Progress, number>} */
  #reported = new Map(); // the number of messages that the node knows of
  #isRunning = false;
  #link;
  #url;

  /**
   * @param {Link} link
   * @param {string} server
   */
  constructor(link, server) {
    this.#link = link;
    this.#url = `${server}progress`;
  }

  /**
   * @param {Progress} progress
   * @param {AbortSignal} ended
   */
  follow(progress, ended) {
    if (ended.aborted) return;
    this.#reported.set(progress, -1);
    ended.addEventListener("abort", () => this.#reported.delete(progress));
    if (!this.#isRunning) this.#schedule(PROGRESS_MS);
  }

  /** @param {number} ms */
  #schedule(ms) {
    this.#isRunning = this.#reported.size > 0;
    if (!this.#isRunning) return;
    // A failure concerns only operators, so the program does not learn of it.
    const report = () => this.#report().then(() => this.#schedule(PROGRESS_MS), () => this.#schedule(PROGRESS_AGAIN_MS));
    // The timer must not delay the end of the program.
    /** @type {any} */ (setTimeout(report, ms)).unref?.();
  }

  async #report() {
    const changed = [...this.#reported.keys()].filter((it) => it.messages !== this.#reported.get(it));
    while (changed.length > 0) {
      const { headers } = await this.#link.credentials();
      const batch = changed.splice(0, REPORTS_MAX);
      const counts = batch.map((it) => it.messages);
      const attempt = new Attempt(this.#link, ATTEMPT_MS, ATTEMPT_MS);
      resultOf(await attempt.send(this.#url, headers, { path: "progress", body: JSON.stringify(batch) }));
      batch.forEach((it, index) => this.#reported.has(it) && this.#reported.set(it, counts[index]));
    }
  }
}
