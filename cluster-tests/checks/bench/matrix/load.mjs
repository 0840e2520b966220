// The load of the matrix for TypeScript, with broky's package or with node-redis.
//
// The argument is a plan in JSON; loads.py describes it, and the lines of stdin and stdout. go/load.go describes the calls of a client.
import assert from "node:assert";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

import { connect, textOf } from "broky";

const plan = JSON.parse(process.argv[2]);
const { name, keys, pattern } = plan;
const payload = "x".repeat(plan.size);
let expected = 0; // payloads
let onAll = () => {};

function fail(error) {
  console.error(plan.kind, error);
  process.exit(1);
}

const verify = (body) => body === payload || fail("the payload has changed");
const allReceived = () => expected && new Promise((resolve) => (onAll = resolve));

function receive(body) {
  verify(body);
  if (--expected < 0) fail("a message is repeated");
  if (expected === 0) onAll();
}

function connectBroky() {
  const client = connect({ servers: plan.server });
  const subscribe = (from, onMessage) => client.subscribe(pattern, { from, onMessage, onGap: fail, onError: fail });
  const work = (handler) => void client.work(name, handler, { concurrency: plan.handlers, onError: fail });
  const reply = (request) => client.reply(request, textOf(request));
  return {
    push: (key) => client.push(key, payload),
    batch: () => client.pushMany(keys.map((key) => ({ key, payload }))),
    set: (key) => client.setValue(key, payload),
    get: async (key) => textOf(await client.value(key)),
    list: async () => (await client.values(pattern)).map(textOf),
    enqueue: () => client.enqueue(name, payload),
    request: async () => textOf(await client.request(name, payload)),
    subscribe: (fromStart) => subscribe(fromStart ? "earliest" : "live", (message) => receive(textOf(message))),
    work: () => work((job) => receive(textOf(job))),
    respond: () => subscribe("live", (request) => void reply(request)),
    serve: () => work(reply),
  };
}

async function dialValkey() {
  const [host, port] = plan.server.split(":");
  const tls = process.env.BROKY_TLS_CA && { tls: true, ca: readFileSync(process.env.BROKY_TLS_CA) };
  const link = createRequire(import.meta.url)("redis").createClient({ socket: { host, port, ...tls } });
  await link.connect();
  return link;
}

const run = (link, commands) => Promise.all(commands.map((words) => link.sendCommand(words)));

async function connectValkey() {
  const shared = await dialValkey();
  const idle = [];
  // WAIT blocks its connection, so each waiting caller has its own.
  async function write(...commands) {
    if (!plan.replicas) return run(shared, commands);
    const link = idle.pop() ?? (await dialValkey());
    await run(link, [...commands, ["WAIT", `${plan.replicas}`, "0"]]);
    idle.push(link);
  }
  async function work() {
    const read = `XREADGROUP GROUP workers one COUNT ${plan.handlers} BLOCK 0 STREAMS ${name} >`.split(" ");
    for (;;) {
      const [[, jobs]] = await shared.sendCommand(read);
      const ids = jobs.map(([id]) => id);
      for (const [, [, body]] of jobs) receive(body);
      await write(["XACK", name, "workers", ...ids], ["XDEL", name, ...ids]);
    }
  }
  const add = (key) => ["XADD", name, "MAXLEN", "~", `${plan.keep}`, "*", key, payload];
  return {
    push: (key) => write(add(key)),
    batch: () => write(...keys.map(add)),
    set: (key) => write(["HSET", name, key, payload]),
    get: (key) => shared.hGet(name, key),
    list: async () => Object.values(await shared.hGetAll(name)),
    enqueue: () => write(["XADD", name, "*", "job", payload]),
    subscribe: async () => (await shared.sendCommand(["XRANGE", name, "-", "+"])).forEach(([, [, body]]) => receive(body)),
    work: () => void work(),
  };
}

async function connectPubSub() {
  const link = await dialValkey();
  const listen = async (channel, listener) => (await dialValkey()).subscribe(channel, listener);
  // The only responder keeps the order, so the replies need no ids.
  const waiting = [];
  let inbox;
  const respond = () => listen(name, (body) => link.publish("inbox", body));
  return {
    push: (key) => link.publish(key, payload),
    batch: () => run(link, keys.map((key) => ["PUBLISH", key, payload])),
    async request() {
      await (inbox ??= listen("inbox", (body) => waiting.shift()(body)));
      link.publish(name, payload);
      return new Promise((resolve) => waiting.push(resolve));
    },
    subscribe: () => link.pSubscribe(pattern, receive),
    respond,
    serve: respond,
  };
}

// Returns one call of the work. Each subscriber, worker and responder has a client of its own.
async function prepare(open) {
  const client = await open();
  if (plan.work === "get" || plan.work === "list") for (const key of keys) await client.set(key);
  switch (plan.work) {
    case "fan-out":
      for (let number = 0; number < plan.subscribers; number++) await (await open()).subscribe(false);
      return async (key) => {
        expected += plan.messages * plan.subscribers;
        await (plan.messages === 1 ? client.push(key) : client.batch());
        await allReceived();
      };
    case "replay":
      for (let stored = 0; stored < plan.messages; stored += keys.length) await client.batch();
      return async () => {
        expected += plan.messages;
        const subscription = await client.subscribe(true);
        await allReceived();
        subscription?.close();
      };
    case "get":
      return async (key) => verify(await client.get(key));
    case "list":
      return async () => assert.equal((await client.list()).filter(verify).length, keys.length);
    case "job":
      (await open()).work();
      return () => {
        expected++;
        return client.enqueue();
      };
    case "request":
    case "service":
      await (await open())[plan.work === "request" ? "respond" : "serve"]();
      return async () => verify(await client.request());
    default:
      return client[plan.work];
  }
}

const call = await prepare({ broky: connectBroky, valkey: connectValkey, pubsub: connectPubSub }[plan.kind]);
for await (const line of createInterface({ input: process.stdin })) {
  const calls = Number(line);
  await Promise.all(Array.from({ length: plan.callers }, async (_, caller) => {
    for (let number = 0; number < calls; number++) await call(keys[(caller + number * plan.callers) % keys.length]);
  }));
  await allReceived();
  console.log();
}
process.exit();
