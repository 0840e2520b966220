/**
 * Returns a client. It sends nothing until its first call, and needs no closing.
 * @param {ClientOptions} [options]
 */
export function connect(options?: ClientOptions): Client;
/**
 * Calls `onMessage` once for each message, or `onGap` for missed ones, until the result's `close()` is called.
 * Unlike `Client.subscribe`, it returns at once, and waits for a cluster without a limit.
 * @param {string | string[]} patterns
 * @param {SubscribeOptions & Pick<ClientOptions, "servers" | "token">} options
 * @returns {Subscription}
 */
export function subscribe(patterns: string | string[], options: SubscribeOptions & Pick<ClientOptions, "servers" | "token">): Subscription;
/**
 * The payload as a text. Bytes that are not UTF-8 are replaced.
 * @param {Pick<Message, "payload" | "payload_base64">} message
 */
export function textOf(message: Pick<Message, "payload" | "payload_base64">): string;
/**
 * The payload as bytes.
 * @param {Pick<Message, "payload" | "payload_base64">} message
 * @returns {Uint8Array}
 */
export function bytesOf({ payload, payload_base64 }: Pick<Message, "payload" | "payload_base64">): Uint8Array;
/** Each call retries at all servers until `timeoutMs`, takes effect once, and fails with a `BrokyError`. */
export class Client {
    /** @param {ClientOptions} [options] */
    constructor(options?: ClientOptions);
    /**
     * Pushes a message, and waits for its commit. Calls that overlap share a request, and have no order.
     * @param {string} key
     * @param {Payload} payload
     * @param {PushOptions} [options]
     * @returns {Promise<Outcome>}
     */
    push(key: string, payload: Payload, options?: PushOptions): Promise<Outcome>;
    /**
     * Pushes messages in one request of at most 4 MiB, in their order. When some fail, the error has all `outcomes`.
     * @param {({ key: string, payload: Payload, retain?: boolean } & PushOptions & ValueOptions)[]} messages
     * @returns {Promise<Outcome[]>}
     */
    pushMany(messages: ({
        key: string;
        payload: Payload;
        retain?: boolean;
    } & PushOptions & ValueOptions)[]): Promise<Outcome[]>;
    /**
     * Subscribes, and waits until a node has confirmed that. From then on, the subscription reconnects without a limit.
     * @param {string | string[]} patterns
     * @param {SubscribeOptions} options
     * @returns {Promise<Subscription>}
     */
    subscribe(patterns: string | string[], options: SubscribeOptions): Promise<Subscription>;
    /**
     * Returns the first reply, for `textOf` or `bytesOf`. Fails with the code `FAILED` when the responder reports an error,
     * and with `TIMED_OUT` when no reply comes. It never repeats a request that a responder may have got.
     * @param {string} key
     * @param {Payload} payload
     * @param {RequestOptions} [options]
     * @returns {Promise<Pick<Message, "payload" | "payload_base64">>}
     */
    request(key: string, payload: Payload, { headers, timeoutMs, ...options }?: RequestOptions): Promise<Pick<Message, "payload" | "payload_base64">>;
    /**
     * Answers a request that a subscription or a worker has got, and waits for the commit of the reply.
     * @param {Message} request
     * @param {Payload} payload
     * @returns {Promise<void>}
     */
    reply(request: Message, payload: Payload): Promise<void>;
    /**
     * Makes a request fail with the code `FAILED` and this reason.
     * @param {Message} request
     * @param {string} reason
     * @returns {Promise<void>}
     */
    replyError(request: Message, reason: string): Promise<void>;
    /**
     * Reads the value of a key. It sees every acknowledged write, unless `stale` is set.
     * @param {string} key
     * @param {{ partition?: string, stale?: boolean }} [options]
     * @returns {Promise<Value | null>}
     */
    value(key: string, options?: {
        partition?: string;
        stale?: boolean;
    }): Promise<Value | null>;
    /**
     * Reads the values of all matching keys. The result is no snapshot.
     * @param {string | string[]} patterns
     * @param {{ partition?: string | string[], stale?: boolean }} [options]
     * @returns {Promise<Message[]>}
     */
    values(patterns: string | string[], options?: {
        partition?: string | string[];
        stale?: boolean;
    }): Promise<Message[]>;
    /**
     * Writes the value of a key. An empty payload removes it. A failed condition has the cause `CONDITION_FAILED`.
     * @param {string} key
     * @param {Payload} payload
     * @param {ValueOptions} [options]
     * @returns {Promise<Outcome>}
     */
    setValue(key: string, payload: Payload, options?: ValueOptions): Promise<Outcome>;
    /**
     * Creates a queue if it is missing. Fails when it exists with other values of the stated options.
     * @param {string} queue
     * @param {QueueOptions} [options]
     * @returns {Promise<void>}
     */
    createQueue(queue: string, options?: QueueOptions): Promise<void>;
    /**
     * Changes the stated options of a queue, and keeps the others.
     * @param {string} queue
     * @param {QueueOptions} options
     * @returns {Promise<void>}
     */
    updateQueue(queue: string, options: QueueOptions): Promise<void>;
    /**
     * Adds a job to a queue, and waits for its commit. A full queue fails at once, with the code `BACKLOG_FULL`.
     * @param {string} queue
     * @param {Payload} payload
     * @param {JobOptions & PushOptions} [options]
     * @returns {Promise<{ outcome: "added" | "ignored" | "replaced", id: string, next_due_ms?: number[], warning?: string }>}
     *   A schedule has its next due times, in Unix milliseconds. An ambiguous cron expression has a warning, which is also logged.
     */
    enqueue(queue: string, payload: Payload, options?: JobOptions & PushOptions): Promise<{
        outcome: "added" | "ignored" | "replaced";
        id: string;
        next_due_ms?: number[];
        warning?: string;
    }>;
    /**
     * Removes the job with this name, and ends its schedule. Only `cancelled` means that no worker has had the job.
     * @param {string} queue
     * @param {string} name
     * @returns {Promise<"cancelled" | "stopped" | "running" | "missing">}
     */
    cancel(queue: string, name: string): Promise<"cancelled" | "stopped" | "running" | "missing">;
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
    work(queue: string, handler: (job: Job) => unknown, options?: WorkOptions): Promise<void>;
    #private;
}
/** A refusal of a node, or the code `UNREACHABLE` when no node has answered. */
export class BrokyError extends Error {
    /** @param {{ code?: string, cause?: string, reason?: string, retry?: boolean, outcome?: string }} failure */
    constructor({ code, cause, reason, retry, outcome }: {
        code?: string;
        cause?: string;
        reason?: string;
        retry?: boolean;
        outcome?: string;
    });
    /** A stable name, such as `DENIED`. Undefined for the error of a proxy. */
    code: string | undefined;
    /** A stable name that is more exact than the code, such as `CONDITION_FAILED`. */
    cause: string | undefined;
    /** The node's text for people. */
    reason: string;
    /** Whether the same call can succeed later. */
    retry: boolean;
    /** Whether the call may have taken effect. A new call can then store its message or job a second time. */
    isUnknown: boolean;
    /**
     * After a push that a node has answered: the outcome of each message.
     * @type {Outcome[] | undefined}
     */
    outcomes: Outcome[] | undefined;
}
/**
 * A text, which is sent as UTF-8, or bytes.
 */
