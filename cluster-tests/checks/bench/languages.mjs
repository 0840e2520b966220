// The load of languages.py for TypeScript, with broky's package or with node-redis. languages.go describes the input.
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

import { connect } from "broky";

const HANDLERS = 32;
let unfinished = 0; // jobs
let onFinished = () => {};

function finish(jobs) {
  unfinished -= jobs;
  if (unfinished === 0) onFinished();
}

async function connectBroky(servers) {
  const client = connect({ servers });
  const queue = process.argv[4];
  client.work(queue, () => finish(1), { concurrency: HANDLERS });
  return { push: (_, key, payload) => client.push(key, payload), enqueue: (_, payload) => client.enqueue(queue, payload) };
}

// WAIT blocks its connection, so each caller has its own.
async function connectValkey(server) {
  const { createClient } = createRequire(import.meta.url)("redis");
  const links = Array.from({ length: HANDLERS + 1 }, () => createClient({ url: `redis://${server}` }));
  await Promise.all(links.map((link) => link.connect()));
  const confirmed = (link, ...commands) => Promise.all([...commands, ["WAIT", "2", "0"]].map((it) => link.sendCommand(it)));
  const worker = links.pop();
  await worker.sendCommand(["XGROUP", "CREATE", "mail", "workers", "$", "MKSTREAM"]);
  (async () => {
    const read = `XREADGROUP GROUP workers one COUNT ${HANDLERS} BLOCK 0 STREAMS mail >`.split(" ");
    for (;;) {
      const ids = (await worker.sendCommand(read))[0][1].map(([id]) => id);
      await confirmed(worker, ["XACK", "mail", "workers", ...ids], ["XDEL", "mail", ...ids]);
      finish(ids.length);
    }
  })();
  return {
    push: (caller, key, payload) => confirmed(links[caller], ["XADD", "orders", "MAXLEN", "~", "5000", "*", key, payload]),
    enqueue: (caller, payload) => confirmed(links[caller], ["XADD", "mail", "*", "job", payload]),
  };
}

const broker = await { broky: connectBroky, valkey: connectValkey }[process.argv[2]](process.argv[3]);
for await (const line of createInterface({ input: process.stdin })) {
  const [work, ...numbers] = line.split(" ");
  const [callers, calls, size] = numbers.map(Number);
  const payload = "x".repeat(size);
  const finished = new Promise((resolve) => (onFinished = resolve));
  if (work === "job") unfinished = callers * calls;
  await Promise.all(Array.from({ length: callers }, async (_, caller) => {
    for (let call = 0; call < calls; call++) {
      await (work === "push" ? broker.push(caller, `orders.${(caller * calls + call) % 1000}`, payload) : broker.enqueue(caller, payload));
    }
  }));
  if (work === "job") await finished;
  console.log();
}
process.exit();
