// The client of broky for TypeScript and JavaScript. It is the npm package, and each node serves it at /v1/broky.js.
// docs/typescript.md describes it. Generated from src/ by `npm run build`: do not edit.

// Sends one request, and reads its answer.

const UPLOAD_BYTES_MIN = 8192; // a smaller body needs no time of its own
const UPLOAD_BYTES_PER_MS = 2; // a node refuses a slower body

/**
 * Internal: a whole response.
 * @typedef {{ url: string, status: number, headers: Pick<Headers, "get">, bytes: Uint8Array }} Answer
 */

/** One request to one server. It can take any time while the server shows life. */
class Attempt {
  isSilent = false;
  #link;
  #patienceMs;
  #request = new AbortController();
  /** @type {AbortController | undefined} */
  #upload;
  #watchdog = new Watchdog((error) => {
    this.isSilent = true;
    this.#request.abort(error);
  });

  /**
   * @param {Link} link
   * @param {number} firstMs The wait for the first sign of life.
   * @param {number} patienceMs The wait for each further one.
   */
  constructor(link, firstMs, patienceMs) {
    this.#link = link;
    this.#patienceMs = patienceMs;
    this.#watchdog.reset(firstMs);
  }

  /**
   * fetch hides the progress of a body. So while a large one can be on its way, small requests show that the server lives.
   * @param {string} server
   * @param {number} bytes
   * @param {number} maxMs
   */
  async allowUpload(server, bytes, maxMs) {
    if (bytes < UPLOAD_BYTES_MIN) return;
    this.#upload = new AbortController();
    const { signal } = this.#upload;
    const end = performance.now() + Math.min(bytes / UPLOAD_BYTES_PER_MS, maxMs);
    while ((await sleep(HEARTBEAT_MS, signal)) && performance.now() < end) {
      const probe = await this.#link.fetch(`${server}openapi.json`, { method: "HEAD", cache: "no-store", signal }).catch(() => {});
      if (probe && probe.status < 500 && !signal.aborted) this.#watchdog.reset(this.#patienceMs);
    }
  }

  /**
   * @param {string} url
   * @param {Record<string, string>} headers
   * @param {Call} call
   */
  async send(url, headers, { method = "POST", body, onHead }) {
    try {
      const init = { method, body: /** @type {BodyInit} */ (body), headers, signal: this.#request.signal };
      const handleHead = () => {
        this.#upload?.abort();
        onHead?.();
      };
      return await this.#link.exchange(url, init, handleHead, () => this.#watchdog.reset(this.#patienceMs));
    } finally {
      this.#upload?.abort();
      this.#watchdog.stop();
    }
  }
}

/**
 * @param {string} url
 * @param {Response} response
 * @param {() => void} [onProgress]
 * @returns {Promise<Answer>}
 */
async function answerOf(url, response, onProgress) {
  const chunks = [];
  for (const reader = response.body?.getReader(); reader; ) {
    onProgress?.();
    const { done, value } = await reader.read();
    if (done) break;
    chunks.push(value);
  }
  return { url, status: response.status, headers: response.headers, bytes: joinedBytes(chunks) };
}

/** @param {Uint8Array[]} chunks */
function joinedBytes(chunks) {
  const bytes = new Uint8Array(chunks.reduce((sum, chunk) => sum + chunk.length, 0));
  let at = 0;
  for (const chunk of chunks) {
    bytes.set(chunk, at);
    at += chunk.length;
  }
  return bytes;
}

/**
 * Yields the lines that each chunk completes.
 * @param {NonNullable<Response["body"]>} body
 * @param {number} [silenceMs]
 */
async function* linesOf(body, silenceMs) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  const read = () => (silenceMs ? within(silenceMs, reader.read()) : reader.read());
  for (let rest = "", chunk; !(chunk = await read()).done; ) {
    const lines = chunk.value.split("\n");
    lines[0] = rest + lines[0];
    rest = lines.pop() ?? "";
    yield lines;
  }
}

/** @param {Answer} answer */
function jsonOf(answer) {
  try {
    return JSON.parse(new TextDecoder().decode(answer.bytes));
  } catch {
    return undefined;
  }
}

/**
 * The JSON of a successful answer.
 * @param {Answer} answer
 */
function resultOf(answer) {
  const result = answer.status === 200 ? jsonOf(answer) : undefined;
  if (!result) throw failureOf(answer);
  return result;
}

// The calls of the package.

const REPLY_MS = 10_000;

/**
 * Returns a client. It sends nothing until its first call, and needs no closing.
 * @param {ClientOptions} [options]
 */
export function connect(options) {
  return new Client(options);
}

/**
 * Calls `onMessage` once for each message, or `onGap` for missed ones, until the result's `close()` is called.
 * Unlike `Client.subscribe`, it returns at once, and waits for a cluster without a limit.
 * @param {string | string[]} patterns
 * @param {SubscribeOptions & Pick<ClientOptions, "servers" | "token">} options
 * @returns {Subscription}
 */
export function subscribe(patterns, options) {
  const { servers = ownServer(), token = null, ...rest } = options ?? {};
  return new Stream(new Link(servers, token, rest.name), patterns, rest);
}

/** Each call retries at all servers until `timeoutMs`, takes effect once, and fails with a `BrokyError`. */
export class Client {
  #link;
  #writes;

  /** @param {ClientOptions} [options] */
  constructor(options = {}) {
    const { servers, token, name, timeoutMs = TIMEOUT_MS, ...unknown } = options;
    rejectUnknown(unknown);
    if (!(timeoutMs >= 1 && timeoutMs <= TIMEOUT_MAX_MS)) throw new RangeError(`timeoutMs must be 1 to ${TIMEOUT_MAX_MS}`);
    if (typeof token !== "function") checkToken(token);
    this.#link = new Link(servers, token, name, timeoutMs);
    this.#writes = new Writes(this.#link);
  }

  /**
   * Pushes a message, and waits for its commit. Calls that overlap share a request, and have no order.
   * @param {string} key
   * @param {Payload} payload
   * @param {PushOptions} [options]
   * @returns {Promise<Outcome>}
   */
  async push(key, payload, options) {
    return this.#writes.push({ ...options, key, payload });
  }

  /**
   * Pushes messages in one request of at most 4 MiB, in their order. When some fail, the error has all `outcomes`.
   * @param {({ key: string, payload: Payload, retain?: boolean } & PushOptions & ValueOptions)[]} messages
   * @returns {Promise<Outcome[]>}
   */
  async pushMany(messages) {
    if (messages.length === 0) return [];
    return this.#writes.pushMany(messages);
  }

  /**
   * Subscribes, and waits until a node has confirmed that. From then on, the subscription reconnects without a limit.
   * @param {string | string[]} patterns
   * @param {SubscribeOptions} options
   * @returns {Promise<Subscription>}
   */
  subscribe(patterns, options) {
    return new Promise((resolve, reject) => {
      new Stream(this.#link, patterns, options, { resolve, reject, deadline: this.#link.deadline() });
    });
  }

  /**
   * Returns the first reply, for `textOf` or `bytesOf`. Fails with the code `FAILED` when the responder reports an error,
   * and with `TIMED_OUT` when no reply comes. It never repeats a request that a responder may have got.
   * @param {string} key
   * @param {Payload} payload
   * @param {RequestOptions} [options]
   * @returns {Promise<Pick<Message, "payload" | "payload_base64">>}
   */
  async request(key, payload, { headers = {}, timeoutMs = REPLY_MS, ...options } = {}) {
    if (!key) throw new TypeError("a key must not be empty");
    if (!Number.isInteger(timeoutMs) || timeoutMs < 1) throw new RangeError("timeoutMs must be a whole number, 1 or more");
    const call = {
      path: `request/${segmentOf(key)}`,
      query: { ...options, timeoutMs, header: headerParameters(headers) },
      body: bodyOf(payload),
      waitMs: timeoutMs,
      deadline: Math.min(this.#link.deadline(), performance.now() + Math.max(timeoutMs, ATTEMPT_MS)),
      isUnrepeatable: true,
    };
    return this.#link.request(call, (answer) => {
      const isReply = answer.status === 200 && answer.headers.get("content-type") === "application/octet-stream";
      if (isReply) return payloadFields(answer.bytes);
      const failure = failureOf(answer);
      if (answer.status === 504) failure.isUnknown = failure.cause !== "NO_RESPONDER";
      throw failure;
    });
  }

