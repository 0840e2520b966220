// Shows who loads the cluster: the busiest users, keys and connections, and the holders of values. Closes a connection.
import { get } from "./api.js";
import { $, fill, fillTable, make } from "./dom.js";
import { age, brief, bytes, count, exact, some } from "./format.js";

const PATIENCE_MS = 5000, LIMIT = 50, ROWS = 5;
/** The id of the form's field for each parameter. */
const FIELDS = new Map([["find", "connection-find"], ["user", "connection-user"]]);

/** The running request, as its path. The answer to any other one is dropped. */
let asked = null;

const link = (selection) => `#/connections?${new URLSearchParams(selection)}`;
const text = (words) => make("bdi", {}, words);
const userLink = ({ user }) => user ? make("a", { href: link({ user }) }, text(user)) : "";
const RATES = [["Pushed/s", (row) => count(row.messages)], ["Bytes/s", (row) => bytes(row.bytes)]];

const COLUMNS = [
  ["Name", (it) => text(it.name || "-"), "name"],
  ["User", userLink, "text"],
  ["Address", (it) => it.address ?? "", "text address"],
  ["Protocol", (it) => it.protocol === "plain" ? "broky client" : it.protocol ?? ""],
  ["Node", (it) => it.node],
  ["Age", (it) => age(it.age_seconds).replace(" ", "\u00a0")],
  ["Pushed/s", (it) => count(it.pushed_messages_per_second)],
  ["In/s", (it) => bytes(it.received_bytes_per_second)],
  ["Out/s", (it) => bytes(it.sent_bytes_per_second)],
  ["", (it) => make("button", { type: "button", value: it.id, title: `Close the connection ${it.name} from ${it.address}` }, "Close")],
];

/** Refreshes the tables of the overview. */
export function showBusiest() {
  return refresh({ limit: 0 }, $("busiest-note"), ({ users, keys, values, is_partial: isPartial, hides_keys: hidesKeys }) => {
    const table = (id, columns, rows, nothing) => fillTable($(id), columns, rows.slice(0, ROWS), isPartial ? "Measuring" : nothing);
    table("busiest-users", [["User", userLink, "name"], ...RATES], users, "No client pushes.");
    table("busiest-keys", [["Key", (row) => text(brief(row.key)), "name"], ["User", userLink, "text"], ...RATES], keys,
      hidesKeys ? "Keys are hidden, because only the node's machine reaches its client port." : "No client pushes.");
    table("holders", [
      ["Keys", (row) => text(row.key ? `${brief(row.key)}*` : "hidden"), "name"],
      ["Users that may push them", (row) => text(row.user || "-"), "text"],
      ["Values", (row) => exact(row.messages)],
      ["Memory", (row) => bytes(row.bytes)],
    ], values, "There are no retained values.");
    return "";
  });
}

/** Prepares the view for the connections that a link selects. */
export function openConnections(selection) {
  for (const [name, id] of FIELDS) $(id).value = selection.get(name) ?? "";
  for (const part of ["connections", "connection-closed"]) $(part).replaceChildren();
  fill($("connections-note"), "Loading");
}

export function showConnections(selection) {
  return refresh({ limit: LIMIT, ...Object.fromEntries(selection) }, $("connections-note"), ({ connections, selected }) => {
    // The rows must not move while the operator aims at a button.
    if (!$("connections").querySelector("button:hover, button:focus-visible")) fillTable($("connections"), COLUMNS, connections, "");
    return `${some(selected, "connection")}${selected > connections.length ? `; these are the ${connections.length} busiest` : ""}. `;
  });
}

/** Passes the report to `show`, which returns the start of the note. */
async function refresh(parameters, note, show) {
  const path = `connections?${new URLSearchParams({ ...parameters, wait: false })}`;
  if (asked === path) return;
  asked = path;
  const report = await get(path, PATIENCE_MS).catch((error) => error);
  if (asked !== path) return;
  asked = null;
  if (report instanceof Error) return fill(note, `No current report: ${report.message}`);
  fill(note, show(report) + (report.silent.length ? `The clients of ${report.silent.join(", ")} are missing.` : ""));
}

$("connections-search").addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = link([...FIELDS].map(([name, id]) => [name, $(id).value]).filter(([, value]) => value));
});

$("connections").addEventListener("click", async ({ target }) => {
  if (!target.matches("button") || !confirm(`${target.title}?`)) return;
  try {
    await get(`connections/${target.value}/close`, PATIENCE_MS, "POST");
    target.replaceWith("closed");
    fill($("connection-closed"), "Closed the connection. Its client may connect again.");
  } catch (error) {
    fill($("connection-closed"), make("span", { class: "bad" }, error.message));
  }
});