export type Payload = string | Uint8Array;
/**
 * A token, or a function that returns a fresh one. The client calls the function again when a node refuses the token.
 */
export type Token = string | (() => string | Promise<string>);
/**
 * A message or a value, as the HTTP API has it. Bytes that are not UTF-8 are in the fields that end with `_base64`.
 */
export type Message = {
    /**
     * In a subscription: `value` for the retained values at its start.
     */
    type?: "value" | "message" | undefined;
    key?: string | undefined;
    key_base64?: string | undefined;
    partition?: string | undefined;
    partition_base64?: string | undefined;
    /**
     * `textOf` and `bytesOf` read both forms.
     */
    payload?: string | undefined;
    payload_base64?: string | undefined;
    headers?: Record<string, string> | undefined;
    headers_base64?: Record<string, string> | undefined;
    vbucket: number;
    /**
     * A text, because JavaScript rounds large numbers.
     */
    offset: string;
    /**
     * When the leader stored the message, in Unix milliseconds.
     */
    time_ms: number;
    retain?: boolean | undefined;
    evictable?: boolean | undefined;
    ttl_ms?: number | undefined;
    /**
     * When the time to live ends, in Unix milliseconds.
     */
    expires_ms?: number | undefined;
    priority?: number | undefined;
};
/**
 * The value of a key. Its offset is its version.
 */
export type Value = Pick<Message, "payload" | "payload_base64" | "offset">;
/**
 * Messages or jobs are missing.
 */
export type Gap = {
    type: "gap";
    /**
     * `SLOW`, `EVICTED`, `LOST`, `NEW_CLUSTER` (all nodes have lost their data) or `UNSPECIFIED`.
     */
    reason: string;
    /**
     * At most so many. Null when unknown.
     */
    messages: number | null;
    ranges: {
        vbucket: number;
        from: string;
        to: string;
    }[];
};
/**
 * The result of pushing one message.
 */