  /**
   * Answers a request that a subscription or a worker has got, and waits for the commit of the reply.
   * @param {Message} request
   * @param {Payload} payload
   * @returns {Promise<void>}
   */
  async reply(request, payload) {
    await this.#writes.push(replyOf(request, payload));
  }

  /**
   * Makes a request fail with the code `FAILED` and this reason.
   * @param {Message} request
   * @param {string} reason
   * @returns {Promise<void>}
   */
  async replyError(request, reason) {
    await this.#writes.push(replyOf(request, "", { "broky-error": String(reason) }));
  }

  /**
   * Reads the value of a key. It sees every acknowledged write, unless `stale` is set.
   * @param {string} key
   * @param {{ partition?: string, stale?: boolean }} [options]
   * @returns {Promise<Value | null>}
   */
  async value(key, options) {
    if (!key) throw new TypeError("a key must not be empty");
    return this.#link.request({ method: "GET", path: `values/${segmentOf(key)}`, query: options }, (answer) => {
      const offset = answer.headers.get("etag")?.match(/\d+/)?.[0];
      if (answer.status === 200 && offset) return { ...payloadFields(answer.bytes), offset };
      const failure = failureOf(answer);
      if (failure.code !== "NO_VALUE") throw failure;
      return null;
    });
  }

  /**
   * Reads the values of all matching keys. The result is no snapshot.
   * @param {string | string[]} patterns
   * @param {{ partition?: string | string[], stale?: boolean }} [options]
   * @returns {Promise<Message[]>}
   */
  async values(patterns, options) {
    return this.#link.request({ method: "GET", path: "values", query: { ...options, pattern: patterns } }, resultOf);
  }

  /**
   * Writes the value of a key. An empty payload removes it. A failed condition has the cause `CONDITION_FAILED`.
   * @param {string} key
   * @param {Payload} payload
   * @param {ValueOptions} [options]
   * @returns {Promise<Outcome>}
   */
  async setValue(key, payload, options) {
    return this.#writes.push({ ...options, key, payload, retain: true });
  }

  /**
   * Creates a queue if it is missing. Fails when it exists with other values of the stated options.
   * @param {string} queue
   * @param {QueueOptions} [options]
   * @returns {Promise<void>}
   */
  async createQueue(queue, options) {
    await this.#link.request({ path: pathOf(queue, "create"), query: { ...options, queue: true } }, resultOf);
  }

  /**
   * Changes the stated options of a queue, and keeps the others.
   * @param {string} queue
   * @param {QueueOptions} options
   * @returns {Promise<void>}
   */
  async updateQueue(queue, options) {
    await this.#link.request({ path: pathOf(queue, "update"), query: { ...options } }, resultOf);
  }

  /**
   * Adds a job to a queue, and waits for its commit. A full queue fails at once, with the code `BACKLOG_FULL`.
   * @param {string} queue
   * @param {Payload} payload
   * @param {JobOptions & PushOptions} [options]
   * @returns {Promise<{ outcome: "added" | "ignored" | "replaced", id: string, next_due_ms?: number[], warning?: string }>}
   *   A schedule has its next due times, in Unix milliseconds. An ambiguous cron expression has a warning, which is also logged.
   */
  async enqueue(queue, payload, options = {}) {
    const result = await this.#writes.enqueue(queue, payload, options);
    if (result.warning) console.warn(`broky: ${result.warning}`);
    return result;
  }

  /**
   * Removes the job with this name, and ends its schedule. Only `cancelled` means that no worker has had the job.
   * @param {string} queue
   * @param {string} name
   * @returns {Promise<"cancelled" | "stopped" | "running" | "missing">}
   */
  async cancel(queue, name) {
    return (await this.#writes.cancel(queue, name)).outcome;
  }

  /**
   * Runs the handler for each job, and extends the job's deadline meanwhile. When the handler returns, the job is done.
   * When it throws, the job is retried. The worker waits for a cluster that is down.
   *
   * The promise settles after the last running job: it resolves after `signal`, and rejects when a retry cannot help.
   * @param {string} queue
   * @param {(job: Job) => unknown} handler
   * @param {WorkOptions} [options]
   * @returns {Promise<void>}
   */
  async work(queue, handler, options = {}) {
    await new Worker(this.#link, queue, handler, options).run();
  }
}

// Sends requests with Node's own HTTP client, because fetch takes three times as long.

const IDLE_MS = 4000; // as in Node's fetch

/** @type {unknown} */
let sharedAgent; // like the connections of fetch, those of the agent serve all clients of the process

/** Replaces fetch for `http:` URLs, while that makes no difference to the program. */
class Direct {
  #http = /** @type {any} */ (globalThis).process?.getBuiltinModule?.("node:http");
  #observers = /** @type {any} */ (globalThis).process?.getBuiltinModule?.("node:diagnostics_channel")?.channel("undici:request:create");
  #wasRedirected = false;

  /**
   * False in a browser, and when the program has wrapped fetch, observes it, or has given it settings.
   * @param {string} url
   */
  takes(url) {
    if (!this.#http || this.#wasRedirected || !url.startsWith("http:") || this.#observers?.hasSubscribers) return false;
    const global = /** @type {any} */ (globalThis);
    const shared = global[Symbol.for("undici.globalDispatcher.2")] ?? global[Symbol.for("undici.globalDispatcher.1")];
    const options = shared ? settingsOf(shared)?.options : {};
    const isUnset = (/** @type {unknown} */ value) => value === undefined || value === Infinity;
    return Boolean(options) && Object.values(options).every(isUnset) && `${fetch}`.includes("internal/deps/undici");
  }

  /**
   * Returns undefined after a redirect. fetch must then send this request, and the later ones.
   * @param {string} url
   * @param {RequestInit} init
   * @param {() => void} onHead
   * @param {() => void} onProgress
   * @returns {Promise<Answer | undefined>}
   */
  async send(url, init, onHead, onProgress) {
    sharedAgent ??= new this.#http.Agent({ keepAlive: true, timeout: IDLE_MS });
    const incoming = await responseOf(this.#http, sharedAgent, url, init);
    if (incoming.headers.location) {
      incoming.destroy();
      this.#wasRedirected = true;
      return undefined;
    }
    onHead();
    onProgress();
    /** @type {Uint8Array[]} */
    const chunks = [];
    await new Promise((resolve, reject) => {
      incoming.on("error", (/** @type {Error} */ error) => reject(init.signal?.reason ?? error));
      incoming.on("end", resolve).on("data", (/** @type {Uint8Array} */ chunk) => {
        chunks.push(chunk);
        onProgress();
      });
    });
    return { url, status: incoming.statusCode, headers: { get: (name) => incoming.headers[name] ?? null }, bytes: joinedBytes(chunks) };
  }
}

/**
 * Sends a request, and returns Node's `IncomingMessage`.
 * @param {any} protocol The module `http` or `https`.
 * @param {unknown} agent
 * @param {string} url
 * @param {RequestInit} init
 * @returns {Promise<any>}
 */
function responseOf(protocol, agent, url, { method, headers, body, signal }) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const outgoing = protocol.request(url, { method, headers, agent }, resolve);
    // With the option `signal`, a late abort would destroy a connection that another request uses by then.
    const abort = () => {
      reject(signal?.reason);
      outgoing.destroy();
    };
    signal?.addEventListener("abort", abort);
    outgoing.on("close", () => signal?.removeEventListener("abort", abort));
    outgoing.on("error", reject).end(body);
  });
}

/**
 * The `options` and the `factory` of a dispatcher of fetch. Undefined when the program has installed a proxy or a mock.
 * @param {any} dispatcher
 * @returns {{ options?: any, factory?: unknown } | undefined}
 */
function settingsOf(dispatcher) {
  if (dispatcher?.constructor.name !== "Agent" || dispatcher.dispatch !== dispatcher.constructor.prototype.dispatch) return undefined;
  return Object.fromEntries(Object.getOwnPropertySymbols(dispatcher).map((it) => [it.description, dispatcher[it]]));
}

// Reads the variables of the process, and the files that they name.

const NAME_MAX = 128;

/**
 * An empty variable counts as unset.
 * @param {string} name
 * @returns {string | undefined}
 */
function variable(name) {
  return /** @type {any} */ (globalThis).process?.env?.[name]?.trim() || undefined;
}

/**
 * A module of Node. An import would fail in browsers.
 * @param {string} name
 */
function builtin(name) {
  const found = /** @type {any} */ (globalThis).process.getBuiltinModule?.(`node:${name}`);
  if (!found) throw new TypeError("BROKY_TLS_CA and BROKY_TOKEN_FILE need Node 20.16, 22.3 or later");
  return found;
}

