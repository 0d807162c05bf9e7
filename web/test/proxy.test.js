// Uses the UI under a path of a real nginx: with a token, with single sign-on, and with a client certificate.
import assert from "node:assert/strict";
import { createHash, randomUUID } from "node:crypto";
import { after, before, describe } from "node:test";
import { VARVE, eventually, freePort, launchBrowser, settled, startServer, write } from "./harness.js";
import { startIssuer } from "./issuer.js";
import { alert, button, card, download, link, shows, testsOf, tile } from "./page.js";
import { example, fromManual, lacking, makeCertificate, startNginx, startOAuth2Proxy } from "./proxies.js";

const ports = {};
for (const name of ["varve", "issuer", "oauth2", "plain", "sso", "certificate"]) ports[name] = await freePort();
const address = (name) => `127.0.0.1:${ports[name]}`;

// Browsers treat loopback as secure, and so send it headers that they do not send to other hosts over plain HTTP.
const HOST = "varve.test";
const origins = {
  plain: `http://${HOST}:${ports.plain}`,
  sso: `https://${HOST}:${ports.sso}`,
  certificate: `https://${address("certificate")}`,
};
const issuerURL = `http://${address("issuer")}`;

const withoutNginx = lacking("nginx");
const withoutSSO = lacking("nginx", "oauth2-proxy");

const [server, ada, stranger] = [`/CN=${HOST}`, "/O=Example/CN=ada", "/CN=stranger"].map(makeCertificate);
const tlsFiles = { "tls.crt": server.cert, "tls.key": server.key, "client-ca.crt": `${ada.cert}${stranger.cert}` };
const presenting = (certificate, origin) => ({ clientCertificates: [{ origin, ...certificate }] });

/** Returns an entry of the credentials file. Its token is its name. */
function entry(name, scopes, identity = { token_sha256: createHash("sha256").update(name).digest("hex") }) {
  return `- ${JSON.stringify({ name, tenants: ["fleet"], scopes, ...identity })}\n`;
}

let browser, varve;
const proxies = [];
const uiTest = testsOf(() => ({ browser, varve }));

/** Starts Varve on the port to which the proxies forward. */
async function startUpstream() {
  const args = [
    `--web.listen-address=${address("varve")}`,
    "--auth.credentials-file=credentials.yaml",
    "--rules.poll-interval=1s",
    "--rules.evaluation-interval=15s",
    "--rules.query-offset=0s",
  ];
  const groups = example("credentials.yaml", { "https://login.example.com": issuerURL });
  const credentials = groups + entry("me", ["read", "write"]) + entry("ada", ["read"]);
  varve = await startServer(VARVE, () => args, { "credentials.yaml": credentials });
}

async function sendGPU() {
  const headers = { Authorization: "Bearer me" };
  const labels = { __name__: "DCGM_FI_DEV_GPU_UTIL", UUID: "GPU-u1", Hostname: "n1", gpu: "0", modelName: "H100" };
  const now = Math.floor(Date.now() / 1000);
  await write(varve.url, [{ labels, samples: [120, 90, 60, 30, 0].map((age) => [now - age, 50]) }], headers);
  await eventually(async () => {
    const response = await fetch(`${varve.url}/api/v1/query?query=varve:gpu_info`, { headers });
    assert.match(await response.text(), /"uuid":"u1"/);
  });
}

async function startSSO() {
  const groups = ["gpu-operators", ...Array.from({ length: 100 }, () => randomUUID())]; // These make large cookies.
  proxies.push(await startIssuer(ports.issuer, { aud: "varve", sub: "ada", email: "ada@example.com", groups }));
  const config = example("oauth2-proxy.cfg", {
    "127.0.0.1:4180": address("oauth2"),
    "127.0.0.1:9433": address("varve"),
    "https://varve.example.com": origins.sso,
    "https://login.example.com": issuerURL,
  });
  proxies.push(await startOAuth2Proxy(config, ports.oauth2));
}

