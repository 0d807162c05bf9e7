// Visits every page and tab at the widths of a phone and of a laptop, and uses each kind of control by keyboard.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before } from "node:test";
import { audit, resize } from "./audit.js";
import { startFleet } from "./fixture.js";
import { inRepository, launchBrowser, settled, startAlertmanager } from "./harness.js";
import { button, card, link, param, settlesAt, shows, testsOf } from "./page.js";

let browser, alertmanager, varve;
before(async () => {
  alertmanager = await startAlertmanager({ route: { receiver: "nobody" }, receivers: [{ name: "nobody" }] });
  browser = await launchBrowser();
  varve = await startFleet([`--alertmanager.url=${alertmanager.url}`]);
});
after(() => Promise.all([browser?.close(), varve?.stop(), alertmanager?.stop()]));

const uiTest = testsOf(() => ({ browser, varve }));

/** Returns the paths in main.tsx's table of pages, and that of the runbook, which is outside it. */
function routes() {
  const [, table] = readFileSync(inRepository("web/src/main.tsx"), "utf8").match(/^const pages\b.*?\{$(.*?)^\}/ms);
  return [...table.matchAll(/^ {2}"?([\w-]*)"?:/gm).map(([, path]) => path), "runbook"];
}

/** The parameters of the pages that show nothing without some. */
const subjects = {
  node: "node=broken",
  gpu: "uuid=broken-3",
  workload: "cluster=east&team=research&workload=broken&range=1h",
  team: "team=research",
  graph: "g0.expr=DCGM_FI_DEV_GPU_TEMP",
};
for (const route of Object.keys(subjects)) assert.ok(routes().includes(route), `main.tsx lacks the page ${route}`);

const pathOf = (route) => `${route}?tenant=jobs&${subjects[route] ?? ""}`;
const hasFocus = (locator) => locator.evaluate((element) => element.matches(":focus"));

/** Opens the folded sections, and one of any other kind of details, which come in long lists. */
async function unfoldAll(page) {
  await settled(page);
  const folds = await page.locator(".fold > summary").all();
  const others = await page.locator("details:not(.fold) > summary:visible").all();
  for (const summary of [...folds, ...others.slice(0, 1)]) {
    if (!(await summary.evaluate((element) => element.parentElement.open))) await summary.press("Enter");
  }
  await page.locator(".fold:not(:has(> .stack))").first().waitFor({ state: "detached" });
}

async function auditTabs(page, name) {
  await unfoldAll(page);
  const faults = await audit(page, name);
  const tabs = page.getByRole("group", { name: "View", exact: true });
  for (const title of await tabs.getByRole("button", { pressed: false }).allInnerTexts()) {
    await button(tabs, title).press("Space");
    await shows(tabs.getByRole("button", { pressed: true }), title);
    await unfoldAll(page);
    faults.push(...(await audit(page, `${name} ${title}`)));
  }
  return faults;
}

for (const [opener, route] of [
  ["Vendor ticket", "gpu"],
  ["Silence node", "node"],
]) {
  uiTest(`the dialog "${opener}"`, { path: pathOf(route) }, async (page) => {
    await button(page, opener).press("Enter");
    await page.getByRole("dialog").waitFor();
    assert.deepEqual(await audit(page, opener), []);
    await page.keyboard.press("Escape");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    assert.ok(await hasFocus(button(page, opener)));
  });
}

// This also gives the list of silences something to show.
uiTest("a silence is created by keyboard", { path: "node?tenant=jobs&node=chat" }, async (page) => {
  await button(page, "Silence node").press("Space");
  await page.getByRole("dialog").waitFor();
  await page.keyboard.type("Replacing a GPU");
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  await shows(page.locator("main"), "Replacing a GPU");
});

