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

export {};
