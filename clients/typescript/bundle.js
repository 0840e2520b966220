// Joins the modules of src/ into broky.js. With a path as its argument, it writes that file instead.
import { readFileSync, readdirSync, writeFileSync } from "node:fs";

const HEAD = `// The client of broky for TypeScript and JavaScript. It is the npm package, and each node serves it at /v1/broky.js.
// docs/typescript.md describes it. Generated from src/ by \`npm run build\`: do not edit.
`;
const PUBLIC = ["BrokyError", "Client", "bytesOf", "connect", "subscribe", "textOf"];

// The modules share one scope, and use each other only inside functions. So their order does not matter.
const modules = readdirSync("src").filter((file) => file.endsWith(".js")).sort();
const code = modules.map((file) => `\n${readFileSync(`src/${file}`, "utf8")}`).join("")
  .replace(/^(import |\/\*\* @import |export \{\};).*\n/gm, "")
  .replace(/^export ((?:async )?\S+ (\w+))/gm, (exported, declared, name) => (PUBLIC.includes(name) ? exported : declared))
  .replace(/\n{3,}/g, "\n\n");
writeFileSync(process.argv[2] ?? "broky.js", HEAD + code);
