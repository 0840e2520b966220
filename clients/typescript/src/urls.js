// Builds the URLs of the HTTP API.

/** @import { Query } from "./link.js" */

/** The server of this module, when it was loaded over HTTP. */
export function ownServer() {
  // Bundlers would take `new URL("..", import.meta.url)` for a file to include.
  const url = import.meta.url;
  return /^https?:/.test(url) ? new URL("..", url).href : "127.0.0.1:7400";
}

/**
 * The URL below which a server has its routes.
 * @param {string} server
 * @param {string} scheme For a server without one.
 */
export function rootOf(server, scheme) {
  const text = server.replace(/^[^/]+:\d+$/, `${scheme}://$&`);
  const url = new URL(text.replace(/\/?$/, "/v1/"), globalThis.location?.href);
  if (!/^https?:$/.test(url.protocol)) throw new TypeError("servers must be URLs, such as https://broky.example");
  return url.href;
}

/**
 * @param {string} queue
 * @param {string} verb
 */
export function pathOf(queue, verb) {
  if (typeof queue !== "string" || !queue) throw new TypeError("the name of a queue must be a text");
  return `groups/${segmentOf(queue)}/${verb}`;
}

/** @param {string} name */
export function segmentOf(name) {
  if (name === "." || name === "..") throw new TypeError(`fetch cannot send the name "${name}": it removes it from a URL`);
  return encodeURIComponent(name);
}

/**
 * Options go to the node under their names in snake case, so the node rejects a misspelt one.
 * @param {string} name
 */
export function snakeCase(name) {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}

/** @param {Query} [query] */
export function searchOf(query = {}) {
  const search = new URLSearchParams();
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values ?? []].flat()) search.append(snakeCase(name), `${value}`);
  }
  return search;
}
