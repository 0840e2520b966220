// Shows the latest events. A move of vbuckets causes many events, which become one line.

import { $, fill, make } from "./dom.js";
import { byName, clock, count, some } from "./format.js";

const LINES_MAX = 12;
/** Changes of leaders belong to one move while at most this time lies between them. */
const MOVE_PAUSE_SECONDS = 10;

const WORDS = {
  "node-joined": (event) => `${event.node} joined`,
  "node-died": (event) => `${event.node} died`,
  "node-returned": (event) => `${event.node} is back`,
  "node-set-aside": (event) => `${event.node} keeps stalling, and is set aside`,
  "node-reinstated": (event) => `${event.node} is no longer set aside`,
  "node-draining": (event) => `${event.node} is being drained`,
  "node-forgotten": (event) => `${event.node} was removed`,
  "subscriber-missed": (event) => `${event.subscriber} missed ${count(event.messages)} messages at ${event.node}`,
  "follower-left": (event) => `${event.follower} is out of sync in ${some(event.vbuckets, "vbucket")} of ${event.node}: ${event.reason}`,
  "recovered": (event) => `${event.node} kept ${some(event.messages, "message")} and ${some(event.values, "value")} in ` +
    `${some(event.vbuckets, "vbucket")}, and ${event.empty_vbuckets} start empty; the newest messages may be missing`,
};

export function showEvents({ events }) {
  const item = ({ time, move, event }) => {
    const words = move ? describeMove(move) : WORDS[event.event]?.(event) ?? `${event.event}: ${event.node}`;
    return make("li", {}, make("time", { datetime: new Date(time * 1000).toISOString() }, clock(time)), words);
  };
  const items = lines(events).slice(-LINES_MAX).reverse().map(item);
  fill($("events"), ...(items.length ? items : [make("li", { class: "faint" }, "Nothing has happened")]));
}

/** Each line has one event, or the events of one move. An event about a node ends a move. */
function lines(events) {
  const lines = [];
  let open = null;
  for (const event of events) {
    if (!event.event.startsWith("leader-")) {
      lines.push({ time: event.time, event });
      if (event.event.startsWith("node-")) open = null;
    } else if (open && event.time - open.move.at(-1).time <= MOVE_PAUSE_SECONDS) {
      open.move.push(event);
    } else {
      lines.push(open = { time: event.time, move: [event] });
    }
  }
  return lines;
}

function describeMove(events) {
  const totals = (kind) => {
    const sums = new Map();
    for (const { node, vbuckets } of events.filter(({ event }) => event === kind)) {
      sums.set(node, (sums.get(node) ?? 0) + vbuckets);
    }
    return [...sums].sort(([one], [other]) => byName(one, other));
  };
  const lost = totals("leader-lost").map(([node, sum]) => `${some(sum, "vbucket")} of ${node} lost the leader`);
  const taken = totals("leader-changed")
    .map(([node, sum], at) => at ? `${node} took ${sum}` : `${node} took over ${some(sum, "vbucket")}`);
  return [...lost, ...taken].join(", ");
}
