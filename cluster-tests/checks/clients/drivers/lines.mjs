// A client of `scripts/check waits`: lines.mjs push|sub|work|events NAME. It pushes the lines of its input, or prints messages.
import { createInterface } from "node:readline";
import { connect, textOf } from "broky";

const [verb, name] = process.argv.slice(2);
const print = (message) => console.log(textOf(message));

function fail(gap) {
  console.error("a gap:", JSON.stringify(gap));
  process.exit(1);
}

if (verb === "push") {
  const client = connect();
  for await (const line of createInterface({ input: process.stdin })) await client.push(name, line);
} else if (verb === "sub") {
  await connect().subscribe("orders.*", { from: "earliest", onMessage: print, onGap: fail });
} else if (verb === "work") {
  await connect().work(name, print);
} else {
  const events = new EventSource(`http://${process.env.BROKY_SERVER}/v1/subscribe?pattern=orders.*&from=earliest`);
  events.onmessage = (event) => print(JSON.parse(event.data));
  events.addEventListener("gap", (event) => fail(JSON.parse(event.data)));
  process.stdin.resume(); // the pause before a retry does not keep the process alive
}
