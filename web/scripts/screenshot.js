// Saves the README's picture of the fleet page. It starts the demo, unless it is given the URL of a page.
import { spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { eventually, launchBrowser, settled } from "../test/harness.js";

async function startDemo() {
  const env = { ...process.env, LISTEN: "127.0.0.1:9533" };
  const demo = spawn("../scripts/demo.sh", { env, stdio: ["ignore", "pipe", "inherit"] });
  process.on("exit", () => demo.kill());
  for await (const line of createInterface(demo.stdout)) {
    if (line.includes("Press Ctrl-C")) return `http://${env.LISTEN}`;
  }
  throw new Error("The demo did not start.");
}

const url = process.argv[2] ?? `${await startDemo()}/?range=6h`;
const browser = await launchBrowser();
const viewport = { width: 1360, height: 900 };
const page = await browser.newPage({ viewport, colorScheme: "dark" });
await eventually(async () => {
  await page.goto(url);
  await page.getByRole("application").waitFor({ timeout: 15_000 });
});
await settled(page);
// This banner is about the demo's setup, not about its fleet.
await page.getByRole("alert", { name: "No Alertmanager" }).evaluateAll((all) => all.forEach((e) => e.remove()));
const { y, height } = await page.getByRole("region", { name: "GPUs by state" }).boundingBox();
const clip = { x: 0, y: 0, width: viewport.width, height: y + height + 15 };
await page.screenshot({ path: "../docs/images/fleet.png", fullPage: true, clip });
await browser.close();
process.exit(); // This stops the demo.
