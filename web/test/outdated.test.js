// Names the recording rules that ran ahead of their inputs, with a command that mends them.
import assert from "node:assert/strict";
import { execSync } from "node:child_process";
import { dirname } from "node:path";
import { after, before } from "node:test";
import { VARVE, eventually, launchBrowser, settled, startVarve, write } from "./harness.js";
import { shows, testsOf } from "./page.js";

let browser, varve;
const uiTest = testsOf(() => ({ browser, varve }));
const get = async (path) => (await (await fetch(`${varve.url}/api/v1/${path}`)).json()).data;

before(async () => {
  const timing = ["--rules.evaluation-interval=1s", "--rules.query-offset=1s", "--rules.poll-interval=200ms"];
  const flags = ["--no-gpu.model", "--web.enable-admin-api", "--tenant.default=o'neil(lab)", ...timing];
  [browser, varve] = await Promise.all([launchBrowser(), startVarve(flags)]);
  const body = "{name: g, rules: [{record: total, expr: sum(x) or vector(0)}]}";
  assert.ok((await fetch(`${varve.url}/config/v1/rules/n`, { method: "POST", body })).ok);
  await eventually(async () => assert.equal((await get("query?query=total")).result.length, 1));
  await write(varve.url, [{ labels: { __name__: "x" }, samples: [[Math.floor(Date.now() / 1000) - 120, 2]] }]);
  await eventually(async () => assert.ok((await get("rules")).outdated));
});
after(() => Promise.all([browser.close(), varve.stop()]));

uiTest("a rule is named until its backfill has run", { path: "alerts?tab=rules", token: "" }, async (page) => {
  await shows(page.locator("main"), /From .* to .* UTC, total ran ahead of some inputs/);
  const command = await page.locator("pre.command").innerText();
  const [{ start }] = (await get("rules")).outdated;
  const recorded = async () => (await get(`query?query=total&time=${start}`)).result[0].value[1];
  assert.equal(await recorded(), "0");
  execSync(command, { env: { PATH: dirname(VARVE) }, stdio: "pipe" });
  assert.equal(await recorded(), "2");

  await page.reload();
  await settled(page);
  await shows(page.locator("main"), /total/);
  assert.equal(await page.locator("pre.command").count(), 0);
});
