// Saves the pictures in docs/images. Pass the URL of a demo whose history is complete, unless it has the default one.
import { launchBrowser, settled } from "../test/harness.js";

const url = process.argv[2] ?? "http://127.0.0.1:9433";
const query = 'varve:ledger_workload_seconds{workload="diffusion-xl-pretrain-tgjh7"}';
const { data } = await (await fetch(`${url}/api/v1/query?${new URLSearchParams({ query })}`)).json();
const { cluster, team, workload } = data.result[0].metric;
const pictures = {
  job: { path: `workload?${new URLSearchParams({ cluster, team, workload, range: "3h" })}`, height: 960 },
  fleet: { path: "?range=6h", height: 1220 },
  capacity: { path: "capacity?range=last-month", height: 900 },
};

const browser = await launchBrowser();
for (const [name, { path, height }] of Object.entries(pictures)) {
  const page = await browser.newPage({ viewport: { width: 1360, height }, colorScheme: "dark" });
  await page.goto(`${url}/${path}`);
  await settled(page);
  await page.screenshot({ path: `../docs/images/${name}.png` });
}
await browser.close();
