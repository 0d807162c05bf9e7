// Runs nginx and oauth2-proxy with the configurations of the manual, in which only addresses and secrets are replaced.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { randomBytes } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import { userInfo } from "node:os";
import { inRepository, startServer } from "./harness.js";

/** Returns the reason to skip the tests that need some programs of "make tools", or false. */
export function lacking(...tools) {
  const missing = tools.find((tool) => !existsSync(inRepository(`.tools/${tool}`)));
  if (!missing) return false;
  const reason = `${missing} is missing: run make tools`;
  assert.ok(!process.env.VARVE_TOOLS_REQUIRED, reason);
  return reason;
}

function replaced(text, replacements) {
  for (const [from, to] of Object.entries(replacements)) {
    assert.ok(text.includes(from), `the configuration lacks ${from}`);
    text = text.replaceAll(from, to);
  }
  return text;
}

/** Returns a file of oauth2-proxy's example. */
export const example = (name, replacements) =>
  replaced(readFileSync(inRepository(`deploy/examples/oauth2-proxy/${name}`), "utf8"), replacements);

/** Returns the configuration of nginx below a heading of the security guide. */
export function fromManual(heading, replacements) {
  const [, section] = readFileSync(inRepository("docs/guides/security.md"), "utf8").split(`### ${heading}\n`);
  return replaced(section.match(/```nginx\n(.*?)```/s)[1], replacements);
}

/** Returns a new self-signed certificate and its key. A server that lists it as a CA accepts it from a client. */
export function makeCertificate(subject) {
  const request = "req -x509 -days 1 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout - -subj";
  const pem = execFileSync("openssl", [...request.split(" "), subject], { encoding: "utf8", stdio: "pipe" });
  const [key, cert] = pem.split(/(?=-----BEGIN CERTIFICATE)/).map((text) => Buffer.from(text));
  return { key, cert };
}

/** Starts nginx as one process, with the content of its http block. port is the last one that the content names. */
export function startNginx(http, files, port) {
  const temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((kind) => `${kind}_temp_path tmp;`);
  // The user matters only to root, for whom nginx would otherwise look up a group that not every system has.
  const config = `daemon off; master_process off; user ${userInfo().username}; pid nginx.pid; events {}
    http { access_log off; ${temporary.join(" ")}\n${http} }`;
  const argsIn = (dir) => ["-p", dir, "-c", "nginx.conf", "-e", "stderr"];
  return startServer(inRepository(".tools/nginx"), argsIn, { ...files, "nginx.conf": config }, port);
}

export function startOAuth2Proxy(config, port) {
  const args = ["--config=config.cfg", "--client-secret=secret", `--cookie-secret=${randomBytes(16).toString("hex")}`];
  return startServer(inRepository(".tools/oauth2-proxy"), () => args, { "config.cfg": config }, port);
}
