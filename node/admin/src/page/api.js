// Requests data from the node, with the operator's token. The token is in no link, and the browser does not store it.

import { $ } from "./dom.js";

let token = "";

/** The node refuses a request, because it lacks a token or the token's user lacks a permission. */
export class Denied extends Error {}

/** The JSON at a path. When the node refuses the request, the page shows the form for a token. */
export async function get(path, patienceMs, method = "GET") {
  const used = token, headers = token ? { authorization: `Bearer ${token}` } : {};
  const answer = await fetch(path, { method, headers, signal: AbortSignal.timeout(patienceMs), cache: "no-store" });
  if (answer.ok) return answer.json();
  const reason = (await answer.text()).trim() || `status ${answer.status}`;
  if (answer.status !== 401 && answer.status !== 403) throw new Error(reason);
  if (used !== token) return get(path, patienceMs, method);
  $("login").hidden = false;
  throw new Denied(reason);
}

/** Calls `then` each time the operator has given a token. */
export function onLogin(then) {
  $("login").addEventListener("submit", (event) => {
    event.preventDefault();
    token = $("token").value.trim();
    $("token").value = "";
    $("login").hidden = true;
    then();
  });
}
