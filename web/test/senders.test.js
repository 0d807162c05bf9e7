// Shows on the status page what is wrong with the senders' labels.
import { after, before } from "node:test";
import { launchBrowser, startVarve, write } from "./harness.js";
import { alert, shows, testsOf } from "./page.js";

let browser, varve;
const uiTest = testsOf(() => ({ browser, varve }));

before(async () => {
  [browser, varve] = await Promise.all([launchBrowser(), startVarve(["--no-gpu.model"])]);
  const samples = [180, 120, 60].map((age) => [Math.floor(Date.now() / 1000) - age, 1]);
  const seriesOf = (value) => ({
    labels: { __name__: "DCGM_FI_DEV_GPU_UTIL", UUID: "GPU-1", replica: value },
    samples,
  });
  await write(varve.url, ["a", "b"].map(seriesOf));
});
after(() => Promise.all([browser.close(), varve.stop()]));

uiTest("a pair that is not deduplicated is shown unasked", { path: "status", token: "" }, async (page) => {
  await shows(
    alert(page),
    /differ only in replica.*--deduplication.replica-label=prometheus_replica,__replica__,replica/,
  );
});
