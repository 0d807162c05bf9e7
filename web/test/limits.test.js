// Checks that the pages that look far back by themselves stay within max_query_length.
import assert from "node:assert/strict";
import { after, before } from "node:test";
import { eventually, launchBrowser, settled, startVarve, write } from "./harness.js";
import { button, card, shows, testsOf } from "./page.js";

let browser, varve;
const uiTest = testsOf(() => ({ browser, varve }));

before(async () => {
  const args = ["--limits.max-query-length=7d", "--rules.evaluation-interval=15s", "--rules.query-offset=0s"];
  [browser, varve] = await Promise.all([launchBrowser(), startVarve([...args, "--rules.poll-interval=1s"])]);
  const labels = { __name__: "DCGM_FI_DEV_GPU_UTIL", UUID: "GPU-u1", Hostname: "n1", gpu: "0" };
  const now = Math.floor(Date.now() / 1000);
  await write(varve.url, [{ labels, samples: [60, 30, 0].map((age) => [now - age, 50]) }]);
  await eventually(async () => {
    const response = await fetch(`${varve.url}/api/v1/query?query=varve:gpu_info`);
    assert.match(await response.text(), /"uuid":"u1"/);
  });
});
after(() => Promise.all([browser.close(), varve.stop()]));

// A query that exceeds the limit gets 400, which fails any of these tests.
uiTest("a GPU's page says how far it has looked", { path: "gpu?uuid=u1", token: "" }, async (page) => {
  await shows(card(page, "Failures"), "In the 6d up to");
  await button(page, "Vendor ticket").click();
  assert.match(await page.getByRole("textbox", { name: "Summary" }).inputValue(), /of the 6d up to/);
});

async function startWithLimitOfHours(t) {
  const strict = await startVarve(["--limits.max-query-length=6h"]);
  t.after(() => strict.stop());
  return strict.url;
}

uiTest("the doctor loads under a limit of hours", { path: "status", token: "", base: startWithLimitOfHours }, (page) =>
  shows(card(page, "Doctor"), "checked only on request"),
);

uiTest("other pages load", { token: "" }, async (page) => {
  for (const path of ["node?node=n1", "workload?workload=none", "jobs", "capacity", "suspects", "status"]) {
    await settled(page);
    await page.goto(`./${path}`);
  }
});