function nginxServers() {
  const toVarve = { "127.0.0.1:9433": address("varve") };
  const toVarveAsAda = { ...toVarve, "listen 443": `listen ${address("certificate")}`, ADAS_TOKEN: "ada" };
  return `
    server {
      listen ${address("plain")};
      ${fromManual("With tokens", toVarve)}
    }
    server {
      listen ${address("sso")} ssl; ssl_certificate tls.crt; ssl_certificate_key tls.key;
      location = /favicon.ico { return 204; } # For the pages of oauth2-proxy.
      ${fromManual("With single sign-on", { "127.0.0.1:4180": address("oauth2") })}
    }
    ${fromManual("With client certificates", toVarveAsAda)}`;
}

before(async () => {
  browser = await launchBrowser([`--host-resolver-rules=MAP ${HOST} 127.0.0.1`, "--no-proxy-server"]);
  if (withoutNginx) return;
  await startUpstream();
  if (!withoutSSO) await startSSO();
  proxies.push(await startNginx(nginxServers(), tlsFiles, ports.certificate));
  await sendGPU();
});
after(() => Promise.all([browser?.close(), varve?.stop(), ...proxies.map((proxy) => proxy.stop())]));

async function typeToken(page) {
  await page.getByLabel("Token").pressSequentially("me");
  await page.keyboard.press("Enter");
}

const setups = {
  plain: { title: "with a token", skip: withoutNginx, credential: "me", signIn: typeToken, statuses: [401] },
  sso: {
    title: "with single sign-on",
    skip: withoutSSO,
    credential: "gpu-operators:ada",
    signIn: (page) => page.getByRole("button", { name: "Sign in with" }).click(),
    statuses: [403], // That of oauth2-proxy's sign-in page.
    options: { elsewhere: [`${origins.sso}/oauth2/`, `${origins.sso}/favicon.ico`, `${issuerURL}/`] },
  },
  certificate: {
    title: "with a client certificate",
    skip: withoutNginx,
    credential: "ada",
    signIn: () => {},
    statuses: [],
    options: presenting(ada, origins.certificate),
  },
};

const baseOf = (name) => `${origins[name]}/varve`;

/** Declares a test of a page that has been opened through a setup, by a user who then signed in. */
function proxyTest(name, title, { statuses = [], ...options }, run) {
  const setup = setups[name];
  const common = { base: () => baseOf(name), token: "", ignoreHTTPSErrors: true, ...setup.options };
  uiTest(title, { ...common, statuses: [...setup.statuses, ...statuses], ...options }, async (page) => {
    await setup.signIn(page);
    await run(page);
  });
}

const go = (page, name) => link(page.getByRole("navigation", { name: "Pages" }), name).click();
const heading = (page) => page.getByRole("heading", { level: 1 });

async function runQuery(page, query) {
  await page.getByRole("textbox", { name: "Expression" }).pressSequentially(query);
  await page.keyboard.press("Enter");
  await button(page, "Table").click();
}

for (const [name, { title, skip, credential }] of Object.entries(setups)) {
  describe(title, { skip }, () => {
    const path = "gpu?uuid=u1&range=6h&tenant=fleet";
    proxyTest(name, "from a deep link to other pages, a download and the editor", { path }, async (page) => {
      await shows(page.locator(".page-header"), "H100");
      assert.equal(page.url(), `${baseOf(name)}/${path}`);
      await link(page, "n1").click();
      await shows(heading(page), /^n1$/);

      const [session] = await Promise.all([page.waitForResponse("**/status/session"), page.reload()]);
      assert.equal((await session.json()).data.credential, credential);
      await shows(heading(page), /^n1$/);

      await go(page, "Inventory");
      assert.match(await download(page, button(page, "CSV")), /"n1".*"u1"/);

      await go(page, "Query");
      await page.getByRole("textbox", { name: "Expression" }).pressSequentially("DCGM_FI_DEV_GPU_U");
      await page.getByRole("option", { name: "DCGM_FI_DEV_GPU_UTIL" }).first().waitFor();
      await runQuery(page, "TIL / 2");
      await shows(card(page, "Query").locator("td.number"), /^25$/);

      await page.goto("./runbook#gpulost");
      await shows(page.locator(".target"), "GPULost");
    });
  });
}