for (const route of routes()) {
  // Only a link gives the ID of a failure. A purchase plan is refused with so little history.
  const options = {
    path: pathOf(route === "failure" ? "workload" : route),
    statuses: route === "capacity" ? [400] : [],
  };
  uiTest(`the page /${route}`, options, async (page) => {
    if (route === "failure") {
      await link(page, "this failure").press("Enter");
      await card(page, "Evidence").waitFor();
    }
    assert.deepEqual(await auditTabs(page, route || "fleet"), []);
  });
}

uiTest("the lists of the query page", { path: pathOf("graph") }, async (page) => {
  await page.getByRole("textbox", { name: "Expression" }).press("Enter");
  for (const list of ["History", "Metrics"]) {
    await button(page, list).press("Enter");
    await card(page, list).locator(".pick").first().waitFor();
    assert.deepEqual(await audit(page, `graph ${list}`), []);
  }
});

uiTest("the audit finds planted faults", { path: pathOf("inventory") }, async (page) => {
  await settled(page);
  await page.evaluate(() => {
    const plant = (tag, textContent, style, properties) => {
      const element = Object.assign(document.createElement(tag), { textContent, ...properties });
      Object.assign(element.style, style);
      document.body.append(element);
    };
    plant("div", "wide", { width: "500px", cursor: "pointer" });
    plant("button", "ringless", { outline: "none" });
    plant("button", "trap", {}, { onkeydown: (event) => event.preventDefault() });
    plant("button", "beyond");
    document.querySelector("td.number").style.display = "none";
    document.querySelector("input[type^=date]").style.maxWidth = "100px";
  });
  const faults = await audit(page, "planted");
  for (const fault of [
    "the page scrolls sideways",
    "hidden or clipped: GPUs",
    "squeezed: End time",
    "needs a pointer: <div> wide",
    "does not show its focus: <button> ringless",
    "traps the focus: <button> trap",
    "not reached by Tab: <button> beyond",
  ]) {
    assert.ok(faults.includes(`planted at 390: ${fault}`), `${fault} is not among ${faults}`);
  }
});

uiTest("the sign-in form", { token: "", statuses: [401] }, async (page) => {
  assert.deepEqual(await audit(page, "sign-in"), []);
});

const withLongName = (n) => `label_replace(vector(${n}), "name", "${String(n).repeat(200)}", "", "")`;
const longNames = new URLSearchParams({ "g0.expr": `${withLongName(1)} or ${withLongName(2)}`, "g0.tab": "table" });

uiTest("a long name pushes no figure out of view", { path: `graph?${longNames}` }, async (page) => {
  await page.locator("td.number").first().waitFor();
  assert.deepEqual(await audit(page, "long names"), []);
});

uiTest("a table is sorted by its header, or on a phone by a list", { path: pathOf("inventory") }, async (page) => {
  const gpus = card(page, "GPUs");
  const first = () => gpus.locator('td[data-title="GPU"]').first().innerText();
  await button(gpus, "GPU").press("Enter");
  await shows(gpus.locator("th[aria-sort=ascending]"), "GPU");
  await page.keyboard.press("Space");
  await settlesAt(page, first, "turns / 0");

  await resize(page, 390);
  await button(gpus, "Descending").press("Enter");
  await settlesAt(page, first, "broken / 0");
  const order = page.url();
  await gpus.getByRole("combobox", { name: "Order" }).press("ArrowDown");
  await page.waitForURL((url) => url.href !== order);

  await link(gpus, "broken / 0").press("Enter");
  await settlesAt(page, () => param(page, "uuid"), "broken-0");
});

for (const key of ["Enter", "Space"]) {
  uiTest(`the arrows choose a cell of the heat map, and ${key} opens it`, {}, async (page) => {
    await settled(page);
    await page.getByRole("application").focus();
    await shows(page.getByRole("tooltip"), "node-a / 0");
    await page.keyboard.press("ArrowRight");
    await shows(page.getByRole("tooltip"), "node-a / 1");
    await page.keyboard.press(key);
    await settlesAt(page, () => param(page, "uuid"), "node-a1");
  });
}
