// A worker for Node 20 or later: node worker.mjs [QUEUE]
import { connect, textOf } from "../clients/typescript/broky.js"; // in your own project: "broky"

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort());

async function work(job) {
  console.log(textOf(job));
}

await connect().work(process.argv[2] ?? "shipping", work, { create: true, concurrency: 10, signal: stop.signal });
