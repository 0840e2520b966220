// TLS with the files that the variables name.

import { IDLE_MS, responseOf } from "./direct.js";
import { builtin, follow, variable } from "./environment.js";
import { TLS_VARIABLES } from "./limits.js";

/** Sends requests with the files of BROKY_TLS_CA, BROKY_TLS_CERT and BROKY_TLS_KEY, for which fetch has no options. */
export class NodeTls {
  #https = builtin("https");
  #agent = new this.#https.Agent({ keepAlive: true, timeout: IDLE_MS });

  /** @param {boolean} trustsSystem Whether Node's own authorities count too. */
  static fromVariables(trustsSystem) {
    const names = [...TLS_VARIABLES];
    const [ca, cert, key] = names.map(variable);
    if (!cert !== !key || (cert && !ca)) throw new TypeError("BROKY_TLS_CERT and BROKY_TLS_KEY need each other, and BROKY_TLS_CA");
    if (!ca) return undefined;
    if (ca === "system") names[0] = "SSL_CERT_FILE";
    return new NodeTls(names.filter(variable), trustsSystem || !variable(names[0]));
  }

  /**
   * @param {string[]} names The variables that name files.
   * @param {boolean} trustsSystem
   */
  constructor(names, trustsSystem) {
    const tls = builtin("tls");
    const context = follow(names, (files) => {
      const blocks = Object.fromEntries(names.map((name) => [name, readPem(name, files[name] ?? "")]));
      const { SSL_CERT_FILE, BROKY_TLS_CA: own = SSL_CERT_FILE, BROKY_TLS_CERT: cert, BROKY_TLS_KEY: key } = blocks;
      if (own?.includes("CERTIFICATE-----") === false) throw new TypeError(`${names[0]} has no certificate in the PEM format`);
      const system = trustsSystem ? systemAuthorities() : [];
      try {
        return tls.createSecureContext({ ca: system.concat(own ?? []), cert, key });
      } catch (error) {
        throw new TypeError(`BROKY_TLS_CERT and BROKY_TLS_KEY: ${error}`);
      }
    });
    this.#agent.createConnection = (/** @type {object} */ options) => tls.connect({ ...options, secureContext: context() }).setNoDelay();
  }

  /** After one connection has fallen silent, each idle one could cost a further attempt. */
  closeIdle() {
    for (const socket of Object.values(this.#agent.freeSockets).flat()) socket.destroy();
  }

  /**
   * @param {string} url
   * @param {RequestInit} init
   */
  async fetch(url, init) {
    const incoming = await responseOf(this.#https, this.#agent, url, init);
    const chunks = incoming[Symbol.asyncIterator]();
    const stream = new ReadableStream({
      async pull(controller) {
        const { done, value } = await chunks.next();
        if (done) controller.close();
        else controller.enqueue(value);
      },
    });
    return new Response(stream, { status: incoming.statusCode, headers: incoming.headers });
  }
}

/** @returns {string[]} */
function systemAuthorities() {
  const tls = builtin("tls");
  if (tls.getCACertificates) return tls.getCACertificates().concat(tls.getCACertificates("system"));
  try {
    return tls.rootCertificates.concat(builtin("fs").readFileSync(variable("NODE_EXTRA_CA_CERTS"), "utf8"));
  } catch {
    // The variable is unset, or Node warns of its file.
    return tls.rootCertificates;
  }
}

/**
 * Returns the file of a variable in the strict form of PEM. Node stops at a damaged block without an error, so a file with two CAs
 * could lose one in silence.
 * @param {string} name
 * @param {string} file
 */
function readPem(name, file) {
  // PEM is ASCII. Without all other bytes, byte order marks vanish and UTF-16 is readable, also in joined files.
  const lines = file.replace(/[^ -~\r\n]/g, "").replace(/-----END [^-\r\n]*-----/g, "$&\n").split(/[\r\n]/).map((line) => line.trim());
  const text = lines.filter((line) => line && !line.startsWith("#")).join("\n");
  const blocks = [...text.matchAll(/^-----BEGIN (.+)-----$[^]*?^-----END \1-----$/gm)];
  if ((text.match(/-----(BEGIN|END)/g) ?? []).length !== 2 * blocks.length) throw new TypeError(`${name} has an incomplete PEM block`);
  if (blocks.length === 0) throw new TypeError(`${name} has no certificate or key in the PEM format`);
  for (const [index, [block, label]] of blocks.entries()) {
    try {
      if (!/ (KEY|PARAMETERS)$/.test(label)) new (builtin("crypto").X509Certificate)(block);
    } catch {
      throw new TypeError(`${name}: PEM block ${index + 1} is damaged, or is neither a certificate nor a key`);
    }
  }
  return blocks.map(([block]) => `${block}\n`).join("");
}
