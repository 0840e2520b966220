// Makes the calls of scripts/check clients with the package for TypeScript. driver.go does the same for Go.
// Each line of stdin is a call. Each line of stdout has the call's id, and an event, its result or its error.
import { existsSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { BrokyError, bytesOf, connect } from "broky";

const clients = new Map();
const stops = new Map();
const postponed = new Set();

// A text of the check has one character for each byte.
const bytes = (text = "") => Buffer.from(text, "latin1");
const text = (message) => Buffer.from(bytesOf(message)).toString("latin1");

function clientOf({ name, tokens, ...options }) {
  if (tokens) options.token = async () => (tokens.length > 1 ? tokens.shift() : tokens[0]);
  if (!clients.has(name)) clients.set(name, connect(options));
  return clients.get(name);
}

function describe(error) {
  if (!(error instanceof BrokyError)) return { code: "", reason: String(error) };
  const { code = "", cause = "", reason, retry, isUnknown, outcomes } = error;
  return { code, cause, reason, retry, unknown: isUnknown, codes: outcomes?.map((it) => it.code ?? "") };
}

async function handle(job, emit) {
  const payload = text(job);
  // The next take must be open before the event loop stops.
  if (payload.startsWith("block")) await sleep(500);
  emit("run", { payload, attempt: job.attempt, name: job.name ?? "", headers: job.headers ?? {} });
  const [action, ms] = payload.split(" ");
  if (action === "sleep") await sleep(Number(ms), null, { signal: job.signal });
  if (["wait", "quit", "hang", "block"].includes(action)) await passGate(action, `${process.env.GATES}/${ms}`, job, emit);
  if (action === "crash") process.kill(process.pid, "SIGKILL");
  if (action === "fail") throw new Error("no luck");
  if (action === "panic") throw "no luck";
  if (action === "postpone" && !postponed.has(job.id) && postponed.add(job.id)) return job.postpone(50);
  if (action === "nack" && job.attempt === 1) return job.nack(50);
  if (action === "overdue" && job.attempt === 1) return job.nack(-1.5);
  if (action === "backoff" && job.attempt === 1) return job.nack();
  if (action === "bury") return job.deadLetter("no luck");
  emit("done", payload);
}

// scripts/check workers describes these actions.
async function passGate(action, file, job, emit) {
  while (!existsSync(file)) {
    if (action === "quit" && job.signal.aborted) return;
    if (action === "wait" && job.signal.aborted) {
      emit("told");
      throw job.signal.reason;
    }
    if (action === "block") Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 100);
    else await sleep(100);
  }
}

async function perform({ id, call, client: settings, key, payload, payloads, options = {} }, emit) {
  if (call === "stop") return stops.get(key)();
  const client = clientOf(settings);
  switch (call) {
    case "push":
    case "setValue":
      return (await client[call](key, bytes(payload), options)).offset;
    case "pushMany":
      return (await client.pushMany(payloads.map((it) => ({ key, payload: bytes(it) })))).length;
    case "value": {
      const value = await client.value(key, options);
      return value && { payload: text(value), offset: value.offset };
    }
    case "values":
      return (await client.values(key)).map(text);
    case "createQueue":
      return client.createQueue(key, options);
    case "updateQueue":
      return client.updateQueue(key, options);
    case "enqueue":
      return (await client.enqueue(key, bytes(payload), options)).outcome;
    case "request":
      return text(await client.request(key, bytes(payload), options));
    case "respond": {
      const answer = (job) => (text(job) === "fail" ? client.replyError(job, "no luck") : client.reply(job, bytesOf(job)));
      return client.work(key, answer, { onError: (error) => emit("error", describe(error)) });
    }
    case "cancel":
      return client.cancel(key, options.name);
    case "work": {
      const stop = new AbortController();
      stops.set(id, () => stop.abort());
      const onError = (error) => emit("error", describe(error));
      const onGap = (gap) => emit("gap", gap.reason);
      return client.work(key, (job) => handle(job, emit), { ...options, signal: stop.signal, onError, onGap });
    }
    case "subscribe": {
      const { promise, resolve, reject } = Promise.withResolvers();
      const onMessage = async (message) => {
        emit("message", text(message));
        while (text(message) === "stall" && !existsSync(`${process.env.GATES}/stall`)) await sleep(100);
      };
      const onGap = (gap) => emit("gap", gap.reason);
      const subscription = await client.subscribe(key, { ...options, onMessage, onGap, onError: reject });
      stops.set(id, () => resolve(subscription.close() ?? subscription.id));
      emit("ready", true);
      return promise;
    }
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  const emit = (kind, value = null) => console.log(JSON.stringify({ id: request.id, kind, value }));
  perform(request, emit).then((result) => emit("result", result), (error) => emit("failure", describe(error)));
}
process.exit();
