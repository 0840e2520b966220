// The times and sizes that several modules share.

export const HEARTBEAT_MS = 1000;
export const SILENCE_MS = 3000; // a node that misses three heartbeats counts as frozen
export const ATTEMPT_MS = 3000; // the first wait for an answer; it grows when all servers are this slow
export const OPEN_MS = 12_000; // a node confirms or rejects a subscription within 10 s
export const PAUSE_MIN_MS = 200;
export const TIMEOUT_MS = 30_000;
export const TIMEOUT_MAX_MS = 100_000; // a queue recognises a repeated request for two minutes
export const TLS_VARIABLES = ["BROKY_TLS_CA", "BROKY_TLS_CERT", "BROKY_TLS_KEY"];
export const TAKE_MAX = 10_000; // also the most receipts in a request
export const TICK_MS = 250; // a pause of this process counts as this much silence
export const HURRY_MS = 1000; // the first wait of a worker that must reach a node soon: a group awaits its rejoin for 3 s
