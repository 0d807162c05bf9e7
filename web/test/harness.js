// Runs Varve and Chromium for the browser tests, the benchmark and the screenshot.
import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { chromium } from "playwright-core";

/** Generous, because a test must not fail for being on a busy machine. */
export const TIMEOUT = Number(process.env.UI_TIMEOUT ?? 90_000);

/**
 * Calls check until it returns without throwing. check must not wait for something that only another attempt can bring
 * about, because that would use up the time of all attempts.
 */
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT; ; await sleep(100)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

export function launchBrowser(args = []) {
  const names = ["chromium", "chromium-browser", "chromium-headless-shell", "google-chrome"];
  const candidates = process.env.PATH.split(delimiter).flatMap((dir) => names.map((name) => join(dir, name)));
  const executablePath = process.env.CHROMIUM ?? candidates.find(existsSync);
  if (!executablePath) throw new Error("Install Chromium, or set CHROMIUM to its path.");
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic", ...args] });
}

export const inRepository = (path) => fileURLToPath(new URL(`../../${path}`, import.meta.url));

export async function freePort() {
  const probe = createServer().listen(0, "127.0.0.1");
  await once(probe, "listening");
  const { port } = probe.address();
  await once(probe.close(), "close");
  return port;
}

/**
 * Starts a server in a temporary directory that has the files, and waits until it is ready at the address it logs. With
 * a port, it waits only until that accepts connections.
 */
export async function startServer(binary, argsIn, files = {}, port) {
  const cwd = mkdtempSync(join(tmpdir(), "varve-ui-"));
  for (const [name, content] of Object.entries(files)) writeFileSync(join(cwd, name), content);
  const child = spawn(binary, argsIn(cwd), { cwd });
  const exited = once(child, "exit");
  process.on("exit", () => child.kill());
  let log = "";
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (chunk) => (log += chunk));
  const ready = eventually(async () => {
    if (port) {
      const socket = connect(port, "127.0.0.1");
      await once(socket, "connect");
      socket.destroy();
      return undefined;
    }
    const url = `http://${log.match(/(?:http:\/\/|"Listening on" address=)(127\.0\.0\.1:\d+)/)[1]}`;
    if (!(await fetch(`${url}/-/ready`)).ok) throw new Error(`${binary} is not ready:\n${log}`);
    return url;
  });
  const url = await Promise.race([ready, exited.then(() => Promise.reject(new Error(`${binary} exited:\n${log}`)))]);
  const stop = async (signal = "SIGKILL") => {
    child.kill(signal);
    await exited;
    rmSync(cwd, { recursive: true, force: true });
    if (log.includes("invariant violated: ")) throw new Error(`${binary} violated an invariant:\n${log}`);
  };
  return { url, stop };
}

/** The directory of the binaries. "make test-ui" builds its own, which check invariants. */
const BIN = inRepository(process.env.VARVE_BIN ?? "bin");

export const VARVE = process.env.VARVE ?? join(BIN, "varve");

/** The promtool from "make tools". */
export const PROMTOOL = inRepository(".tools/promtool-2");

/** Starts bin/varve, or $VARVE, on a free port. */
export function startVarve(args, files) {
  return startServer(VARVE, () => ["--web.listen-address=127.0.0.1:0", ...args], files);
}

/** Starts the Alertmanager from "make tools". */
export function startAlertmanager(config) {
  const argsIn = (dir) => [
    `--config.file=${dir}/config.yml`,
    `--storage.path=${dir}`,
    "--web.listen-address=127.0.0.1:0",
    "--cluster.listen-address=",
  ];
  return startServer(inRepository(".tools/alertmanager"), argsIn, { "config.yml": JSON.stringify(config) });
}

/** Starts the demo without its history, and passes args to its Varve. */
export async function startDemo(args) {
  const listen = `--listen=127.0.0.1:${await freePort()}`;
  const demo = await startServer(join(BIN, "fleetgen"), () => ["demo", "--no-history", listen, "--", ...args]);
  return { url: demo.url, stop: () => demo.stop("SIGINT") }; // It must get to stop Varve.
}

function varint(n) {
  const bytes = [];
  for (; n >= 128; n = Math.floor(n / 128)) bytes.push((n % 128) + 128);
  return [...bytes, n];
}

/** Encodes a length-delimited field of protobuf. */
const field = (number, bytes) => [number * 8 + 2, ...varint(bytes.length)].concat(bytes);
const text = (number, value) => field(number, [...Buffer.from(String(value))]);

/** The value of a stale marker. It is a NaN whose bits a JavaScript number would not keep. */
export const STALE = 0x7ff0000000000002n;

/** Sends series by remote write. Each has labels, and samples as pairs of Unix seconds and values. */
export async function write(url, series, headers = {}) {
  const double = Buffer.alloc(8);
  const label = ([name, value]) => field(1, text(1, name).concat(text(2, value)));
  const sample = ([t, v]) => {
    if (v === STALE) double.writeBigUInt64LE(v);
    else double.writeDoubleLE(v);
    return field(2, [9, ...double, 16, ...varint(t * 1000)]);
  };
  const encode = (s) =>
    Buffer.from(field(1, [].concat(...Object.entries(s.labels).map(label), ...s.samples.map(sample))));
  const message = Buffer.concat(series.map(encode));
  // This is valid Snappy: the length, and then everything as one literal.
  const header = Buffer.from([...varint(message.length), 63 << 2, 0, 0, 0, 0]);
  header.writeUInt32LE(message.length - 1, header.length - 4);
  const response = await fetch(`${url}/api/v1/write`, {
    method: "POST",
    headers: { "Content-Encoding": "snappy", ...headers },
    body: Buffer.concat([header, message]),
  });
  if (!response.ok) throw new Error(`write: ${response.status} ${await response.text()}`);
}

/** Waits until a page has loaded everything that it shows. */
export async function settled(page) {
  await page.locator("h1").waitFor();
  await page.waitForFunction(() => !document.querySelector("[aria-busy=true], progress"));
}