export type Outcome = {
    outcome: "committed" | "rejected" | "unknown";
    /**
     * An earlier attempt has stored the message. Then `vbucket` and `offset` can be missing.
     */
    duplicate?: boolean | undefined;
    vbucket?: number | undefined;
    offset?: string | undefined;
    code?: string | undefined;
    cause?: string | undefined;
    reason?: string | undefined;
    retry?: boolean | undefined;
};
export type ClientOptions = {
    /**
     * Nodes or proxies, as URLs or as `host:port`. The latter means https
     * if BROKY_TLS_CA is set. Default: BROKY_SERVER, the server of this module, or 127.0.0.1:7400.
     */
    servers?: string | URL | (string | URL)[] | undefined;
    /**
     * Default: BROKY_TOKEN, or the content of BROKY_TOKEN_FILE.
     */
    token?: Token | undefined;
    /**
     * How long a call retries: 1 to 100,000. Default: 30,000.
     */
    timeoutMs?: number | undefined;
    /**
     * Names the client, its subscriptions and its workers for operators. Default: BROKY_CLIENT_NAME, or
     * `script@host`.
     */
    name?: string | undefined;
};
export type PushOptions = {
    /**
     * Messages of one partition keep their order. Default: the key.
     */
    partition?: string | undefined;
    headers?: Record<string, string> | undefined;
    /**
     * The time to live.
     */
    ttlMs?: number | undefined;
    /**
     * Groups deliver the message after this time.
     */
    delayMs?: number | undefined;
    /**
     * Groups deliver the message at this Unix time.
     */
    dueMs?: number | undefined;
    /**
     * For groups: 0 (default) to 9. Higher ones go first.
     */
    priority?: number | undefined;
};
export type RequestOptions = {
    /**
     * The wait for the reply. Default: 10,000.
     */
    timeoutMs?: number | undefined;
    /**
     * Default: the key.
     */
    partition?: string | undefined;
    headers?: Record<string, string> | undefined;
    /**
     * For groups: 0 (default) to 9. Higher ones go first.
     */
    priority?: number | undefined;
};
export type ValueOptions = {
    /**
     * Default: the key.
     */
    partition?: string | undefined;
    headers?: Record<string, string> | undefined;
    /**
     * The time to live.
     */
    ttlMs?: number | undefined;
    /**
     * Pushes an empty message when the value expires.
     */
    announceExpiry?: boolean | undefined;
    /**
     * When the values are full, the node may remove this one, oldest first.
     */
    evictable?: boolean | undefined;
    /**
     * Writes only if the key has no value.
     */
    ifAbsent?: boolean | undefined;
    /**
     * Writes only if the value has this offset.
     */
    ifOffset?: string | undefined;
};
export type JobOptions = {
    /**
     * While a job has this name, the queue ignores others with the name.
     */
    name?: string | undefined;
    /**
     * Replaces the job with this name instead.
     */
    replace?: boolean | undefined;
    /**
     * Keeps the name in use for this time, also when the job ends sooner.
     */
    windowMs?: number | undefined;
    /**
     * Repeats a named job at this interval.
     */
    everyMs?: number | undefined;
    /**
     * Repeats a named job at these times.
     */
    cron?: string | undefined;
    /**
     * The time zone of `cron`. Default: UTC.
     */
    zone?: string | undefined;
    /**
     * Default: the name of the queue.
     */
    key?: string | undefined;
    /**
     * Creates a missing queue.
     */
    create?: boolean | undefined;
};
export type QueueOptions = {
    /**
     * Pushed messages with these keys become jobs. Default: the name of the queue.
     */
    pattern?: string | string[] | undefined;
    /**
     * How long a silent worker keeps a job. Default: 30,000.
     */
    ackDeadlineMs?: number | undefined;
    /**
     * A run fails after this time. Default: no limit.
     */
    timeLimitMs?: number | undefined;
    /**
     * Failures before a job becomes a dead letter. Default: 20.
     */
    maxAttempts?: number | undefined;
    /**
     * The wait after the first failure. Default: 1,000.
     */
    backoffMs?: number | undefined;
    /**
     * The longest wait before a retry. Default: an hour.
     */
    backoffMaxMs?: number | undefined;
    /**
     * The size of the queue, in bytes.
     */
    backlogMax?: number | undefined;
    /**
     * The most deliveries a second.
     */
    rate?: number | undefined;
    /**
     * The partitions take turns. With a number, each runs at most that many jobs.
     */
    fair?: number | boolean | undefined;
    /**
     * `key_affinity` keeps the jobs of each partition in order.
     */
    mode?: "round_robin" | "key_affinity" | undefined;
};
export type JobFields = {
    id: string;
    /**
     * The number of deliveries, with this one and without postponed ones.
     */
    attempt: number;
    name?: string | undefined;
    /**
     * The due time of a schedule's run.
     */
    due_ms?: number | undefined;
    /**
     * Aborts when the worker has lost the job, or at the queue's time limit. A handler that
     * gives up must throw, because a return reports a success.
     */
    signal: AbortSignal;
    /**
     * After the handler, the job has failed, and is retried after this delay.
     * Default: the backoff of the queue.
     */
    nack: (delayMs?: number) => void;
    /**
     * After the handler, the job waits for this delay, and uses no attempt.
     */
    postpone: (delayMs?: number) => void;
    /**
     * After the handler, the job is a dead letter.
     */
    deadLetter: (error: string) => void;
};
export type Job = Message & JobFields;
export type WorkOptions = {
    /**
     * The most jobs that run at the same time. Default: 1.
     */
    concurrency?: number | undefined;
    /**
     * Names the worker in lists and in dead letters. Default: the client's name, as `script[pid]@host`.
     */
    name?: string | undefined;
    /**
     * Creates a missing queue, also after the cluster has lost it.
     */
    create?: boolean | QueueOptions | undefined;
    /**
     * Stops the worker. It takes no more jobs, and finishes the running ones.
     */
    signal?: AbortSignal | undefined;
    /**
     * A handler or a request has failed, and the worker
     * continues. Default: `console.error`.
     */
    onError?: ((error: unknown, job?: Job) => unknown) | undefined;
    /**
     * The group has lost jobs. Default: `console.error`.
     */
    onGap?: ((gap: Gap) => unknown) | undefined;
};
export type State = "connecting" | "live" | "closed";
export type SubscribeOptions = {
    /**
     * Gets each message once. The subscription awaits each call.
     */
    onMessage: (message: Message) => unknown;
    /**
     * `latest` begins with the retained values. Default: `live`.
     */
    from?: "live" | "earliest" | "latest" | undefined;
    /**
     * Continues at the `id` of an earlier subscription.
     */
    after?: string | undefined;
    /**
     * Only these partitions.
     */
    partitions?: string | string[] | undefined;
    /**
     * Names the subscription for operators. Default: the client's name.
     */
    name?: string | undefined;
    /**
     * Messages are missing. Default: `console.error`.
     */
    onGap?: ((gap: Gap) => unknown) | undefined;
    /**
     * The stream starts afresh, so forget all values.
     */
    onReset?: (() => unknown) | undefined;
    onState?: ((state: State) => unknown) | undefined;
    /**
     * The token function has failed, or a node refuses the subscription
     * for good.
     */
    onError?: ((error: Error) => unknown) | undefined;
};
export type Subscription = {
    state: State | undefined;
    /**
     * For `after`. It can be some seconds behind the last message.
     */
    id: string | undefined;
    close: () => void;
};
/**
 * Internal: a whole response.
 */
