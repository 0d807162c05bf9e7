// Checks how the prices that a user enters are divided.
import { after, before } from "node:test";
import { launchBrowser, startVarve } from "./harness.js";
import { alert, settlesAt, shows, testsOf } from "./page.js";

let browser, varve;
const uiTest = testsOf(() => ({ browser, varve }));

before(async () => {
  [browser, varve] = await Promise.all([launchBrowser(), startVarve([])]);
});
after(() => Promise.all([browser.close(), varve.stop()]));

uiTest("a decimal comma does not make two prices", { token: "", statuses: [400] }, async (page) => {
  let sent;
  page.on("request", (request) => {
    const url = new URL(request.url());
    if (url.pathname.endsWith("/v1/capacity")) sent = url.searchParams.getAll("price");
  });
  for (const [entered, prices] of [
    ["H100=2, 50", ["H100=2", "50"]],
    ["H100=2.50,1.20", ["H100=2.50", "1.20"]],
    ["1,H100=9,", ["1", "H100=9"]],
    ["H100=2,50,A100=1,250.50", ["H100=2,50", "A100=1,250.50"]],
  ]) {
    await page.goto(`./capacity?price=${encodeURIComponent(entered)}`);
    await settlesAt(page, () => sent, prices);
  }
  await shows(alert(page), '"2,50" has a comma');
});
