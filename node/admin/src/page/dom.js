// Builds and updates elements. Strings always become text nodes, so text of users (names, keys, payloads) stays text.

const SVG = new Set(["g", "path", "text", "line", "polyline", "circle"]);
const FROM_SVG = "http://www.w3.org/2000/svg";

export const $ = (id) => document.getElementById(id);

/** An element with attributes and children. */
export function make(name, attributes = {}, ...children) {
  const element = SVG.has(name) ? document.createElementNS(FROM_SVG, name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children.map(toNode));
  return element;
}

/** Gives an element these children. Unchanged nodes stay, so that a refresh keeps the focus, selections and clicks. */
export function fill(parent, ...children) {
  const [present, wanted] = [[...parent.childNodes], children.map(toNode)];
  present.slice(wanted.length).forEach((node) => node.remove());
  wanted.forEach((node, at) => {
    const old = present[at];
    if (!old) parent.append(node);
    else if (old.cloneNode().isEqualNode(node.cloneNode())) fill(old, ...node.childNodes);
    else old.replaceWith(node);
  });
}

/**
 * Shows a list in a table. Each column is [heading, cell of an item, class]. Cells repeat their heading in `data-label`,
 * which a narrow window shows in place of the header row.
 */
export function fillTable(table, columns, list, nothing) {
  const head = columns.map(([heading, , kind = ""]) => make("th", { scope: "col", class: kind }, heading));
  const row = (item) => make("tr", {}, ...columns.map(([heading, cell, kind = ""]) =>
    make("td", { "data-label": heading, class: kind }, cell(item))));
  if (list.length) fill(table, make("thead", {}, make("tr", {}, ...head)), make("tbody", {}, ...list.map(row)));
  else fill(table, make("caption", {}, nothing));
}

/** Shows pairs of a name and a value in a description list. */
export function fillPairs(list, pairs) {
  fill(list, ...pairs.map(([name, value]) => make("div", {}, make("dt", {}, name), make("dd", {}, value))));
}

/** Marks a value that needs attention. */
export const badIf = (isBad, value) => make("span", { class: isBad ? "bad" : "" }, value);

export const swatch = (color) => make("span", { class: `swatch ${color}` });

function toNode(child) {
  return child instanceof Node ? child : document.createTextNode(String(child));
}