function followToken() {
  return follow(["BROKY_TOKEN_FILE"], (files) => {
    const token = tokenIn(files.BROKY_TOKEN_FILE ?? "");
    if (!token) throw new TypeError("BROKY_TOKEN_FILE must hold one token alone, or the output of `broky token`");
    return token;
  });
}

/**
 * Parses the files that some variables name. The returned function parses them again after a change.
 * @template T
 * @param {string[]} names
 * @param {(files: Record<string, string | undefined>) => T} parse
 * @returns {() => T}
 */
function follow(names, parse) {
  const fs = builtin("fs");
  // The program can change its working directory later.
  const paths = names.map((name) => builtin("path").resolve(variable(name)));
  /** @type {(name: string, index: number) => [string, string]} */
  const read = (name, index) => {
    try {
      return [name, fs.readFileSync(paths[index], "utf8")];
    } catch (error) {
      // The error omits the path, which can be the secret itself.
      throw new TypeError(`the file of ${name} cannot be read: ${/** @type {any} */ (error).code}`);
    }
  };
  const load = () => parse(Object.fromEntries(names.map(read)));
  let value = load();
  let version = "";
  return () => {
    try {
      const stats = paths.map((path) => fs.statSync(path));
      const latest = stats.map((it) => [it.ino, it.mtimeMs, it.size]).join();
      // A second read of a pipe could block.
      if (latest !== version && stats.every((it) => it.isFile())) value = load();
      version = latest;
    } catch {
      // While the files are missing or half written, the previous result stays.
    }
    return value;
  };
}

/** @returns {number | undefined} Undefined in a page. */
function processId() {
  return /** @type {any} */ (globalThis).process?.pid;
}

/**
 * Cuts a name, and replaces its lone surrogates, which no URL can have. Undefined for a blank name.
 * @param {string | undefined} name
 */
function checkName(name) {
  if (name != null && typeof name !== "string") throw new TypeError("a name must be a text");
  return name?.trim().slice(0, NAME_MAX).replace(/\p{Surrogate}/gu, "\ufffd") || undefined;
}

/** The default name of a client. A page has none, so operators see its browser. */
function processName() {
  const { process } = /** @type {any} */ (globalThis);
  if (!process?.pid) return undefined;
  const script = process.argv?.[1]?.split(/[/\\]/).pop() ?? "node";
  let host;
  try {
    host = process.getBuiltinModule("node:os").hostname();
  } catch {
    host = process.env?.HOSTNAME; // before Node 20.16, or without the permission
  }
  return `${script}@${host ?? "localhost"}`;
}

/** @param {string | undefined} token */
function checkToken(token) {
  if (token == null) return undefined;
  const found = typeof token === "string" && tokenIn(token);
  if (!found) throw new TypeError("a token must be a text of visible ASCII characters");
  return found;
}

