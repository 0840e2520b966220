// Shows a group that a worker lives.

import { answerOf, linesOf, resultOf } from "./attempt.js";
import { BrokyError, failureOf, isFinal, lacksRoom, unreachable } from "./errors.js";
import { ATTEMPT_MS, HURRY_MS, SILENCE_MS, TICK_MS, TIMEOUT_MS } from "./limits.js";
import { Watchdog, pauseMs, sleep } from "./timers.js";
import { searchOf } from "./urls.js";

/** @import { Link } from "./link.js" */

const JOIN_AGAIN_MS = 10_000; // after a proxy has refused or buffered a join
const JOINS_MAX = 3; // open streams of one worker
const ABSENCE_MS = 3000; // after the end of its stream, a worker keeps its jobs if the group hears it late in this time
const REFUSALS_MAX = 2; // of one call, beyond one for each server; then the workers close their streams
const BUSY_REFUSALS_MAX = 8; // the same for a worker with jobs, which loses them if its next requests are refused too
const ROOM_WAIT_MAX_MS = 320_000;
const ROOM_PROOF_MS = 60_000; // a stream that lives this long had room

/**
 * Keeps a stream open that shows the group that this worker lives. The group takes the end of that stream for a crash,
 * unless the worker joins again within 3 s. So a silent stream stays open until a node has confirmed a newer one.
 *
 * The stream needs a connection, and calls matter more. At a limit of connections, the worker runs without a stream for a while.
 */
export class Membership {
  /** @type {Map<AbortController, { server: string, isBusy: () => boolean }>} */
  static #live = new Map(); // the streams of this process that show life
  static #noRoom = new Error("a call needs the connection");

  /** @type {string | undefined} */
  member; // set by the first join, which a proxy can prevent
  confirmGaps = false; // whether the nodes know this parameter of a take
  #link;
  #queue;
  #query;
  #onJoin;
  #jobs;
  #absentUntil = 0;
  /** @type {AbortController[]} */
  #streams = []; // oldest first
  /** @type {Promise<void> | undefined} */
  #begun;
  /** @type {(outage?: BrokyError) => void} */
  #onTried = () => {};
  #left = new AbortController();

  /**
   * @param {Link} link
   * @param {string} queue
   * @param {string} name
   * @param {(deadlineMs: number) => void} onJoin
   * @param {{ areHeld: () => boolean, extend: () => void }} jobs
   */
  constructor(link, queue, name, onJoin, jobs) {
    this.#link = link;
    this.#queue = queue;
    this.#query = { member: crypto.getRandomValues(new BigUint64Array(1))[0].toString(36), name };
    this.#onJoin = onJoin;
    this.#jobs = jobs;
  }

  /**
   * Closes the streams at these servers when a call has met too many refusals. The clients of a process can share a limit.
   * @param {string[]} servers
   * @param {number} refusals
   * @param {boolean} isCertain Whether a node has named a limit. A guess must not endanger running jobs.
   */
  static makeRoom(servers, refusals, isCertain) {
    for (const [stream, { server, isBusy }] of Membership.#live) {
      if (isBusy() && !isCertain) continue;
      const refusalsMax = servers.length + (isBusy() ? BUSY_REFUSALS_MAX : REFUSALS_MAX);
      if (refusals >= refusalsMax && servers.includes(server)) stream.abort(Membership.#noRoom);
    }
  }

  /** Whether the worker has just lost its stream for lack of room. Frequent requests must then show that it lives. */
  isAbsent() {
    return performance.now() < this.#absentUntil;
  }

  /**
   * Waits until the worker has joined, or has tried each server. It outlasts an outage, because the first jobs after that
   * would have no identity.
   * @param {(error: BrokyError) => void} onOutage
   * @param {AbortSignal} [stop]
   */
  begin(onOutage, stop) {
    return (this.#begun ??= new Promise((resolve) => {
      if (stop?.aborted) return resolve();
      let reportAt = 0;
      this.#onTried = (outage) => {
        if (!outage || stop?.aborted) {
          reportAt = Infinity;
          resolve();
        } else if (performance.now() >= reportAt) {
          reportAt = performance.now() + JOIN_AGAIN_MS;
          onOutage(outage);
        }
      };
      stop?.addEventListener("abort", () => resolve(), { signal: this.#left.signal });
      this.#keep();
    }));
  }

