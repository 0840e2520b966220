// Reads the variables of the process, and the files that they name.

const NAME_MAX = 128;

/**
 * An empty variable counts as unset.
 * @param {string} name
 * @returns {string | undefined}
 */
export function variable(name) {
  return /** @type {any} */ (globalThis).process?.env?.[name]?.trim() || undefined;
}

/**
 * A module of Node. An import would fail in browsers.
 * @param {string} name
 */
export function builtin(name) {
  const found = /** @type {any} */ (globalThis).process.getBuiltinModule?.(`node:${name}`);
  if (!found) throw new TypeError("BROKY_TLS_CA and BROKY_TOKEN_FILE need Node 20.16, 22.3 or later");
  return found;
}

export function followToken() {
  return follow(["BROKY_TOKEN_FILE"], (files) => {
    const token = tokenIn(files.BROKY_TOKEN_FILE ?? "");
    if (!token) throw new TypeError("BROKY_TOKEN_FILE must hold one token alone, or the output of `broky token`");
    return token;
  });
}

/**
 * Parses the files that some variables name. The returned function parses them again after a change.
 * @template T
 * @param {string[]} names
 * @param {(files: Record<string, string | undefined>) => T} parse
 * @returns {() => T}
 */
export function follow(names, parse) {
  const fs = builtin("fs");
  // The program can change its working directory later.
  const paths = names.map((name) => builtin("path").resolve(variable(name)));
  /** @type {(name: string, index: number) => [string, string]} */
  const read = (name, index) => {
    try {
      return [name, fs.readFileSync(paths[index], "utf8")];
    } catch (error) {
      // The error omits the path, which can be the secret itself.
      throw new TypeError(`the file of ${name} cannot be read: ${/** @type {any} */ (error).code}`);
    }
  };
  const load = () => parse(Object.fromEntries(names.map(read)));
  let value = load();
  let version = "";
  return () => {
    try {
      const stats = paths.map((path) => fs.statSync(path));
      const latest = stats.map((it) => [it.ino, it.mtimeMs, it.size]).join();
      // A second read of a pipe could block.
      if (latest !== version && stats.every((it) => it.isFile())) value = load();
      version = latest;
    } catch {
      // While the files are missing or half written, the previous result stays.
    }
    return value;
  };
}

/** @returns {number | undefined} Undefined in a page. */
export function processId() {
  return /** @type {any} */ (globalThis).process?.pid;
}

/**
 * Cuts a name, and replaces its lone surrogates, which no URL can have. Undefined for a blank name.
 * @param {string | undefined} name
 */
export function checkName(name) {
  if (name != null && typeof name !== "string") throw new TypeError("a name must be a text");
  return name?.trim().slice(0, NAME_MAX).replace(/\p{Surrogate}/gu, "\ufffd") || undefined;
}

/** The default name of a client. A page has none, so operators see its browser. */
export function processName() {
  const { process } = /** @type {any} */ (globalThis);
  if (!process?.pid) return undefined;
  const script = process.argv?.[1]?.split(/[/\\]/).pop() ?? "node";
  let host;
  try {
    host = process.getBuiltinModule("node:os").hostname();
  } catch {
    host = process.env?.HOSTNAME; // before Node 20.16, or without the permission
  }
  return `${script}@${host ?? "localhost"}`;
}

/** @param {string | undefined} token */
export function checkToken(token) {
  if (token == null) return undefined;
  const found = typeof token === "string" && tokenIn(token);
  if (!found) throw new TypeError("a token must be a text of visible ASCII characters");
  return found;
}

/** @param {string} text The token alone, or the output of `broky token`. */
function tokenIn(text) {
  return text.trim().match(/^([!-~]+)(\s+token = "sha256:.*)?$/)?.[1];
}
