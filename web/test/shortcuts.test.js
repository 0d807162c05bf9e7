// Checks that the keyboard shortcuts leave typing alone.
import assert from "node:assert/strict";
import { after, before } from "node:test";
import { launchBrowser, settled, startVarve } from "./harness.js";
import { param, settlesAt, testsOf } from "./page.js";

let browser, varve;
const uiTest = testsOf(() => ({ browser, varve }));

before(async () => {
  [browser, varve] = await Promise.all([launchBrowser(), startVarve([])]);
});
after(() => Promise.all([browser.close(), varve.stop()]));

const hasFocus = (locator) => locator.evaluate((element) => element.matches(":focus"));

uiTest("a division can be typed in the PromQL editor", { path: "graph", token: "" }, async (page) => {
  await page.getByRole("textbox", { name: "Expression" }).click();
  await page.keyboard.type("84 / 2");
  await page.keyboard.press("Enter");
  await settlesAt(page, () => param(page, "g0.expr"), "84 / 2");
});

uiTest("a slash moves to the search box, except from an editable element", { token: "" }, async (page) => {
  await settled(page);
  for (const tag of ["input", "textarea", "select", "div", "button"]) {
    await page.evaluate((tag) => {
      const element = Object.assign(document.createElement(tag), { id: tag });
      if (tag === "div") element.contentEditable = "plaintext-only";
      document.body.append(element);
      element.focus();
    }, tag);
    await page.keyboard.press("/");
    const expected = tag === "button" ? page.getByRole("searchbox") : page.locator(`#${tag}`);
    assert.ok(await hasFocus(expected), tag);
  }
});
