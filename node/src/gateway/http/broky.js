// Follows the messages of a broky cluster from a web page. Each node serves this module at /v1/broky.js, and
// docs/http.md describes it. It uses fetch, because EventSource can neither renew a token nor change its server.

const SILENCE_MS = 35_000; // a node sends something every 15 s
const OPEN_MS = 12_000; // a node confirms or rejects a subscription within 10 s
const PAUSE_MIN_MS = 200;
const PAUSE_MAX_MS = 3000;

/** A refusal of a node, with its `code`, and `retry`. `cause` can be more exact than the code. */
export class BrokyError extends Error {
  name = "BrokyError";

  constructor({ code, cause, reason, retry }) {
    super(reason);
    Object.assign(this, { code, cause, retry });
  }
}

/** Calls `onMessage` once for each message, or `onGap` for missed ones, until the result's `close()` is called. */
export function subscribe(patterns, options = {}) {
  const {
    servers = new URL("..", import.meta.url).href,
    token,
    from = "live",
    partitions = [],
    onMessage,
    onGap = (gap) => console.error("broky: messages are missing", gap),
    onReset,
    onState,
    onError = report,
    ...unknown
  } = options;
  if (Object.keys(unknown).length > 0) throw new TypeError(`unknown option ${Object.keys(unknown)}`);
  if (typeof onMessage !== "function") throw new TypeError("onMessage must be a function");
  const urls = [servers].flat().map((it) => new URL(`${it}`.replace(/\/?$/, "/v1/subscribe"), globalThis.location));
  if (urls.length === 0 || urls.some((url) => !/^https?:$/.test(url.protocol))) {
    throw new TypeError("servers must be URLs, such as https://broky.example");
  }
  const query = new URLSearchParams({ from, ids: true });
  for (const pattern of [patterns].flat()) query.append("pattern", pattern);
  for (const partition of [partitions].flat()) query.append("partition", partition);
  return new Subscription(urls, query, token, { onMessage, onGap, onReset, onState, onError });
}

class Subscription {
  /** "connecting", "live" or "closed". */
  state;
  #query;
  #token;
  #handlers;
  #bearer; // the present token
  #id; // the last event id
  #offsets = new Map(); // the last offset of each vbucket, because a new stream repeats the messages since the id
  #attempt;
  #failures = 0;

  constructor(urls, query, token, handlers) {
    this.#query = query;
    this.#token = token;
    this.#handlers = handlers;
    queueMicrotask(() => this.#run(urls));
  }

  close() {
    this.#attempt?.abort();
    this.#enter("closed");
  }

  async #run(urls) {
    for (let turn = Math.floor(Math.random() * urls.length); this.#enter("connecting"); turn++) {
      this.#attempt = new AbortController();
      const hasFreshToken = this.#bearer === undefined;
      try {
        await this.#read(urls[turn % urls.length]);
      } catch (error) {
        if (error instanceof BrokyError) await this.#recover(error, hasFreshToken);
      }
      this.#attempt.abort();
      if (!this.#enter("connecting")) return;
      // The random pause spreads the pages of a dead node over time.
      const pause = Math.random() * Math.min(PAUSE_MAX_MS, PAUSE_MIN_MS * 2 ** this.#failures++);
      await new Promise((resolve) => setTimeout(resolve, pause));
    }
  }

  async #read(url) {
    this.#bearer ??= await this.#freshToken();
    const headers = {};
    if (this.#bearer) headers.Authorization = `Bearer ${this.#bearer}`;
    if (this.#id) headers["Last-Event-ID"] = this.#id;
    const request = fetch(`${url}?${this.#query}`, { headers, cache: "no-store", signal: this.#attempt.signal });
    const response = await this.#within(OPEN_MS, request);
    if (!response.ok) {
      const { status } = response;
      const failure = await this.#within(OPEN_MS, response.json().catch(() => null));
      const ofProxy = { reason: `${url} answers ${status}`, retry: status >= 500 || status === 408 || status === 429 };
      throw new BrokyError(failure?.code ? failure : ofProxy);
    }
    if (!response.headers.get("content-type")?.startsWith("application/x-ndjson")) {
      await this.#call("onError", new BrokyError({ reason: `${url} is no broky node`, retry: true }));
      return;
    }
    if (!this.#id) {
      this.#offsets.clear();
      await this.#call("onReset");
    }
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", chunk; !(chunk = await this.#within(SILENCE_MS, reader.read())).done; ) {
      const lines = chunk.value.split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop();
      for (const line of lines) await this.#handle(JSON.parse(line));
    }
  }

  async #freshToken() {
    try {
      const token = typeof this.#token === "function" ? await this.#within(OPEN_MS, this.#token()) : this.#token;
      if (this.#token == null || /^[!-~]+$/.test(token?.trim?.() ?? "")) return token?.trim();
      throw new TypeError("a token must be a text of visible ASCII characters");
    } catch (error) {
      await this.#call("onError", error);
      throw error;
    }
  }

  async #handle(event) {
    if (event.type === "message") {
      if (BigInt(event.offset) <= (this.#offsets.get(event.vbucket) ?? -1n)) return;
      this.#offsets.set(event.vbucket, BigInt(event.offset));
    }
    if (event.type === "message" || event.type === "value") await this.#call("onMessage", event);
    if (event.type === "gap") await this.#call("onGap", event);
    this.#id = event.id ?? this.#id;
    if (event.type === "end") throw new BrokyError(event);
    if (event.type === "gap" && this.#id && this.#query.get("from") === "latest") {
      // The gap may have changed any value, so read them again.
      this.#id = undefined;
      throw new BrokyError({ retry: true });
    }
    if (event.id) {
      this.#failures = 0;
      this.#enter("live");
    }
  }

  async #recover(error, hasFreshToken) {
    const isStale = error.cause === "TOKEN_EXPIRED" || !hasFreshToken;
    if (error.code === "UNAUTHENTICATED" && typeof this.#token === "function" && isStale) {
      this.#bearer = undefined;
      if (hasFreshToken && this.state !== "live") await this.#call("onError", error);
    } else if (error.code === "FOREIGN_CLUSTER") {
      this.#id = undefined;
      if (this.#query.get("from") === "live") this.#query.set("from", "earliest");
      await this.#call("onGap", { type: "gap", reason: "NEW_CLUSTER", messages: null, ranges: [] });
    } else if (!error.retry) {
      await this.#call("onError", error);
      this.close();
    }
  }

  #within(ms, promise) {
    let timer;
    const late = new Promise((_, reject) => (timer = setTimeout(() => reject(new Error(`no result within ${ms} ms`)), ms)));
    return Promise.race([promise, late]).finally(() => clearTimeout(timer));
  }

  /** Returns false once the subscription is closed. */
  #enter(state) {
    if (this.state !== "closed" && this.state !== state) {
      this.state = state;
      this.#call("onState", state);
    }
    return this.state !== "closed";
  }

  /** Waits for a handler. Its exception does not end the subscription. */
  async #call(name, value) {
    try {
      if (this.state !== "closed" || name === "onState") await this.#handlers[name]?.(value);
    } catch (error) {
      report(error);
    }
  }
}

function report(error) {
  (globalThis.reportError ?? console.error)(error);
}
