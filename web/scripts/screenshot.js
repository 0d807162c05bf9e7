// Starts the demo and saves the README's picture of its fleet page. Run it with "make screenshot".
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { eventually, launchBrowser, settled } from "../test/harness.js";

const listen = "127.0.0.1:9533";
const demo = spawn("../scripts/demo.sh", {
  env: { ...process.env, LISTEN: listen },
  stdio: ["ignore", "pipe", "inherit"],
});
const exited = once(demo, "exit");
let browser;
try {
  // The demo runs other servers on its address while it prepares the data.
  for await (const line of createInterface(demo.stdout)) {
    console.log(line);
    if (line.includes("Press Ctrl-C")) break;
  }
  browser = await launchBrowser();
  const page = await browser.newPage({
    viewport: { width: 1360, height: 900 },
    deviceScaleFactor: 1.5,
    colorScheme: "dark",
  });
  await eventually(async () => {
    await page.goto(`http://${listen}/?color=temperature&range=7d`);
    await page.getByRole("application").waitFor({ timeout: 5000 });
  });
  await settled(page);
  const { y, height } = await page.getByRole("region", { name: "GPUs by state" }).boundingBox();
  const clip = { x: 0, y: 0, width: 1360, height: y + height + 15 };
  await page.screenshot({ path: "../docs/images/fleet.png", fullPage: true, clip });
} finally {
  demo.kill();
  await Promise.all([browser?.close(), exited]);
}
