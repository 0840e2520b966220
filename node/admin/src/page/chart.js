// Draws line charts of the last five minutes. One unit is one pixel, so that labels have the same size in every window.

import { $, fill, make, swatch } from "./dom.js";
import { clock, count } from "./format.js";

export const SPAN_SECONDS = 300;
const HEIGHT = 150, LEFT = 46, RIGHT = 4, TOP = 8, BOTTOM = 22;
/** Half the width of a time label. */
const LABEL_HALF = 17;

/**
 * Draws into the element `id`, and writes the newest values into `id`-legend. Each line is [name, points], and each
 * point is [Unix time, value], oldest first.
 */
export function showChart(id, now, lines) {
  const width = $(id).clientWidth;
  const top = roundUp(Math.max(10, ...lines.flatMap(([, points]) => points.map(([, value]) => value))));
  const x = (time) => Math.round(width - RIGHT - (now - time) / SPAN_SECONDS * (width - LEFT - RIGHT));
  const y = (value) => Math.round(HEIGHT - BOTTOM - value / top * (HEIGHT - TOP - BOTTOM));
  const levels = [0, top / 2, top].map((value) => make("g", {},
    make("line", { x1: LEFT, x2: width - RIGHT, y1: y(value), y2: y(value) }),
    make("text", { x: LEFT - 6, y: y(value) + 4, class: "level" }, count(value))));
  const minutes = Array.from({ length: SPAN_SECONDS / 60 }, (_, back) => (Math.floor(now / 60) - back) * 60);
  const ticks = minutes.map((time) => make("g", {},
    make("line", { x1: x(time), x2: x(time), y1: TOP, y2: y(0) + 4 }),
    make("text", { x: Math.min(x(time), width - LABEL_HALF), y: HEIGHT - 4, class: "tick" }, clock(time).slice(0, 5))));
  const draw = ([, points], at) => make("polyline", {
    class: `series${at}`,
    points: points.filter(([time]) => now - time <= SPAN_SECONDS).map(([time, value]) => `${x(time)},${y(value)}`).join(" "),
  });
  fill($(id), ...levels, ...ticks, ...lines.map(draw));
  const newest = ([name, points], at) => make("span", {}, swatch(`series${at}`), `${count(points.at(-1)?.[1])} ${name}`);
  fill($(`${id}-legend`), ...lines.map(newest));
}

/** The next value of 1, 2, 4, 6, 8, 10, 20 and so on. */
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * [1, 2, 4, 6, 8, 10].find((factor) => unit * factor >= value);
}
