// Writes the package's files for `require`. npm runs it before it packs or links the package.
import { readFileSync, renameSync, writeFileSync } from "node:fs";

const source = readFileSync("broky.js", "utf8");
const names = Array.from(source.matchAll(/^export (?:class|function) (\w+)/gm), (match) => match[1]);
const code = source.replace(/^export /gm, "").replaceAll("import.meta.url", '""');
write("broky.cjs", `"use strict"; ${code}\nmodule.exports = { ${names.join(", ")} };\n`);
write("broky.d.cts", readFileSync("broky.d.ts"));

// Another npm can pack this folder at the same time.
function write(file, content) {
  writeFileSync(`${file}.${process.pid}`, content);
  renameSync(`${file}.${process.pid}`, file);
}