/** @param {string} text The token alone, or the output of `broky token`. */
function tokenIn(text) {
  return text.trim().match(/^([!-~]+)(\s+token = "sha256:.*)?$/)?.[1];
}

// Turns the refusals of nodes, proxies and the network into errors, and judges them.

/** A refusal of a node, or the code `UNREACHABLE` when no node has answered. */
export class BrokyError extends Error {
  name = "BrokyError";

  /** @param {{ code?: string, cause?: string, reason?: string, retry?: boolean, outcome?: string }} failure */
  constructor({ code, cause, reason, retry, outcome }) {
    super(reason);
    /** A stable name, such as `DENIED`. Undefined for the error of a proxy. */
    this.code = code;
    /** A stable name that is more exact than the code, such as `CONDITION_FAILED`. */
    this.cause = cause;
    /** The node's text for people. */
    this.reason = this.message;
    /** Whether the same call can succeed later. */
    this.retry = Boolean(retry);
    /** Whether the call may have taken effect. A new call can then store its message or job a second time. */
    this.isUnknown = outcome === "unknown";
    /**
     * After a push that a node has answered: the outcome of each message.
     * @type {Outcome[] | undefined}
     */
    this.outcomes = undefined;
  }
}

/**
 * The refusal of a node, or of a proxy. An answer with the status 200 is cut off, or comes from another program.
 * @param {Answer} answer
 */
function failureOf(answer) {
  const { url, status } = answer;
  const failure = jsonOf(answer);
  if (typeof failure?.code === "string") return new BrokyError(failure);
  const isUnknown = status >= 500 || status === 200;
  const text = new TextDecoder().decode(answer.bytes.subarray(0, 256)).replace(/\s+/g, " ").trim();
  // The HTML page of a proxy only repeats the status.
  const detail = text && !text.startsWith("<") ? `: ${text}` : "";
  return new BrokyError({
    reason: `${url.split("?")[0]} answers ${status}${status === 200 ? ", but not as a broky node" : detail}`,
    retry: isUnknown || status === 408 || status === 429,
    outcome: isUnknown ? "unknown" : "rejected",
  });
}

/**
 * @param {string} url
 * @param {any} error The exception of fetch. In Node, its cause has the details.
 */
function unreachable(url, error) {
  const cause = error?.cause ?? error;
  const problem = tlsProblem(cause);
  const reason = `${new URL(url).origin} ${problem ?? "does not answer"}: ${cause?.reason || cause?.message || cause?.code || cause}`;
  const isUnsent = problem || ["ECONNREFUSED", "ENOTFOUND"].includes(cause?.code);
  return new BrokyError({ code: "UNREACHABLE", cause: problem && "TLS", reason, retry: true, outcome: isUnsent ? "rejected" : "unknown" });
}

/**
 * Describes an error of Node that comes from the TLS settings of either side.
 * @param {any} error
 */
function tlsProblem(error) {
  // A failed write has OpenSSL's reason only in its text.
  const code = error?.code === "EPROTO" ? error.message.toUpperCase().replaceAll(" ", "_") : `${error?.code}`;
  if (/WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG/.test(code)) return "does not use TLS";
  if (/ALERT_\w*(CERTIFICATE|UNKNOWN_CA|DECRYPT_ERROR)/.test(code)) return "refuses this client's certificate (see BROKY_TLS_CERT)";
  return /CERT|UNABLE_TO_VERIFY|INVALID_(CA|PURPOSE)/.test(code) ? "has an untrusted certificate (see BROKY_TLS_CA)" : undefined;
}

/**
 * Whether a retry cannot help. An error of another type comes from the token function.
 * @param {unknown} error
 * @returns {error is BrokyError & { retry: false }}
 */
function isFinal(error) {
  return error instanceof BrokyError && !error.retry;
}

/**
 * Whether a node is at a limit of connections. A node of 0.7.0 names no cause, so each of its overloads counts.
 * @param {BrokyError} error
 */
function lacksRoom({ code, cause }) {
  return code === "OVERLOADED" && (cause === "CONNECTION_LIMIT" || !cause);
}

/**
 * Whether a limit of connections can explain a failure. A node without free files closes the connection, and a proxy sends no code.
 * @param {BrokyError} error
 */
function mayLackRoom({ code, retry, isUnknown }) {
  return retry && (code === undefined || (code === "UNREACHABLE" && isUnknown));
}

/**
 * The refusal of one node says more than the silence of the next one.
 * @param {BrokyError | undefined} earlier
 * @param {BrokyError} later
 */
function moreTelling(earlier, later) {
  /** @param {BrokyError} error */
  const isSilence = (error) => error.code === "UNREACHABLE" && !error.cause;
  return earlier?.retry && !isSilence(earlier) && isSilence(later) ? earlier : later;
}

/** @param {object} options */
function rejectUnknown(options) {
  if (Object.keys(options).length > 0) throw new TypeError(`unknown option ${Object.keys(options)}`);
}

/**
 * Waits for a callback of the program. Its exception does not end the subscription or the worker.
 * @param {() => unknown} callback
 */
async function guarded(callback) {
  try {
    await callback();
  } catch (error) {
    report(error);
  }
}

/** @param {unknown} error */
function report(error) {
  (globalThis.reportError ?? console.error)(error);
}

// Joins calls that overlap into one request, because a request costs far more than a small message.
//
// The calls of one kind share a lane. While the lane's latest request is under way, further calls collect for the next one.
// A lone call sends its own request, and waits for no timer.

const JOIN_WAIT_MS = 5; // a slower request, such as one at a frozen node, holds no further calls back
const JOINED_MAX = 32; // for two minutes, a queue keeps the outcomes of each producer's latest request in its backlog
const JOINED_BYTES_MAX = 128 << 10;
const LINE_BYTES_MAX = 16 << 10;

/**
 * Internal: a call in a joined request. After `resolve()` without a result, the call sends its own request.
 * @typedef {{ line: string, resolve: (result?: any) => void, reject: (error: unknown) => void }} Caller
 */

class Joiner {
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
function joinedBody(callers) {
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

// Keeps the jobs of a worker.

const EXTEND_MAX_MS = 5000; // an update of the group can shorten its ack deadline

/** Extends the deadlines of all jobs of a worker, with one request in each period. */
class Leases {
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

// The times and sizes that several modules share.

const HEARTBEAT_MS = 1000;
const SILENCE_MS = 3000; // a node that misses three heartbeats counts as frozen
const ATTEMPT_MS = 3000; // the first wait for an answer; it grows when all servers are this slow
const OPEN_MS = 12_000; // a node confirms or rejects a subscription within 10 s
const PAUSE_MIN_MS = 200;
const TIMEOUT_MS = 30_000;
const TIMEOUT_MAX_MS = 100_000; // a queue recognises a repeated request for two minutes
const TLS_VARIABLES = ["BROKY_TLS_CA", "BROKY_TLS_CERT", "BROKY_TLS_KEY"];
const TAKE_MAX = 10_000; // also the most receipts in a request
const TICK_MS = 250; // a pause of this process counts as this much silence
const HURRY_MS = 1000; // the first wait of a worker that must reach a node soon: a group awaits its rejoin for 3 s

// Chooses a server, and repeats requests safely. The client uses the HTTP API, so any node answers any request.

const FIRST_UPLOAD_MS = 10_000; // leaves time for a retry, because the connection can be dead while its server lives

/**
 * Internal: the parameters of a request, with names in camel case.
 * @typedef {Record<string, string | string[] | number | bigint | boolean | undefined>} Query
 */

/**
 * Internal: a request with the rules for its attempts.
 * @typedef {object} Call
 * @property {string} path
 * @property {string} [method]
 * @property {Query} [query]
 * @property {string | Uint8Array} [body]
 * @property {number} [waitMs] The time that the node may wait on purpose.
 * @property {number} [silenceMs] The first limit for the node's silence.
 * @property {number} [deadline] No attempt begins after it.
 * @property {AbortSignal} [stop] Ends the retries, but no attempt.
 * @property {boolean} [isUnrepeatable] Ends the retries after an attempt that may have taken effect.
 * @property {boolean} [isTake] Without this call, the worker runs no job.
 * @property {() => void} [onHead] An answer has begun to arrive.
 * @property {(error: BrokyError) => void} [onOutage] Each server has failed once, and the retries continue.
 */

/** The servers and the token. All requests go to one server until it fails. */
class Link {
  #turn;
  #token;
  #timeoutMs;
  /** @type {string | undefined} */
  #bearer;
  #tokenFile;
  #tls;
  #direct = new Direct();
  /** @type {unknown} */
  #dispatcher;
  #hasAnswer = false;
  /** @type {Set<string>} */
  #failedHandshakes = new Set();
  /** @type {Map<string, Reporter>} */
  #reporters = new Map();

  /**
   * @param {ClientOptions["servers"]} servers
   * @param {Token | null | undefined} token With null, the variables give none.
   * @param {string | undefined} name
   */
  constructor(servers, token, name, timeoutMs = TIMEOUT_MS) {
    this.name = checkName(name) ?? checkName(variable("BROKY_CLIENT_NAME") ?? processName());
    const lists = [servers ?? variable("BROKY_SERVER") ?? ownServer()].flat();
    // In a page, an empty text is the page's own server.
    const stated = lists.flatMap((list) => (list === "" ? [""] : `${list}`.split(",").map((it) => it.trim()).filter(Boolean)));
    if (stated.length === 0) throw new TypeError("servers must be URLs, such as https://broky.example");
    const tlsVariable = TLS_VARIABLES.find(variable);
    const areUrls = stated.every((it) => it.includes("://"));
    // A URL can name a proxy with a public certificate.
    this.#tls = NodeTls.fromVariables(areUrls);
    this.servers = stated.map((it) => rootOf(it, this.#tls ? "https" : "http"));
    const plain = tlsVariable && this.servers.find((it) => it.startsWith("http:"));
    if (token === undefined) token = checkToken(variable("BROKY_TOKEN"));
    if (token && plain) console.error(`broky: ${tlsVariable} is set, but ${new URL(plain).origin} gets the token in clear text`);
    if (token === undefined && variable("BROKY_TOKEN_FILE")) {
      // The file can be meant for the commands, which would encrypt its token.
      if (plain) throw new TypeError(`BROKY_TOKEN_FILE: ${tlsVariable} is set, but ${new URL(plain).origin} has no TLS`);
      this.#tokenFile = followToken();
      token = this.#tokenFile;
    }
    this.#turn = Math.floor(Math.random() * this.servers.length);
    this.#token = token ?? undefined;
    this.#timeoutMs = timeoutMs;
    // For another origin, the header would cost a page a preflight.
    this.sendsName = Boolean(processId()) || this.servers.every((it) => new URL(it).origin === globalThis.location?.origin);
  }

  /** @param {string} server */
  reporter(server) {
    const reporter = this.#reporters.get(server) ?? new Reporter(this, server);
    this.#reporters.set(server, reporter);
    return reporter;
  }

  deadline() {
    return performance.now() + this.#timeoutMs;
  }

  turn() {
    return this.#turn;
  }

  /**
   * Continues with the next server, unless another request has done that.
   * @param {number} turn
   */
  leave(turn) {
    if (this.#turn === turn) this.#turn++;
  }

  /**
   * @param {string} url
   * @param {RequestInit} init
   */
  async fetch(url, init) {
    const isEncrypted = url.startsWith("https:");
    const options = { ...init, dispatcher: this.#dispatcher };
    try {
      const response = await (this.#tls && isEncrypted ? this.#tls.fetch(url, init) : fetch(url, options));
      this.#hasAnswer = true;
      return response;
    } catch (error) {
      if (isEncrypted && init.signal?.aborted) {
        // The connection may be dead. Open requests keep it, because the node may only be slow.
        if (this.#tls) this.#tls.closeIdle();
        else if (this.#dispatcher === options.dispatcher) this.#dispatcher = newDispatcher();
      }
      const failure = unreachable(url, error);
      if (failure.cause !== "TLS") throw error;
      // A retry can help when only one node is wrong, or when a certificate expires under a running worker.
      this.#failedHandshakes.add(new URL(url).origin);
      if (this.servers.every((it) => this.#failedHandshakes.has(new URL(it).origin))) {
        this.#failedHandshakes.clear();
        failure.retry = this.#hasAnswer;
      }
      throw failure;
    }
  }

  /**
   * Sends a request, and reads its whole answer.
   * @param {string} url
   * @param {RequestInit} init
   * @param {() => void} onHead
   * @param {() => void} onProgress
   * @returns {Promise<Answer>}
   */
  async exchange(url, init, onHead, onProgress) {
    const answer = this.#direct.takes(url) && (await this.#direct.send(url, init, onHead, onProgress));
    if (answer) {
      this.#hasAnswer = true;
      return answer;
    }
    const response = await this.fetch(url, { ...init, cache: "no-store" });
    onHead();
    return answerOf(url, response, onProgress);
  }

  /** The present token, and whether it was fetched for this call. */
  async credentials() {
    if (this.#tokenFile) this.#bearer = this.#tokenFile();
    const isFresh = this.#bearer === undefined;
    const token = this.#token;
    const bearer = (this.#bearer ??= checkToken(
      typeof token === "function" ? ((await within(OPEN_MS, token())) ?? "") : token,
    ));
    /** @type {Record<string, string>} */
    const headers = bearer ? { Authorization: `Bearer ${bearer}` } : {};
    if (this.name && this.sendsName) headers["Broky-Name"] = encodeURIComponent(this.name);
    return { bearer, isFresh, headers };
  }

  /**
   * Forgets a refused token. Returns whether a new one can help.
   * @param {BrokyError} error
   * @param {{ bearer?: string, isFresh: boolean }} used
   */
  renewToken(error, { bearer, isFresh }) {
    if (error.code !== "UNAUTHENTICATED" || typeof this.#token !== "function") return false;
    if (this.#bearer === bearer) this.#bearer = undefined;
    return error.cause === "TOKEN_EXPIRED" || (this.#tokenFile ? this.#tokenFile() !== bearer : !isFresh);
  }

  /**
   * Repeats a request until `accept` returns, a retry cannot help, or the deadline passes.
   * @template T
   * @param {Call} call
   * @param {(answer: Answer, followsUnknown: boolean) => T} accept It also learns whether an earlier attempt may have taken effect.
   * @returns {Promise<T>}
   */
  async request(call, accept) {
    const { method, path, query, waitMs = 0, silenceMs = ATTEMPT_MS, deadline = this.deadline(), stop } = call;
    const repeatsEnd = performance.now() + TIMEOUT_MAX_MS;
    /** @type {BrokyError | undefined} */
    let failure;
    let isUnknown = false;
    let failedServers = 0;
    let refusals = 0;
    for (let failures = 0, timeouts = 0; performance.now() < deadline && !stop?.aborted; failures++) {
      const leftMs = deadline - performance.now();
      const used = await this.credentials();
      const turn = this.#turn;
      const server = this.servers[turn % this.servers.length];
      const url = `${server}${path}?${searchOf(query)}`;
      const patienceMs = silenceMs * 2 ** Math.floor(timeouts / this.servers.length);
      const attempt = new Attempt(this, waitMs + Math.min(patienceMs, leftMs), patienceMs);
      const canRetry = timeouts === 0 && leftMs > 2 * FIRST_UPLOAD_MS;
      attempt.allowUpload(server, call.body?.length ?? 0, canRetry ? FIRST_UPLOAD_MS : repeatsEnd - performance.now());
      try {
        return accept(await attempt.send(url, used.headers, call), isUnknown);
      } catch (thrown) {
        const error = thrown instanceof BrokyError ? thrown : unreachable(url, thrown);
        timeouts += Number(attempt.isSilent);
        isUnknown ||= error.isUnknown;
        failure = moreTelling(failure, error);
        if (!this.renewToken(error, used)) {
          if (!error.retry || error.code === "BACKLOG_FULL") break;
          this.leave(turn);
          if (lacksRoom(error)) Membership.makeRoom(this.servers, ++refusals, true);
          else if (call.isTake && !attempt.isSilent && mayLackRoom(error)) Membership.makeRoom(this.servers, ++refusals, false);
          if (call.isUnrepeatable && isUnknown) throw error;
          if (++failedServers === this.servers.length) call.onOutage?.(failure);
        }
      }
      // Each server gets its first attempt at once.
      const pauses = failures + 1 - this.servers.length;
      if (pauses >= 0) await sleep(Math.min(pauseMs(pauses), deadline - performance.now()), stop);
    }
    failure ??= new BrokyError({ code: "UNREACHABLE", reason: "earlier calls of this client still wait for a node", retry: true });
    // A failed condition is the outcome of all attempts.
    throw Object.assign(failure, { isUnknown: isUnknown && method !== "GET" && failure.cause !== "CONDITION_FAILED" });
  }
}

/**
 * An empty pool of connections with the settings of Node's own pool, which would use a silent HTTP/2 connection for ever.
 * Node does not export the class. Undefined in browsers, and when the program has installed a proxy or a mock.
 */
function newDispatcher() {
  const shared = /** @type {any} */ (globalThis)[Symbol.for("undici.globalDispatcher.2")];
  const { options, factory } = settingsOf(shared) ?? {};
  return options && new shared.constructor({ ...options, factory });
}

// Shows a group that a worker lives.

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
class Membership {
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

// Encodes and decodes messages and payloads.

const BODY_BYTES_MAX = 4 << 20;
const PLAIN_KEY = /^\w[\w.:-]{0,255}$/;
const PLAIN_FIELDS = ["key", "payload", "retain", "ttlMs", "delayMs", "dueMs", "priority"];
const ECHOED_HEADERS = ["broky-correlation-id", "traceparent", "tracestate"]; // from a request to its reply

/**
 * The payload as a text. Bytes that are not UTF-8 are replaced.
 * @param {Pick<Message, "payload" | "payload_base64">} message
 */
export function textOf(message) {
  return message.payload ?? new TextDecoder().decode(bytesOf(message));
}

/**
 * The payload as bytes.
 * @param {Pick<Message, "payload" | "payload_base64">} message
 * @returns {Uint8Array}
 */
export function bytesOf({ payload, payload_base64 = "" }) {
  if (payload !== undefined) return new TextEncoder().encode(payload);
  return Uint8Array.from(atob(payload_base64), (character) => character.charCodeAt(0));
}

/**
 * A single large message is sent as the body itself, which needs no encoding. A proxy could change an unusual key in the URL, or
 * refuse long headers there. So such a message goes this way only when its JSON is too large for a request.
 * @param {{ key: string, payload: Payload, headers?: Record<string, string> }[]} messages
 * @returns {Call}
 */
function pushOf(messages) {
  const [first] = messages;
  const canBeBody = messages.length === 1 && first.payload?.length > LINE_BYTES_MAX && first.payload.length <= BODY_BYTES_MAX;
  if (canBeBody && isPlain(first)) return rawPushOf(first);
  const body = JSON.stringify(messages.map(lineOf));
  const fits = body.length <= BODY_BYTES_MAX / 3 || new TextEncoder().encode(body).length <= BODY_BYTES_MAX;
  return canBeBody && !fits ? rawPushOf(first) : { path: "push", body };
}

/** @param {{ key: string }} message */
function isPlain(message) {
  const hasPlainFields = Object.entries(message).every(([name, value]) => value === undefined || PLAIN_FIELDS.includes(name));
  return hasPlainFields && typeof message.key === "string" && PLAIN_KEY.test(message.key);
}

/**
 * @param {{ key: string, payload: Payload, headers?: Record<string, string> }} message
 * @returns {Call}
 */
function rawPushOf({ key, payload, headers, ...options }) {
  return { path: `push/${segmentOf(key)}`, query: { ...options, header: headerParameters(headers ?? {}) }, body: bodyOf(payload) };
}

/** @param {{ payload: Payload } & Record<string, unknown>} message */
function lineOf({ payload, ...fields }) {
  checkPayload(payload);
  const entries = Object.entries(fields).map(([name, value]) => {
    // JSON turns NaN into null, which the node would take for an absent option.
    if (typeof value === "number" && !Number.isFinite(value)) throw new RangeError(`${name} is ${value}`);
    return [snakeCase(name), value];
  });
  return { ...Object.fromEntries(entries), ...shortestFields(payload) };
}

/**
 * JSON can make a text six times as long, and base64 only by a third.
 * @param {Payload} payload
 */
function shortestFields(payload) {
  const fields = payloadFields(payload);
  if (fields.payload === undefined) return fields;
  const escapes = JSON.stringify(fields.payload).length - fields.payload.length - 2;
  if (escapes <= payload.length / 3) return fields;
  const bytes = bytesOf(fields);
  return escapes <= bytes.length / 3 ? fields : { payload_base64: base64Of(bytes) };
}

/** @param {Payload} payload */
function payloadFields(payload) {
  if (typeof payload === "string") return { payload };
  try {
    return { payload: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(payload) };
  } catch {
    return { payload_base64: base64Of(payload) };
  }
}

/** @param {Uint8Array} bytes */
function base64Of(bytes) {
  let binary = "";
  for (let at = 0; at < bytes.length; at += 8192) binary += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(binary);
}

/**
 * The copy keeps all attempts equal when the caller reuses its buffer.
 * @param {Payload} payload
 */
function bodyOf(payload) {
  checkPayload(payload);
  return typeof payload === "string" ? payload : new Uint8Array(payload);
}

/** @param {Record<string, string>} headers */
function headerParameters(headers) {
  if (Object.keys(headers).some((name) => name.includes("="))) throw new TypeError("a header's name must not have =");
  return Object.entries(headers).map(([name, value]) => `${name}=${value}`);
}

/**
 * @param {Message} request
 * @param {Payload} payload
 * @param {Record<string, string>} [added] Further headers.
 */
function replyOf({ headers = {}, headers_base64, ttl_ms }, payload, added) {
  const key = headers["broky-reply-to"];
  // Otherwise a requester could use the responder's permissions to push to any key.
  if (!key?.startsWith("!system/inbox/")) {
    throw new BrokyError({ code: "MALFORMED", reason: "the message is no request: its header broky-reply-to names no inbox" });
  }
  /** @param {Record<string, string>} all */
  const echoed = (all) => Object.fromEntries(Object.entries(all).filter(([name]) => ECHOED_HEADERS.includes(name)));
  return { key, payload, ttlMs: ttl_ms, headers: { ...echoed(headers), ...added }, headersBase64: headers_base64 && echoed(headers_base64) };
}

/** @param {Payload} payload */
function checkPayload(payload) {
  if (typeof payload === "string" || payload instanceof Uint8Array) return;
  throw new TypeError("a payload must be a string or a Uint8Array: use JSON.stringify for objects");
}

// Numbers the writes, so that a retry stores nothing twice.

const PRODUCERS_MAX = 32; // each takes memory at the nodes

/** Lends producer numbers. A node recognises a repeated request by its producer, which has one request at a time. */
class Producers {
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
function firmer(earlier, later) {
  if (!earlier || earlier.retry) return later;
  return earlier.outcome !== "committed" && later.outcome === "committed" ? later : earlier;
}

/**
 * Throws the failure that decides about a retry, unless all messages are committed.
 * @param {Outcome[]} outcomes
 */
function checkOutcomes(outcomes) {
  const failed = outcomes.filter((it) => it.outcome !== "committed");
  if (failed.length === 0) return outcomes;
  const decisive = failed.find((it) => it.code === "BACKLOG_FULL") ?? failed.find((it) => it.retry) ?? failed[0];
  throw new BrokyError({ ...decisive, outcome: failed.some((it) => it.outcome === "unknown") ? "unknown" : "rejected" });
}

// Tells the nodes how far the program has read its subscriptions.

const PROGRESS_MS = 1000;
const PROGRESS_AGAIN_MS = 5000; // after a failed report
const REPORTS_MAX = 200; // in one request

/**
 * Internal: how far the program has read one response.
 * @typedef {{ stream: string, messages: number, time_ms: number }} Progress
 */

/** Reports the progress of all streams at one server. Otherwise the node would count the messages in buffers as read. */
class Reporter {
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

// Reports the results of a worker's jobs. Acknowledgements that overlap share a request.

class Settlements {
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

// Subscriptions. They use fetch, because EventSource can neither renew a token nor change its server.

/** A subscription. It reads one response after another, and continues each at the last event id. */
class Stream {
  /** @type {State | undefined} */
  state;
  #link;
  #query;
  #handlers;
  #opener; // the promise of `Client.subscribe`, until a node confirms the subscription
  #id; // the last event id
  /** @type {Map<number, bigint>} */
  #offsets = new Map(); // the last offset of each vbucket, because a new stream repeats the messages since the id
  #attempt = new AbortController();
  #failures = 0;
  #slowOpens = 0;

  /**
   * @param {Link} link
   * @param {string | string[]} patterns
   * @param {Partial<SubscribeOptions>} options
   * @param {{ resolve: (it: Subscription) => void, reject: (error: unknown) => void, deadline: number }} [opener]
   */
  constructor(link, patterns, options, opener) {
    const {
      from = "live",
      after,
      partitions = [],
      name,
      onMessage,
      onGap = (gap) => console.error("broky: messages are missing", gap),
      onReset,
      onState,
      onError = report,
      ...unknown
    } = options;
    rejectUnknown(unknown);
    if (typeof onMessage !== "function") throw new TypeError("onMessage must be a function");
    this.#link = link;
    this.#query = { from, ids: true, pattern: [patterns].flat(), partition: [partitions].flat(), name: checkName(name) ?? link.name };
    this.#handlers = { onMessage, onGap, onReset, onState, onError };
    this.#opener = opener;
    this.#id = after;
    queueMicrotask(() => this.#run());
  }

  get id() {
    return this.#id;
  }

  close() {
    this.#attempt.abort();
    this.#enter("closed");
  }

  async #run() {
    const { servers } = this.#link;
    /** @type {BrokyError | undefined} */
    let failure;
    for (let turn = this.#link.turn(); this.#enter("connecting"); turn++) {
      this.#attempt = new AbortController();
      const server = servers[turn % servers.length];
      const url = `${server}subscribe`;
      const used = await this.#link
        .credentials()
        .catch((error) => (this.#opener ? this.#fail(error) : this.#call("onError", error)));
      try {
        if (used) await this.#read(url, used.headers, this.#link.reporter(server));
      } catch (error) {
        const latest = error instanceof BrokyError ? error : unreachable(url, error);
        failure = moreTelling(failure, latest);
        if (lacksRoom(latest)) Membership.makeRoom(servers, this.#failures + 1, true);
        if (used && error instanceof BrokyError) await this.#recover(error, used);
      }
      this.#attempt.abort();
      if (this.#opener && performance.now() >= this.#opener.deadline) {
        await this.#fail(Object.assign(failure ?? unreachable(url, "the stream has ended"), { isUnknown: false }));
      }
      if (!this.#enter("connecting")) return;
      await sleep(pauseMs(this.#failures++));
    }
  }

  /**
   * @param {string} url
   * @param {Record<string, string>} headers
   * @param {Reporter} reporter
   */
  async #read(url, headers, reporter) {
    if (this.#id) headers["Last-Event-ID"] = this.#id;
    const response = await this.#open(url, headers);
    if (!response.body || !response.headers.get("content-type")?.startsWith("application/x-ndjson")) {
      const error = new BrokyError({ reason: `${url} is no broky node`, retry: true });
      if (!this.#opener) await this.#call("onError", error);
      throw error;
    }
    if (!this.#id) {
      this.#offsets.clear();
      await this.#call("onReset");
    }
    const progress = { stream: response.headers.get("broky-stream") ?? "", messages: 0, time_ms: 0 };
    // Pages do not report: each of thousands would add a request a second.
    if (progress.stream && processId()) reporter.follow(progress, this.#attempt.signal);
    for await (const lines of linesOf(response.body, SILENCE_MS)) {
      for (const line of lines) {
        // After `close`, the id must not pass messages that no handler has got.
        if (this.state === "closed") break;
        const event = JSON.parse(line);
        if (event.type === "expired") progress.messages += event.messages;
        if (event.type === "message" || event.type === "value") {
          progress.messages++;
          progress.time_ms = event.time_ms;
        }
        await this.#handle(event);
      }
    }
  }

  /**
   * @param {string} url
   * @param {Record<string, string>} headers
   */
  async #open(url, headers) {
    const query = { ...this.#query, heartbeatMs: HEARTBEAT_MS };
    // A frozen node accepts connections, so the first waits are short.
    const patienceMs = this.#slowOpens < this.#link.servers.length ? ATTEMPT_MS : OPEN_MS;
    const leftMs = (this.#opener?.deadline ?? Infinity) - performance.now();
    const request = this.#link.fetch(`${url}?${searchOf(query)}`, { headers, cache: "no-store", signal: this.#attempt.signal });
    const response = await within(Math.max(1, Math.min(patienceMs, leftMs)), request, () => this.#slowOpens++);
    if (!response.ok) throw failureOf(await within(OPEN_MS, answerOf(url, response)));
    return response;
  }

  /** @param {any} event */
  async #handle(event) {
    if (event.type === "message") {
      if (BigInt(event.offset) <= (this.#offsets.get(event.vbucket) ?? -1n)) return;
      this.#offsets.set(event.vbucket, BigInt(event.offset));
    }
    if (event.type === "message" || event.type === "value") await this.#call("onMessage", event);
    if (event.type === "gap") await this.#call("onGap", event);
    this.#id = event.id ?? this.#id;
    if (event.type === "end") throw new BrokyError(event);
    if (event.type === "gap" && this.#id && this.#query.from === "latest") {
      // The gap may have changed any value, so read them again.
      this.#id = undefined;
      throw new BrokyError({ reason: "the values have changed", retry: true });
    }
    if (event.id) {
      this.#failures = this.#slowOpens = 0;
      this.#enter("live");
    }
    if (event.type === "ready") {
      this.#opener?.resolve(this);
      this.#opener = undefined;
    }
  }

  /**
   * @param {BrokyError} error
   * @param {{ bearer?: string, isFresh: boolean }} used
   */
  async #recover(error, used) {
    // A token that has opened the stream can be old by now.
    const isFresh = used.isFresh && this.state !== "live";
    if (this.#link.renewToken(error, { ...used, isFresh })) {
      if (isFresh && !this.#opener) await this.#call("onError", error);
    } else if (error.code === "FOREIGN_CLUSTER") {
      this.#id = undefined;
      if (this.#query.from === "live") this.#query.from = "earliest";
      await this.#call("onGap", { type: "gap", reason: "NEW_CLUSTER", messages: null, ranges: [] });
    } else if (!error.retry) {
      await this.#fail(error);
    }
  }

  /** @param {unknown} error */
  async #fail(error) {
    if (this.#opener) this.#opener.reject(error);
    else await this.#call("onError", error);
    this.close();
  }

  /**
   * Returns false once the subscription is closed.
   * @param {State} state
   */
  #enter(state) {
    if (this.state !== "closed" && this.state !== state) {
      this.state = state;
      this.#call("onState", state);
    }
    return this.state !== "closed";
  }

  /**
   * @param {"onMessage" | "onGap" | "onReset" | "onState" | "onError"} name
   * @param {any} [value]
   */
  async #call(name, value) {
    if (this.state !== "closed" || name === "onState") await guarded(() => this.#handlers[name]?.(/** @type {never} */ (value)));
  }
}

// Waits and time limits.

const PAUSE_MAX_MS = 3000;
const TIMER_MAX_MS = 2 ** 31 - 1; // a longer timer fires at once

/** Limits the silence of a node. It counts ticks, because a blocked or paused process cannot hear the node. */
class Watchdog {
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
class Alarm {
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
function pauseMs(failures) {
  return Math.random() * Math.min(PAUSE_MAX_MS, PAUSE_MIN_MS * 2 ** failures);
}

/**
 * Returns false when the signal has ended the wait.
 * @param {number} ms
 * @param {AbortSignal} [signal]
 * @returns {Promise<boolean>}
 */
function sleep(ms, signal) {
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
function within(ms, promise, onLate) {
  return new Promise((resolve, reject) => {
    const watchdog = new Watchdog((error) => {
      onLate?.();
      reject(error);
    });
    watchdog.reset(ms);
    Promise.resolve(promise).then(resolve, reject).finally(() => watchdog.stop());
  });
}

// TLS with the files that the variables name.

/** Sends requests with the files of BROKY_TLS_CA, BROKY_TLS_CERT and BROKY_TLS_KEY, for which fetch has no options. */
class NodeTls {
  #https = builtin("https");
  #agent = new this.#https.Agent({ keepAlive: true, timeout: IDLE_MS });

  /** @param {boolean} trustsSystem Whether Node's own authorities count too. */
  static fromVariables(trustsSystem) {
    const names = [...TLS_VARIABLES];
    const [ca, cert, key] = names.map(variable);
    if (!cert !== !key || (cert && !ca)) throw new TypeError("BROKY_TLS_CERT and BROKY_TLS_KEY need each other, and BROKY_TLS_CA");
    if (!ca) return undefined;
    if (ca === "system") names[0] = "SSL_CERT_FILE";
    return new NodeTls(names.filter(variable), trustsSystem || !variable(names[0]));
  }

  /**
   * @param {string[]} names The variables that name files.
   * @param {boolean} trustsSystem
   */
  constructor(names, trustsSystem) {
    const tls = builtin("tls");
    const context = follow(names, (files) => {
      const blocks = Object.fromEntries(names.map((name) => [name, readPem(name, files[name] ?? "")]));
      const { SSL_CERT_FILE, BROKY_TLS_CA: own = SSL_CERT_FILE, BROKY_TLS_CERT: cert, BROKY_TLS_KEY: key } = blocks;
      if (own?.includes("CERTIFICATE-----") === false) throw new TypeError(`${names[0]} has no certificate in the PEM format`);
      const system = trustsSystem ? systemAuthorities() : [];
      try {
        return tls.createSecureContext({ ca: system.concat(own ?? []), cert, key });
      } catch (error) {
        throw new TypeError(`BROKY_TLS_CERT and BROKY_TLS_KEY: ${error}`);
      }
    });
    this.#agent.createConnection = (/** @type {object} */ options) => tls.connect({ ...options, secureContext: context() }).setNoDelay();
  }

  /** After one connection has fallen silent, each idle one could cost a further attempt. */
  closeIdle() {
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket.destroy();
  }

  /**
   * @param {string} url
   * @param {RequestInit} init
   */
  async fetch(url, init) {
    const incoming = await responseOf(this.#https, this.#agent, url, init);
    const chunks = incoming[Symbol.asyncIterator]();
    const stream = new ReadableStream({
      async pull(controller) {
        const { done, value } = await chunks.next();
        if (done) controller.close();
        else controller.enqueue(value);
      },
    });
    return new Response(stream, { status: incoming.statusCode, headers: incoming.headers });
  }
}

/** @returns {string[]} */
function systemAuthorities() {
  const tls = builtin("tls");
  if (tls.getCACertificates) return tls.getCACertificates().concat(tls.getCACertificates("system"));
  try {
    return tls.rootCertificates.concat(builtin("fs").readFileSync(variable("NODE_EXTRA_CA_CERTS"), "utf8"));
  } catch {
    // The variable is unset, or Node warns of its file.
    return tls.rootCertificates;
  }
}

/**
 * Returns the file of a variable in the strict form of PEM. Node stops at a damaged block without an error, so a file with two CAs
 * could lose one in silence.
 * @param {string} name
 * @param {string} file
 */
function readPem(name, file) {
  // PEM is ASCII. Without all other bytes, byte order marks vanish and UTF-16 is readable, also in joined files.
  const lines = file.replace(/[^ -~\r\n]/g, "").replace(/-----END [^-\r\n]*-----/g, "$&\n").split(/[\r\n]/).map((line) => line.trim());
  const text = lines.filter((line) => line && !line.startsWith("#")).join("\n");
  const blocks = [...text.matchAll(/^-----BEGIN (.+)-----$[^]*?^-----END \1-----$/gm)];
  if ((text.match(/-----(BEGIN|END)/g) ?? []).length !== 2 * blocks.length) throw new TypeError(`${name} has an incomplete PEM block`);
  if (blocks.length === 0) throw new TypeError(`${name} has no certificate or key in the PEM format`);
  for (const [index, [block, label]] of blocks.entries()) {
    try {
      if (!/ (KEY|PARAMETERS)$/.test(label)) new (builtin("crypto").X509Certificate)(block);
    } catch {
      throw new TypeError(`${name}: PEM block ${index + 1} is damaged, or is neither a certificate nor a key`);
    }
  }
  return blocks.map(([block]) => `${block}\n`).join("");
}

// The types of the options and results.

/**
 * A text, which is sent as UTF-8, or bytes.
 * @typedef {string | Uint8Array} Payload
 */

/**
 * A token, or a function that returns a fresh one. The client calls the function again when a node refuses the token.
 * @typedef {string | (() => string | Promise<string>)} Token
 */

/**
 * A message or a value, as the HTTP API has it. Bytes that are not UTF-8 are in the fields that end with `_base64`.
 * @typedef {object} Message
 * @property {"message" | "value"} [type] In a subscription: `value` for the retained values at its start.
 * @property {string} [key]
 * @property {string} [key_base64]
 * @property {string} [partition]
 * @property {string} [partition_base64]
 * @property {string} [payload] `textOf` and `bytesOf` read both forms.
 * @property {string} [payload_base64]
 * @property {Record<string, string>} [headers]
 * @property {Record<string, string>} [headers_base64]
 * @property {number} vbucket
 * @property {string} offset A text, because JavaScript rounds large numbers.
 * @property {number} time_ms When the leader stored the message, in Unix milliseconds.
 * @property {boolean} [retain]
 * @property {boolean} [evictable]
 * @property {number} [ttl_ms]
 * @property {number} [expires_ms] When the time to live ends, in Unix milliseconds.
 * @property {number} [priority]
 */

/**
 * The value of a key. Its offset is its version.
 * @typedef {Pick<Message, "payload" | "payload_base64" | "offset">} Value
 */

/**
 * Messages or jobs are missing.
 * @typedef {object} Gap
 * @property {"gap"} type
 * @property {string} reason `SLOW`, `EVICTED`, `LOST`, `NEW_CLUSTER` (all nodes have lost their data) or `UNSPECIFIED`.
 * @property {number | null} messages At most so many. Null when unknown.
 * @property {{ vbucket: number, from: string, to: string }[]} ranges
 */

/**
 * The result of pushing one message.
 * @typedef {object} Outcome
 * @property {"committed" | "rejected" | "unknown"} outcome
 * @property {boolean} [duplicate] An earlier attempt has stored the message. Then `vbucket` and `offset` can be missing.
 * @property {number} [vbucket]
 * @property {string} [offset]
 * @property {string} [code]
 * @property {string} [cause]
 * @property {string} [reason]
 * @property {boolean} [retry]
 */

/**
 * @typedef {object} ClientOptions
 * @property {string | URL | (string | URL)[]} [servers] Nodes or proxies, as URLs or as `host:port`. The latter means https
 *   if BROKY_TLS_CA is set. Default: BROKY_SERVER, the server of this module, or 127.0.0.1:7400.
 * @property {Token} [token] Default: BROKY_TOKEN, or the content of BROKY_TOKEN_FILE.
 * @property {number} [timeoutMs] How long a call retries: 1 to 100,000. Default: 30,000.
 * @property {string} [name] Names the client, its subscriptions and its workers for operators. Default: BROKY_CLIENT_NAME, or
 *   `script@host`.
 */

/**
 * @typedef {object} PushOptions
 * @property {string} [partition] Messages of one partition keep their order. Default: the key.
 * @property {Record<string, string>} [headers]
 * @property {number} [ttlMs] The time to live.
 * @property {number} [delayMs] Groups deliver the message after this time.
 * @property {number} [dueMs] Groups deliver the message at this Unix time.
 * @property {number} [priority] For groups: 0 (default) to 9. Higher ones go first.
 */

/**
 * @typedef {object} RequestOptions
 * @property {number} [timeoutMs] The wait for the reply. Default: 10,000.
 * @property {string} [partition] Default: the key.
 * @property {Record<string, string>} [headers]
 * @property {number} [priority] For groups: 0 (default) to 9. Higher ones go first.
 */

/**
 * @typedef {object} ValueOptions
 * @property {string} [partition] Default: the key.
 * @property {Record<string, string>} [headers]
 * @property {number} [ttlMs] The time to live.
 * @property {boolean} [announceExpiry] Pushes an empty message when the value expires.
 * @property {boolean} [evictable] When the values are full, the node may remove this one, oldest first.
 * @property {boolean} [ifAbsent] Writes only if the key has no value.
 * @property {string} [ifOffset] Writes only if the value has this offset.
 */

/**
 * @typedef {object} JobOptions
 * @property {string} [name] While a job has this name, the queue ignores others with the name.
 * @property {boolean} [replace] Replaces the job with this name instead.
 * @property {number} [windowMs] Keeps the name in use for this time, also when the job ends sooner.
 * @property {number} [everyMs] Repeats a named job at this interval.
 * @property {string} [cron] Repeats a named job at these times.
 * @property {string} [zone] The time zone of `cron`. Default: UTC.
 * @property {string} [key] Default: the name of the queue.
 * @property {boolean} [create] Creates a missing queue.
 */

/**
 * @typedef {object} QueueOptions
 * @property {string | string[]} [pattern] Pushed messages with these keys become jobs. Default: the name of the queue.
 * @property {number} [ackDeadlineMs] How long a silent worker keeps a job. Default: 30,000.
 * @property {number} [timeLimitMs] A run fails after this time. Default: no limit.
 * @property {number} [maxAttempts] Failures before a job becomes a dead letter. Default: 20.
 * @property {number} [backoffMs] The wait after the first failure. Default: 1,000.
 * @property {number} [backoffMaxMs] The longest wait before a retry. Default: an hour.
 * @property {number} [backlogMax] The size of the queue, in bytes.
 * @property {number} [rate] The most deliveries a second.
 * @property {boolean | number} [fair] The partitions take turns. With a number, each runs at most that many jobs.
 * @property {"round_robin" | "key_affinity"} [mode] `key_affinity` keeps the jobs of each partition in order.
 */

/**
 * @typedef {object} JobFields
 * @property {string} id
 * @property {number} attempt The number of deliveries, with this one and without postponed ones.
 * @property {string} [name]
 * @property {number} [due_ms] The due time of a schedule's run.
 * @property {AbortSignal} signal Aborts when the worker has lost the job, or at the queue's time limit. A handler that
 *   gives up must throw, because a return reports a success.
 * @property {(delayMs?: number) => void} nack After the handler, the job has failed, and is retried after this delay.
 *   Default: the backoff of the queue.
 * @property {(delayMs?: number) => void} postpone After the handler, the job waits for this delay, and uses no attempt.
 * @property {(error: string) => void} deadLetter After the handler, the job is a dead letter.
 */

/** @typedef {Message & JobFields} Job */

/**
 * @typedef {object} WorkOptions
 * @property {number} [concurrency] The most jobs that run at the same time. Default: 1.
 * @property {string} [name] Names the worker in lists and in dead letters. Default: the client's name, as `script[pid]@host`.
 * @property {boolean | QueueOptions} [create] Creates a missing queue, also after the cluster has lost it.
 * @property {AbortSignal} [signal] Stops the worker. It takes no more jobs, and finishes the running ones.
 * @property {(error: unknown, job?: Job) => unknown} [onError] A handler or a request has failed, and the worker
 *   continues. Default: `console.error`.
 * @property {(gap: Gap) => unknown} [onGap] The group has lost jobs. Default: `console.error`.
 */

/** @typedef {"connecting" | "live" | "closed"} State */

/**
 * @typedef {object} SubscribeOptions
 * @property {(message: Message) => unknown} onMessage Gets each message once. The subscription awaits each call.
 * @property {"live" | "earliest" | "latest"} [from] `latest` begins with the retained values. Default: `live`.
 * @property {string} [after] Continues at the `id` of an earlier subscription.
 * @property {string | string[]} [partitions] Only these partitions.
 * @property {string} [name] Names the subscription for operators. Default: the client's name.
 * @property {(gap: Gap) => unknown} [onGap] Messages are missing. Default: `console.error`.
 * @property {() => unknown} [onReset] The stream starts afresh, so forget all values.
 * @property {(state: State) => unknown} [onState]
 * @property {(error: Error) => unknown} [onError] The token function has failed, or a node refuses the subscription
 *   for good.
 */

/**
 * @typedef {object} Subscription
 * @property {State | undefined} state
 * @property {string | undefined} id For `after`. It can be some seconds behind the last message.
 * @property {() => void} close
 */

// Builds the URLs of the HTTP API.

/** The server of this module, when it was loaded over HTTP. */
function ownServer() {
  // Bundlers would take `new URL("..", import.meta.url)` for a file to include.
  const url = import.meta.url;
  return /^https?:/.test(url) ? new URL("..", url).href : "127.0.0.1:7400";
}

/**
 * The URL below which a server has its routes.
 * @param {string} server
 * @param {string} scheme For a server without one.
 */
function rootOf(server, scheme) {
  const text = server.replace(/^[^/]+:\d+$/, `${scheme}://$&`);
  const url = new URL(text.replace(/\/?$/, "/v1/"), globalThis.location?.href);
  if (!/^https?:$/.test(url.protocol)) throw new TypeError("servers must be URLs, such as https://broky.example");
  return url.href;
}

/**
 * @param {string} queue
 * @param {string} verb
 */
function pathOf(queue, verb) {
  if (typeof queue !== "string" || !queue) throw new TypeError("the name of a queue must be a text");
  return `groups/${segmentOf(queue)}/${verb}`;
}

/** @param {string} name */
function segmentOf(name) {
  if (name === "." || name === "..") throw new TypeError(`fetch cannot send the name "${name}": it removes it from a URL`);
  return encodeURIComponent(name);
}

/**
 * Options go to the node under their names in snake case, so the node rejects a misspelt one.
 * @param {string} name
 */
function snakeCase(name) {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

/** @param {Query} [query] */
function searchOf(query = {}) {
  const search = new URLSearchParams();
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values ?? []].flat()) search.append(snakeCase(name), `${value}`);
  }
  return search;
}

// Runs the jobs of a queue.

const POLL_MS = 2000; // short, because a stopping worker waits for its poll, and a frozen node never ends one
const DELAY_MAX_MS = 2 ** 32 - 1; // of a settlement: 49 days
const OVERDUE_MAX = 100; // handlers that ignore the time limit, beyond the worker's concurrency

/** Takes jobs while it has free places, and keeps each job until its handler ends or exceeds the time limit. */
class Worker {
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

// Pushes messages, and enqueues and cancels jobs. Each write takes effect once.
//
// In a joined request, each caller gets the outcome that it would get alone. When a neighbour has made a message fail, that
// message gets a request of its own. But a message that may be stored must keep its numbers, so the whole request is repeated for it.

const JOINED_JOB_OPTIONS = ["name", "key", "partition", "ttlMs", "delayMs", "dueMs", "priority"];

class Writes {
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
