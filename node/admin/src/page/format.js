// Formats numbers, times and names for people.

const isUnknown = (number) => number === null || number === undefined;

/** All digits, so that a number can be compared with the output of a command. */
export function exact(number) {
  return isUnknown(number) ? "?" : number.toLocaleString("en-US");
}

export function count(number) {
  if (isUnknown(number)) return "?";
  if (number < 10) return String(Number(number.toFixed(1)));
  if (number < 10000) return number.toFixed(0);
  return number < 1e6 ? `${Number((number / 1e3).toPrecision(3))} k` : `${Number((number / 1e6).toPrecision(3))} M`;
}

/** A number with its noun: `1 job`, `2 jobs`. */
export const some = (number, noun) => `${exact(number)} ${noun}${number === 1 ? "" : "s"}`;

export function bytes(number) {
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(1, number)) / 10));
  const value = number / 1024 ** unit;
  return `${Number(value.toFixed(value < 10 ? 1 : 0))}\u00a0${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

/** A size and its limit, with one unit if possible: `5 of 64 MiB`. */
export function bytesOf(used, limit) {
  const [number, unit] = bytes(used).split("\u00a0");
  return `${used === 0 || bytes(limit).endsWith(`\u00a0${unit}`) ? number : bytes(used)} of ${bytes(limit)}`;
}

export function age(seconds) {
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${seconds.toFixed(0)} s`;
  if (seconds < 7200) return `${(seconds / 60).toFixed(0)} min`;
  return seconds < 172800 ? `${(seconds / 3600).toFixed(0)} h` : `${(seconds / 86400).toFixed(0)} d`;
}

/** The excerpt of a key or a header. */
export const brief = ({ text, is_hex: isHex, is_cut: isCut }) => `${isHex ? "hex " : ""}${text}${isCut ? " …" : ""}`;

/** The local time of day of a Unix time, with 24 hours. */
export const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("en-GB");

/** Compares names so that n2 comes before n10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;