  async leave() {
    this.#left.abort();
    const { member } = this;
    const call = { path: `${this.#queue}leave`, query: { member }, silenceMs: HURRY_MS, deadline: performance.now() + ATTEMPT_MS };
    // After a failure, the end of the stream removes the member.
    if (member) await this.#link.request(call, resultOf).catch(() => {});
    for (const stream of this.#streams) stream.abort();
  }

  async #keep() {
    const { servers } = this.#link;
    let failures = 0;
    let silences = 0;
    let downs = 0;
    let roomWaitMs = JOIN_AGAIN_MS;
    for (let turn = this.#link.turn(); !this.#left.signal.aborted; turn++) {
      const rejoinMs = Math.min(HURRY_MS * 2 ** Math.floor(silences / servers.length), TIMEOUT_MS);
      const begunAt = performance.now();
      const outcome = await this.#join(servers[turn % servers.length], this.member ? rejoinMs : ATTEMPT_MS);
      failures = outcome === "joined" ? 0 : failures + 1;
      silences = outcome === "joined" ? 0 : silences + Number(outcome === "silent");
      const outage = outcome instanceof BrokyError ? outcome : undefined;
      downs = outage ? downs + 1 : 0;
      if (outcome === "joined" || performance.now() - begunAt > ROOM_PROOF_MS) roomWaitMs = JOIN_AGAIN_MS;
      if (outcome === "closed" || (outcome === "full" && failures % servers.length === 0)) {
        this.#onTried();
        this.#absentUntil = this.member ? performance.now() + ABSENCE_MS : 0;
        this.#jobs.extend();
        await sleep(roomWaitMs, this.#left.signal);
        // The join could take the connection that extends the jobs.
        while (this.#jobs.areHeld()) await sleep(TICK_MS);
        roomWaitMs = Math.min(2 * roomWaitMs, ROOM_WAIT_MAX_MS);
        failures = 0;
        continue;
      }
      if (failures % servers.length > 0) continue;
      // A second round tells a node that has stalled from a proxy that buffers.
      if (outcome === "silent" && failures === servers.length) continue;
      this.#onTried(downs >= servers.length ? outage : undefined);
      const isUnable = !this.member && !outage && outcome !== "failed";
      // The pauses grow slowly, so that many rounds fit into the group's 3 s.
      await sleep(isUnable ? JOIN_AGAIN_MS : pauseMs(failures / servers.length / 8), this.#left.signal);
    }
  }

  /**
   * Opens a stream, and waits until it ends or is silent.
   * @param {string} server
   * @param {number} patienceMs
   * @returns {Promise<"joined" | "silent" | "refused" | "full" | "closed" | "failed" | BrokyError>} `closed` comes from `makeRoom`.
   *   An error means that a take would fail too.
   */
  #join(server, patienceMs) {
    const stream = new AbortController();
    // The group has either the oldest stream, or one of the newest.
    if (this.#streams.push(stream) > JOINS_MAX) this.#streams.splice(1, 1)[0].abort();
    return new Promise((resolve) => {
      let hasJoined = false;
      const watchdog = new Watchdog(() => {
        Membership.#live.delete(stream);
        if (!this.member) stream.abort();
        resolve(hasJoined ? "joined" : "silent");
      });
      watchdog.reset(patienceMs);
      const onLife = () => {
        hasJoined = true;
        Membership.#live.set(stream, { server, isBusy: this.#jobs.areHeld });
        watchdog.reset(SILENCE_MS);
      };
      this.#read(`${server}${this.#queue}join`, stream, onLife).catch((error) => {
        watchdog.stop();
        stream.abort();
        this.#streams = this.#streams.filter((it) => it !== stream);
        Membership.#live.delete(stream);
        if (stream.signal.reason === Membership.#noRoom) return resolve("closed");
        if (!hasJoined && error instanceof BrokyError && lacksRoom(error)) return resolve("full");
        // A group, a new token, or the feature level of a new cluster of 0.7.0 can follow soon.
        const mayPass = error?.cause === "NO_SUCH_GROUP" || ["UNAUTHENTICATED", "UNIMPLEMENTED"].includes(error?.code);
        const isRefused = isFinal(error) && !mayPass;
        const failure = error instanceof BrokyError ? error : unreachable(server, error);
        const isDown = failure.code === "NOT_READY" || (failure.code === "UNREACHABLE" && !failure.isUnknown);
        resolve(hasJoined ? "joined" : isRefused ? "refused" : isDown ? failure : "failed");
      });
    });
  }

  /**
   * @param {string} url
   * @param {AbortController} stream
   * @param {() => void} onLife
   * @returns {Promise<never>}
   */
  async #read(url, stream, onLife) {
    const used = await this.#link.credentials();
    try {
      const init = { method: "POST", headers: used.headers, signal: stream.signal };
      const response = await this.#link.fetch(`${url}?${searchOf(this.#query)}`, init);
      if (!response.ok || !response.body) throw failureOf(await answerOf(url, response));
      for await (const lines of linesOf(response.body)) {
        for (const event of lines.map((line) => JSON.parse(line))) {
          if (event.type === "end") throw new BrokyError(event);
          onLife();
          if (event.type !== "joined") continue;
          for (const older of this.#streams.splice(0, this.#streams.indexOf(stream))) older.abort();
          this.member = this.#query.member;
          this.confirmGaps = Boolean(event.confirm_gaps);
          this.#onJoin(event.ack_deadline_ms);
          this.#onTried();
        }
      }
      throw unreachable(url, "the stream has ended");
    } catch (error) {
      if (error instanceof BrokyError) this.#link.renewToken(error, used);
      throw error;
    }
  }
}
