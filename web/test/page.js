// Helpers for the tests that use a page.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { TIMEOUT, eventually, settled } from "./harness.js";

/**
 * Returns a function that declares a test, which gets a signed-in page at a path. It fails on console errors, which
 * include violations of the content security policy, on dialogs, and on requests to other origins. statuses lists the
 * HTTP errors to expect, and elsewhere the prefixes of other URLs that the page may request.
 */
export const testsOf =
  (environment) =>
  (name, { path = "", token = "admin", statuses = [], elsewhere = [], base, ...options }, run) => {
    test(name, async (t) => {
      const { browser, varve } = environment();
      const url = base ? await base(t) : varve.url;
      const context = await browser.newContext({ baseURL: `${url}/`, timezoneId: "Asia/Kolkata", ...options });
      t.after(() => context.close());
      context.setDefaultTimeout(TIMEOUT);
      const page = await context.newPage();
      const problems = [];
      page.on("console", (message) => {
        const expected = statuses.some((status) => message.text().includes(`status of ${status}`));
        if (message.type() === "error" && !expected) problems.push(`${message.text()} ${message.location().url}`);
      });
      page.on("pageerror", (error) => problems.push(error.stack));
      page.on("dialog", (dialog) => (problems.push(`dialog: ${dialog.message()}`), dialog.dismiss()));
      const isAllowed = (target) => [`${url}/`, ...elsewhere].some((prefix) => target.startsWith(prefix));
      page.on("request", (r) => isAllowed(r.url().replace("blob:", "")) || problems.push(r.url()));
      if (token) await page.addInitScript(([k, v]) => localStorage.setItem(k, v), [`varve.token:${url}`, token]);
      try {
        await page.goto(`./${path}`);
        await run(page);
        await settled(page);
      } catch (error) {
        t.diagnostic(`${page.url()}\n${problems.join("\n")}\n${await page.locator("body").innerText()}`);
        throw error;
      }
      assert.deepEqual(problems, []);
    });
  };

export const card = (page, name) => page.getByRole("region", { name, exact: true });
export const button = (scope, name) => scope.getByRole("button", { name, exact: true });
export const link = (scope, name) => scope.getByRole("link", { name, exact: true }).first();
export const tile = (page, name) => page.getByRole("group", { name, exact: true }).locator(".value");
export const alert = (page) => page.locator("[role=alert]:not([aria-label])");
export const unheard = (page) => page.getByRole("alert", { name: "No Alertmanager" });
export const alerts = (page) => card(page, "Alerts and faults");
export const param = (page, name) => new URL(page.url()).searchParams.get(name);

/** Waits until the text of the first match contains a string or matches a pattern. */
export const shows = (locator, hasText) => locator.first().filter({ hasText }).waitFor();

/**
 * Points at a chart until its tooltip has the text. A redraw closes the tooltip, so this reads it with allTextContents,
 * which does not wait for an element.
 */
export const hoverShows = (page, scope, text) =>
  eventually(async () => {
    const plot = scope.locator(".u-over").first();
    const { width } = await plot.boundingBox();
    for (const x of [width - 60, width - 40]) await plot.hover({ position: { x, y: 20 } });
    assert.ok((await page.getByRole("tooltip").allTextContents()).join().includes(text));
  });

/** Waits until a page has loaded, and read() returns the expected value. */
export const settlesAt = (page, read, expected) =>
  eventually(async () => {
    await settled(page);
    assert.deepEqual(await read(), expected);
  });

export async function download(page, control) {
  const [file] = await Promise.all([page.waitForEvent("download"), control.click()]);
  return readFileSync(await file.path(), "utf8");
}

/** Opens the folded sections with these titles. */
export async function unfold(page, ...titles) {
  for (const title of titles) await page.locator(".fold > summary").getByText(title, { exact: true }).click();
}
