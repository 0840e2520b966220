// Shows the newest messages or the retained values of a pattern. A search reads the nodes' memory, so it runs only on request.

import { get } from "./api.js";
import { $, fill, make } from "./dom.js";
import { brief, bytes, clock, some } from "./format.js";

const PATIENCE_MS = 5000, LIMIT = 50;

/** The number of the latest search. The answer to an earlier one is dropped. */
let searches = 0;

export const messagesLink = (pattern, from = "newest") => `#/messages?${new URLSearchParams({ pattern, from })}`;

/** The pattern that matches only this key. */
export const literal = (key) => key.replace(/[*?\\]/g, "\\$&");

/** Runs the search that a link describes. `query` has the link's parameters. */
export async function showMessages(query) {
  const [pattern, from] = [query.get("pattern") || "*", query.get("from") ?? "newest"];
  const search = ++searches;
  $("pattern").value = pattern;
  $("from").value = from;
  $("found").replaceChildren();
  say("Searching");
  try {
    const found = await fetchMessages(pattern, from);
    if (search !== searches) return;
    say(summary(found, from), !found.is_complete);
    $("found").replaceChildren(...found.messages.map(describe));
  } catch (error) {
    if (search === searches) say(error.message, true);
  }
}

function fetchMessages(pattern, from) {
  return get(`messages?${new URLSearchParams({ pattern, from, limit: LIMIT })}`, PATIENCE_MS);
}

function say(text, isBad = false) {
  fill($("found-note"), text);
  $("found-note").className = isBad ? "bad" : "faint";
}

function summary({ messages, silent, is_complete: isComplete }, from) {
  const noun = from === "retained" ? "retained value" : "message";
  const more = messages.length < LIMIT ? "" : " There may be older ones.";
  const found = messages.length ? `${some(messages.length, noun)}, the newest first.${more}` : `No ${noun} in memory matches.`;
  if (isComplete) return found;
  const cause = silent.length ? `${silent.join(", ")} did not answer` : "the time ran out, or vbuckets have no leader";
  return `${found} The search is incomplete: ${cause}.`;
}

function describe(message) {
  const { key, key_partition: partition, payload, headers, headers_omitted: omitted, time } = message;
  const at = new Date(time * 1000);
  const facts = [
    `${bytes(payload.bytes)}${payload.is_hex ? ", binary" : ""}${payload.is_cut ? ", only the start is shown" : ""}`,
    `vbucket ${message.vbucket}, offset ${message.offset_text}`,
    ...(partition.bytes ? [`key_partition ${brief(partition)}`] : []),
    ...(message.retain ? ["retained"] : []),
  ];
  const pairs = headers.map(([name, value]) => `${brief(name)}: ${brief(value)}`);
  if (omitted) pairs.push(`and ${some(omitted, "other header")}`);
  return make("li", {},
    make("p", {}, make("time", { datetime: at.toISOString(), title: at.toString() }, clock(time)),
      make("bdi", { class: "key" }, brief(key))),
    make("p", { class: "faint links" }, ...facts.map((fact) => make("bdi", {}, fact))),
    make("p", { class: "links" }, ...pairs.map((pair) => make("bdi", { class: "tag" }, pair))),
    ...(payload.bytes ? [make("pre", { tabindex: 0 }, payload.text + (payload.is_cut ? " …" : ""))] : []));
}

$("search").addEventListener("submit", (event) => {
  event.preventDefault();
  const link = messagesLink($("pattern").value, $("from").value);
  if (location.hash === link) dispatchEvent(new HashChangeEvent("hashchange"));
  else location.hash = link;
});