export type Answer = {
    url: string;
    status: number;
    headers: Pick<Headers, "get">;
    bytes: Uint8Array;
};
/**
 * Internal: a call in a joined request. After `resolve()` without a result, the call sends its own request.
 */
export type Caller = {
    line: string;
    resolve: (result?: any) => void;
    reject: (error: unknown) => void;
};
/**
 * Internal: the parameters of a request, with names in camel case.
 */
export type Query = Record<string, string | string[] | number | bigint | boolean | undefined>;
/**
 * Internal: a request with the rules for its attempts.
 */
export type Call = {
    path: string;
    method?: string | undefined;
    query?: Query | undefined;
    body?: string | Uint8Array<ArrayBufferLike> | undefined;
    /**
     * The time that the node may wait on purpose.
     */
    waitMs?: number | undefined;
    /**
     * The first limit for the node's silence.
     */
    silenceMs?: number | undefined;
    /**
     * No attempt begins after it.
     */
    deadline?: number | undefined;
    /**
     * Ends the retries, but no attempt.
     */
    stop?: AbortSignal | undefined;
    /**
     * Ends the retries after an attempt that may have taken effect.
     */
    isUnrepeatable?: boolean | undefined;
    /**
     * Without this call, the worker runs no job.
     */
    isTake?: boolean | undefined;
    /**
     * An answer has begun to arrive.
     */
    onHead?: (() => void) | undefined;
    /**
     * Each server has failed once, and the retries continue.
     */
    onOutage?: ((error: BrokyError) => void) | undefined;
};
/**
 * Internal: how far the program has read one response.
 */
export type Progress = {
    stream: string;
    messages: number;
    time_ms: number;
};