describe("other ways in", { skip: withoutNginx }, () => {
  const withoutSlash = { path: "../varve?range=6h&tenant=fleet", elsewhere: [baseOf("plain")] };
  proxyTest("plain", "the prefix without its final slash", withoutSlash, async (page) => {
    await shows(tile(page, "GPUs"), /^1$/);
    assert.equal(page.url(), `${baseOf("plain")}/?range=6h&tenant=fleet`);
  });

  const unlisted = { ...presenting(stranger, origins.certificate), statuses: [401] };
  proxyTest("certificate", "a certificate that nginx does not list needs a token", unlisted, async (page) => {
    await typeToken(page);
    await shows(tile(page, "GPUs"), /^1$/);
  });
});

describe("an expired session", { skip: withoutSSO }, () => {
  const expiring = { path: "inventory", statuses: [401] };

  async function expire(page) {
    await shows(page.locator("main"), "H100");
    await settled(page);
    await page.context().clearCookies(); // As the browser does when they expire.
  }

  proxyTest("sso", "signing in again leads to the view that was asked for", expiring, async (page) => {
    await expire(page);
    await link(page, "n1 / 0").click();
    await shows(heading(page), "Your session has ended");
    const wanted = page.url();
    await button(page, "Sign in again").click();
    await setups.sso.signIn(page);
    await shows(page.locator(".page-header"), "H100");
    assert.equal(page.url(), wanted);
  });

  proxyTest("sso", "an editor that cannot be loaded leads to signing in", expiring, async (page) => {
    await expire(page);
    await go(page, "Query");
    await page.getByRole("button", { name: /^(Reload|Sign in again)$/ }).click();
    await setups.sso.signIn(page);
    await runQuery(page, "6 * 7");
    await shows(card(page, "Query").locator("td.number"), /^42$/);
  });

  proxyTest("sso", "signing out stays under the prefix", expiring, async (page) => {
    await shows(page.locator("main"), "H100");
    await page.goto(`${origins.sso}/oauth2/sign_out?rd=/varve/`);
    await setups.sso.signIn(page);
    await shows(tile(page, "GPUs"), /^1$/);
  });
});

// These come last, because the Varve that they leave has no samples.
for (const [name, { title, skip }] of Object.entries(setups)) {
  describe(`an outage ${title}`, { skip }, () => {
    proxyTest(name, "a 502 is one sentence, and pages recover", { path: "suspects", statuses: [502] }, async (page) => {
      await shows(heading(page), "Suspect");
      await settled(page);
      await varve.stop();
      try {
        await go(page, "Inventory");
        const failure = alert(page).filter({ hasText: "Could not load the inventory" });
        assert.match(await failure.locator("span").innerText(), /^[^<>\n]{0,100}502[^<>\n]{0,100}$/);
        await go(page, "Query");
        await alert(page).filter({ hasText: "Could not load the editor" }).waitFor();
      } finally {
        await startUpstream();
      }
      await button(page, "Reload").click();
      await runQuery(page, "6 * 7");
      await shows(card(page, "Query").locator("td.number"), /^42$/);
    });
  });
}

const tlsPort = await freePort();
const tlsURL = `https://127.0.0.1:${tlsPort}`;

async function startWithTLS(t) {
  const args = [
    `--web.listen-address=127.0.0.1:${tlsPort}`,
    "--auth.credentials-file=credentials.yaml",
    "--web.tls.cert-file=tls.crt",
    "--web.tls.key-file=tls.key",
    "--web.tls.client-ca-file=client-ca.crt",
  ];
  const files = { ...tlsFiles, "credentials.yaml": entry("ada", ["read"], { certificate: "ada" }) };
  const direct = await startServer(VARVE, () => args, files, tlsPort);
  t.after(() => direct.stop());
  return `${tlsURL}/prometheus`;
}

const direct = { path: "../-/healthy", base: startWithTLS, token: "", ignoreHTTPSErrors: true, statuses: [404, 503] };
uiTest(
  "Varve itself admits a client certificate",
  { ...direct, elsewhere: [`${tlsURL}/`], ...presenting(ada, tlsURL) },
  async (page) => {
    await eventually(async () => assert.ok((await page.goto("./-/ready")).ok()));
    await page.goto("./graph");
    await runQuery(page, "6 * 7");
    await shows(card(page, "Query").locator("td.number"), /^42$/);
  },
);
