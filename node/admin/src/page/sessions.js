// Finds MQTT sessions, shows the filters of one, and disconnects or deletes them.
import { get } from "./api.js";
import { $, badIf, fill, fillTable, make } from "./dom.js";
import { age, bytes, count, exact, some } from "./format.js";

const PATIENCE_MS = 15000;
/** The id of the form's field for each parameter. */
const FIELDS = new Map([["prefix", "session-prefix"], ["user", "session-user"], ["offline_seconds", "session-offline"]]);

/** The number of the latest request. The answer to an earlier one is dropped. */
let requests = 0;

const link = (selection) => `#/sessions?${new URLSearchParams(selection)}`;

function state({ is_connected, offline_seconds: seconds }) {
  if (is_connected) return "connected";
  return typeof seconds === "number" ? `offline for ${age(seconds)}` : "offline";
}

export const SESSION_COLUMNS = [
  ["Client id", ({ client_id: client, user }) => make("a", { href: link({ client, user }) }, client), "name"],
  ["State", state],
  ["Kind", (session) => session.is_persistent ? "persistent" : "clean"],
  ["Filters", (session) => exact(session.filters)],
  ["Queued", (session) => exact(session.queued_messages)],
  ["In flight", (session) => exact(session.in_flight_messages)],
  ["Memory", (session) => bytes(session.bytes)],
  ["Unreported losses", (session) => badIf(session.unreported_losses > 0, count(session.unreported_losses))],
  ["User", (session) => session.user, "text"],
  ["Node", (session) => session.node, "text"],
];

$("sessions-search").addEventListener("submit", (event) => {
  event.preventDefault();
  const selection = new URLSearchParams([...FIELDS].map(([name, id]) => [name, $(id).value]).filter(([, value]) => value));
  if (location.hash === link(selection)) showSessions(selection);
  else location.hash = link(selection);
});

/** Shows the sessions that a link selects. `done` is the result of an action. */
export async function showSessions(selection, done = "") {
  const request = ++requests;
  const button = (action, selected) => {
    const element = make("button", { type: "button" }, `${action} ${some(selected, "session")}`);
    element.addEventListener("click", async () => {
      if (!confirm(`${element.textContent}?`)) return;
      try {
        const ended = await get(`mqtt/sessions/${action.toLowerCase()}?${selection}`, PATIENCE_MS, "POST");
        const words = `${action === "Delete" ? "Deleted" : "Disconnected"} ${some(ended.count, "session")}. `;
        if (request === requests) showSessions(selection, words);
      } catch (error) {
        say(error.message, true);
      }
    });
    return element;
  };
  for (const [name, id] of FIELDS) $(id).value = selection.get(name) ?? "";
  for (const part of ["found-sessions", "session-filters", "sessions-actions"]) $(part).replaceChildren();
  say("Loading");
  try {
    const { sessions, selected = sessions.length, silent } = await get(`mqtt/sessions?${selection}`, PATIENCE_MS);
    if (request !== requests) return;
    const shown = selected > sessions.length ? `; these are the ${exact(sessions.length)} largest` : "";
    say(`${done}${some(selected, "session")}${silent.length ? `, without those of ${silent.join(", ")}` : ""}${shown}.`);
    if (sessions.length) fillTable($("found-sessions"), SESSION_COLUMNS, sessions);
    const filters = sessions.flatMap((session) => session.filter_texts ?? []);
    $("session-filters").append(...filters.map((filter) => make("li", {}, make("bdi", { class: "key" }, filter))));
    if (selected && String(selection)) $("sessions-actions").append(button("Disconnect", selected), button("Delete", selected));
  } catch (error) {
    if (request === requests) say(error.message, true);
  }
}

function say(text, isBad = false) {
  fill($("found-sessions-note"), text);
  $("found-sessions-note").className = isBad ? "bad" : "faint";
}
