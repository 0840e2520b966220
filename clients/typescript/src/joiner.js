// Joins calls that overlap into one request, because a request costs far more than a small message.
//
// The calls of one kind share a lane. While the lane's latest request is under way, further calls collect for the next one.
// A lone call sends its own request, and waits for no timer.

const JOIN_WAIT_MS = 5; // a slower request, such as one at a frozen node, holds no further calls back
const JOINED_MAX = 32; // for two minutes, a queue keeps the outcomes of each producer's latest request in its backlog
const JOINED_BYTES_MAX = 128 << 10;
export const LINE_BYTES_MAX = 16 << 10;

/**
 * Internal: a call in a joined request. After `resolve()` without a result, the call sends its own request.
 * @typedef {{ line: string, resolve: (result?: any) => void, reject: (error: unknown) => void }} Caller
 */

export class Joiner {
  /** @type {Map<string, Lane>} */
  #lanes = new Map();

  /**
   * @template T
   * @param {string} name Calls with the same name can share a request.
   * @param {string} line The call as an element of a JSON array.
   * @param {() => Promise<T>} alone Sends the call's own request.
   * @param {(callers: Caller[]) => Promise<void>} together Sends a joined request, and settles each caller.
   * @returns {Promise<T>}
   */
  async join(name, line, alone, together) {
    if (line.length > LINE_BYTES_MAX) return alone();
    const lane = this.#lanes.get(name) ?? new Lane(() => this.#lanes.delete(name));
    this.#lanes.set(name, lane);
    const result = await new Promise((resolve, reject) => lane.add({ line, resolve, reject }, together));
    // The request begins here, so that it belongs to the caller's trace.
    if (result instanceof Function) return alone().finally(result);
    return result ?? alone();
  }
}

/**
 * The body of a joined request.
 * @param {Caller[]} callers
 */
export function joinedBody(callers) {
  return `[${callers.map((caller) => caller.line).join()}]`;
}

class Lane {
  /** @type {Caller[]} */
  #waiting = [];
  #bytes = 0;
  /** @type {((callers: Caller[]) => Promise<void>) | undefined} */
  #together; // of the first waiting call, which has the earliest deadline
  #requests = 0;
  #overdueAt = 0; // of the latest request
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  #onIdle;

  /** @param {() => void} onIdle */
  constructor(onIdle) {
    this.#onIdle = onIdle;
  }

  /**
   * A caller that stays alone gets a function, which it must call after its request.
   * @param {Caller} caller
   * @param {(callers: Caller[]) => Promise<void>} together
   */
  add(caller, together) {
    this.#bytes += caller.line.length;
    if (this.#waiting.push(caller) === 1) {
      this.#together = together;
      const send = this.#sendAfter(this.#requests);
      const leftMs = this.#overdueAt - performance.now();
      if (leftMs > 0) this.#timer = setTimeout(send, leftMs);
      else queueMicrotask(send);
    }
    if (this.#waiting.length >= JOINED_MAX || this.#bytes >= JOINED_BYTES_MAX) this.#send();
  }

  /**
   * Returns a function that sends the waiting calls, unless a later request has begun.
   * @param {number} requests
   */
  #sendAfter(requests) {
    return () => {
      if (this.#requests === requests) this.#send();
    };
  }

  #send() {
    clearTimeout(this.#timer);
    const callers = this.#waiting.splice(0);
    const sendNext = this.#sendAfter(++this.#requests);
    this.#bytes = 0;
    this.#overdueAt = performance.now() + JOIN_WAIT_MS;
    if (callers.length === 0) this.#onIdle();
    else if (callers.length === 1) callers[0].resolve(sendNext);
    else this.#together?.(callers).catch((error) => callers.forEach((caller) => caller.reject(error))).finally(sendNext);
  }
}
