// Waits and time limits.

import { PAUSE_MIN_MS, TICK_MS } from "./limits.js";

const PAUSE_MAX_MS = 3000;
const TIMER_MAX_MS = 2 ** 31 - 1; // a longer timer fires at once

/** Limits the silence of a node. It counts ticks, because a blocked or paused process cannot hear the node. */
export class Watchdog {
  #onSilence;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;

  /** @param {(error: Error) => void} onSilence */
  constructor(onSilence) {
    this.#onSilence = onSilence;
  }

  /** @param {number} ms */
  reset(ms) {
    this.stop();
    /** @param {number} leftMs */
    const tick = (leftMs) => {
      const stepMs = leftMs > 0 ? Math.min(leftMs, TICK_MS) : TICK_MS;
      const due = performance.now() + stepMs;
      this.#timer = setTimeout(() => {
        // After a pause, timers run before the process reads its sockets. So a late last tick gets one more.
        if (leftMs > stepMs || (leftMs > 0 && performance.now() > due + TICK_MS)) tick(leftMs - stepMs);
        else this.#onSilence(new Error(`no result within ${Math.round(ms)} ms`));
      }, stepMs);
    };
    tick(Math.max(1, ms));
  }

  stop() {
    clearTimeout(this.#timer);
  }
}

/** Lets one task sleep until another one has news. */
export class Alarm {
  #rung = new AbortController();

  ring() {
    this.#rung.abort(null);
  }

  /**
   * Returns at once when the alarm has rung since the last wait.
   * @param {number} ms
   */
  async wait(ms) {
    if (!this.#rung.signal.aborted) await sleep(ms, this.#rung.signal);
    this.#rung = new AbortController();
  }
}

/**
 * The pause is random, so that the clients of a dead node spread over time.
 * @param {number} failures
 */
export function pauseMs(failures) {
  return Math.random() * Math.min(PAUSE_MAX_MS, PAUSE_MIN_MS * 2 ** failures);
}

/**
 * Returns false when the signal has ended the wait.
 * @param {number} ms
 * @param {AbortSignal} [signal]
 * @returns {Promise<boolean>}
 */
export function sleep(ms, signal) {
  if (ms > TIMER_MAX_MS) return sleep(TIMER_MAX_MS, signal).then(() => sleep(ms - TIMER_MAX_MS, signal));
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve(!signal?.aborted);
    };
    const timer = setTimeout(wake, signal?.aborted ? 0 : Math.max(0, ms));
    signal?.addEventListener("abort", wake);
  });
}

/**
 * @template T
 * @param {number} ms
 * @param {T | Promise<T>} promise
 * @param {() => void} [onLate]
 * @returns {Promise<T>}
 */
export function within(ms, promise, onLate) {
  return new Promise((resolve, reject) => {
    const watchdog = new Watchdog((error) => {
      onLate?.();
      reject(error);
    });
    watchdog.reset(ms);
    Promise.resolve(promise).then(resolve, reject).finally(() => watchdog.stop());
  });
}
