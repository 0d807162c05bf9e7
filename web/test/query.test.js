// Uses the query page with a keyboard, a mouse and fingers.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { after, before } from "node:test";
import { audit } from "./audit.js";
import { launchBrowser, settled, startVarve, write } from "./harness.js";
import { alert, button, card, hoverShows, param, settlesAt, shows, testsOf } from "./page.js";

let browser, varve;
const uiTest = testsOf(() => ({ browser, varve }));

const NOW = Math.floor(Date.now() / 1000);
/** The time of the last sample of most series. It is 17 seconds after a minute, and 20 minutes after an hour. */
const END = NOW - (NOW % 3600) - 40 * 60 + 17;
const FORMULA = '=HYPERLINK("a,b")';

const iso = (seconds) => new Date(seconds * 1000).toISOString();
const samples = (end, seconds, value) =>
  Array.from({ length: seconds / 10 + 1 }, (_, i) => [end - seconds + 10 * i, value]);

before(async () => {
  const credentials = ["admin", "guest"].map((name) => ({
    name,
    token_sha256: createHash("sha256").update(name).digest("hex"),
    tenants: ["anonymous", "other"],
    scopes: ["read", "write"],
  }));
  const files = { "credentials.yaml": JSON.stringify(credentials) };
  [browser, varve] = await Promise.all([
    launchBrowser(),
    startVarve(["--auth.credentials-file=credentials.yaml"], files),
  ]);
  const headers = { Authorization: "Bearer admin" };
  const series = [
    { labels: { __name__: "a" }, samples: samples(END, 3600, 84) },
    { labels: { __name__: "b" }, samples: samples(END, 3600, 2) },
    { labels: { __name__: "brief" }, samples: samples(END, 180, 7) },
    { labels: { __name__: "cell", text: FORMULA }, samples: samples(END, 180, -1.5) },
    { labels: { __name__: "dotted.name" }, samples: samples(END, 180, 5) },
    ...Array.from({ length: 201 }, (_, i) => ({ labels: { __name__: "many", i }, samples: samples(END, 60, i) })),
  ];
  await write(varve.url, series, headers);
  await write(varve.url, [{ labels: { __name__: "young" }, samples: samples(NOW, 180, 9) }], headers);

  // The harness sends no help text by remote write.
  const gauge = { dataPoints: [{ timeUnixNano: `${NOW}000000000`, asDouble: 1200 }] };
  const metrics = [{ name: "fan_speed", description: "Rotations of the <b>blower</b>", gauge }];
  const response = await fetch(`${varve.url}/otlp/v1/metrics`, {
    method: "POST",
    headers: { ...headers, "Content-Type": "application/json" },
    body: JSON.stringify({ resourceMetrics: [{ scopeMetrics: [{ metrics }] }] }),
  });
  assert.ok(response.ok);
});
after(() => Promise.all([browser.close(), varve.stop()]));

/** Returns the path of a query that ends at END. */
function query(expr, params) {
  const pairs = Object.entries({ expr, end_input: iso(END), ...params });
  return `graph?${new URLSearchParams(pairs.map(([name, value]) => [`g0.${name}`, value]))}`;
}

const editor = (page) => page.getByRole("textbox", { name: "Expression" });
const legend = (page) => page.locator(".legend");
const footnote = (page) => page.locator(".footnote");
const hasFocus = (locator) => locator.evaluate((element) => element.matches(":focus"));
const values = (page) => page.locator("td[data-title=Value]").allTextContents();

/** Replaces the text of a field, and presses Enter. */
async function enter(field, text) {
  await field.press("ControlOrMeta+a");
  await field.press("Backspace");
  await field.pressSequentially(text);
  await field.press("Enter");
}

/** Presses Tab until a control has the focus. */
async function tabTo(page, control) {
  await control.waitFor();
  for (let presses = 0; !(await hasFocus(control)); presses++) {
    assert.ok(presses < 60, "Tab does not reach the control");
    await page.keyboard.press("Tab");
  }
}

uiTest("a division is typed key by key, and an edit outdates its result", { path: query("") }, async (page) => {
  await enter(editor(page), "a / b");
  await shows(legend(page), /42$/);
  assert.equal(param(page, "g0.expr"), "a / b");

  await page.keyboard.type(" + 1");
  for (const view of ["Graph", "Table", "Plan", "Graph", "Table"]) {
    await button(page, view).click();
    await settled(page);
    await page.getByText("Outdated: run the edited text").waitFor();
  }
  await button(page, "Run").click();
  await settlesAt(page, () => values(page), ["43"]);
  assert.equal(await page.locator(".outdated").count(), 0);

  await page.goBack();
  await settlesAt(page, async () => [await editor(page).innerText(), await values(page)], ["a / b", ["42"]]);
  assert.equal(await page.locator(".outdated").count(), 0);
});

uiTest("a long range shows data that is minutes old", { path: "graph?g0.expr=young" }, async (page) => {
  for (const range of ["30d", "1y"]) {
    await button(page, range).click();
    await settled(page);
    await shows(legend(page), "young");
  }
  await page.goto(query("brief", { range_input: "30d" }));
  await shows(page.getByRole("status"), "only its last 3h");
  await shows(legend(page), /brief\s7$/);

  await enter(page.getByLabel("Step"), "6h");
  await shows(page.locator(".empty"), "A step of 6h can miss");
});

uiTest("scalars and values that are not finite are shown", { path: query("") }, async (page) => {
  const cases = { "1/0": "+Inf", "-a/0": "-Inf", "0/0": "NaN" };
  for (const [expr, value] of Object.entries(cases)) {
    await enter(editor(page), expr);
    await settlesAt(page, () => page.locator("td:nth-child(2)").allTextContents(), [value]);
  }
  await enter(editor(page), "6*7");
  await shows(legend(page), /42$/);
  await enter(editor(page), "1/(many<2)");
  await shows(legend(page), /^\{i="1"\}\s1$/);
  await shows(page.locator("tbody"), /^\{i="0"\}\+Inf/);

  await button(page, "Table").click();
  for (const [expr, value] of Object.entries({ ...cases, "6*7": "42", '"text"': "text" })) {
    await enter(editor(page), expr);
    await settlesAt(page, () => values(page), [value]);
  }
});

uiTest("the step is in the URL, and a bad one is explained", { path: query("a") }, async (page) => {
  await shows(footnote(page), "step of 15s");
  await enter(page.getByLabel("Step"), "1m30s");
  await page.reload();
  await shows(footnote(page), "step of 1m30s");
  await enter(page.getByLabel("Step"), "soon");
  await shows(alert(page), 'The step "soon" is not a duration');
  await enter(page.getByLabel("Step"), "1");
  await button(page, "1y").click();
  await shows(alert(page), "1y needs a step of at least 47m47s");

  await page.goto(query("a", { res_type: "custom", res_step: 20 })); // As Prometheus 3 links.
  await shows(footnote(page), "step of 20s");
  await enter(page.getByLabel("Step"), "");
  await shows(footnote(page), "step of 15s");
});

uiTest("Tab takes a suggestion, and otherwise leaves the editor", { path: query("") }, async (page) => {
  await editor(page).pressSequentially("brie");
  await page.getByRole("option", { name: "brief" }).waitFor();
  await page.keyboard.press("Tab");
  assert.equal(await editor(page).innerText(), "brief");
  await page.keyboard.press("Tab");
  assert.ok(await hasFocus(button(page, "Run")));

  await page.keyboard.press("Shift+Tab");
  await page.keyboard.type(" / man");
  await page.getByRole("option", { name: "many" }).waitFor();
  await page.keyboard.press("Escape");
  await page.keyboard.press("Tab");
  assert.ok(await hasFocus(button(page, "Run")));
  assert.equal(await editor(page).innerText(), "brief / man");
});

uiTest("each credential has its own history in each tenant", { path: query("") }, async (page) => {
  const earlier = async (path) => {
    await page.goto(path);
    await button(page, "History").click();
    await card(page, "History").waitFor();
    return page.locator(".pick").allTextContents();
  };
  const signIn = (token) =>
    page.addInitScript(([k, v]) => localStorage.setItem(k, v), [`varve.token:${varve.url}`, token]);

  for (const expr of ["a", "b*3", "a"]) await enter(editor(page), expr);
  assert.deepEqual(await earlier("graph?tenant=other"), []);
  await signIn("guest");
  assert.deepEqual(await earlier("graph"), []);
  await signIn("admin");
  assert.deepEqual(await earlier(`${query("")}&tenant=anonymous`), ["a", "b*3"]);

  await editor(page).waitFor();
  await tabTo(page, button(page, "b*3"));
  await page.keyboard.press("Enter");
  await shows(legend(page), /6$/);
  assert.ok(await hasFocus(editor(page)));
});

uiTest("metrics are listed with their series and help", { path: query("a"), statuses: [400] }, async (page) => {
  const rows = card(page, "Metrics").locator("tbody tr");
  const search = page.getByRole("searchbox", { name: "Find metrics" });
  await editor(page).waitFor();
  await tabTo(page, button(page, "Metrics"));
  await page.keyboard.press("Enter");
  await shows(rows, /^many201/);
  await tabTo(page, search);
  await page.keyboard.type("BLOWER gauge");
  await settlesAt(page, () => rows.allTextContents(), ["fan_speed1gaugeRotations of the <b>blower</b>"]);
  await enter(search, "nothing");
  await shows(card(page, "Metrics"), "No metric has all of these words");

  await enter(search, "dotted");
  await settlesAt(page, () => rows.count(), 1);
  await tabTo(page, button(page, "dotted.name"));
  await page.keyboard.press("Enter");
  await page.keyboard.press("Enter");
  await shows(legend(page), /^dotted.name\s5$/);

  await page.goto("graph?tenant=anonymous|other");
  await button(page, "Metrics").click();
  await shows(rows, /^a/);
  await shows(card(page, "Metrics").getByRole("status"), "Could not count the series");
});

uiTest("a tooltip has seconds", { path: query("a", { step_input: "1m" }) }, async (page) => {
  await hoverShows(page, card(page, "Query"), ":00 GMT+5:30a84");
  await button(page, "10m").click();
  await enter(page.getByLabel("Step"), "1s");
  await shows(footnote(page), "step of 1s");
  await page.locator(".u-over").hover();
  await shows(page.getByRole("tooltip"), /\d\d:\d\d:1[678] GMT/);
});

/** Moves fingers over the chart. A stroke goes between two fractions of its width, and down by some pixels. */
async function touch(page, strokes, down = 0) {
  await settled(page);
  const plot = page.locator(".u-over");
  await plot.scrollIntoViewIfNeeded();
  const box = await plot.boundingBox();
  const device = await page.context().newCDPSession(page);
  const at = (progress) =>
    strokes.map(([from, to], id) => ({
      id,
      x: box.x + box.width * (from + progress * (to - from)),
      y: box.y + 100 + progress * down,
    }));
  await device.send("Input.dispatchTouchEvent", { type: "touchStart", touchPoints: at(0) });
  for (const progress of [0.25, 0.5, 0.75, 1]) {
    await device.send("Input.dispatchTouchEvent", { type: "touchMove", touchPoints: at(progress) });
  }
  await device.send("Input.dispatchTouchEvent", { type: "touchEnd", touchPoints: [] });
}

const phone = { viewport: { width: 390, height: 844 }, hasTouch: true, isMobile: true };

uiTest("ten minutes of a graph on a phone", { path: query("a"), ...phone }, async (page) => {
  const range = () => param(page, "g0.range_input");
  const end = () => Date.parse(`${param(page, "g0.end_input")}Z`) / 1000;

  await page.locator(".u-over").tap();
  await shows(page.getByRole("tooltip"), "a84");
  await touch(page, [[0.5, 0.6]], 120); // This only scrolls.
  await settled(page);
  assert.equal(range(), null);

  await touch(page, [[0.34, 0.5]]);
  await settlesAt(page, range, "10m");
  assert.ok(Math.abs(end() - (END - 1800)) < 30);
  const spread = [
    [0.4, 0.05],
    [0.6, 0.95],
  ];
  await touch(page, spread);
  await settlesAt(page, range, "3m");
  await touch(
    page,
    spread.map((stroke) => stroke.toReversed()),
  );
  await settlesAt(page, range, "14m");

  await button(page, "Reset zoom").tap();
  await settlesAt(page, () => [range(), end()], ["1h", END]);
  await button(page, "10m").tap();
  await shows(footnote(page), "step of 5s");
});

async function save(page, format) {
  await settled(page);
  const [file] = await Promise.all([page.waitForEvent("download"), button(page, format).press("Enter")]);
  return { name: file.suggestedFilename(), text: readFileSync(await file.path(), "utf8") };
}

const stamp = (seconds) => iso(seconds).replace(".000", "").replaceAll(":", "-");
uiTest("bad input: a damaged history gives way to the next query", { path: query("") }, async (page) => {
  await enter(editor(page), "a");
  for (const damaged of ["{", "null", "[{}, 3]"]) {
    await page.evaluate((text) => {
      const key = Object.keys(localStorage).find((name) => name.startsWith("varve.queries:"));
      localStorage.setItem(key, text);
    }, damaged);
    await enter(editor(page), "b");
    await button(page, "History").click();
    await settlesAt(page, () => page.locator(".pick").allTextContents(), ["b"]);
  }
});

const withClipboard = { permissions: ["clipboard-read"] };

uiTest("a result is copied or saved", { path: query("cell", { tab: "table" }), ...withClipboard }, async (page) => {
  const table = [
    ['"__name__"', '"text"', '"Time"', '"Value"'],
    ['"cell"', `"'=HYPERLINK(""a,b"")"`, iso(END), "-1.5"],
  ];
  const joined = (separator) => table.map((cells) => `${cells.join(separator)}\n`).join("");
  assert.deepEqual(await save(page, "CSV"), { name: `query_cell_${stamp(END)}.csv`, text: joined(",") });
  await button(page, "Copy").press("Enter");
  await button(page, "Copied").waitFor();
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), joined("\t"));

  // An edit changes neither the name nor the content of the file.
  await page.goto(query("a/0", { range_input: "1m", step_input: 60 }));
  await editor(page).pressSequentially("2*");
  const times = [END - 77, END - 17];
  assert.deepEqual(await save(page, "CSV"), {
    name: `query_a-0_${times.map(stamp).join("_")}.csv`,
    text: `"Time","Value"\n${times.map((t) => `${iso(t)},"'+Inf"\n`).join("")}`,
  });
  assert.deepEqual(JSON.parse((await save(page, "JSON")).text), {
    query: "a/0",
    start: times[0],
    end: times[1],
    step: 60,
    resultType: "matrix",
    result: [{ metric: {}, values: times.map((t) => [t, "+Inf"]) }],
    warnings: [],
  });
});

uiTest("bad input: only some series have the label constructor", { path: query("") }, async (page) => {
  await page.goto(query('label_replace(vector(1), "constructor", "x", "", "") or vector(2)', { tab: "table" }));
  const rows = (await save(page, "CSV")).text.trim().split("\n").slice(1);
  assert.deepEqual(rows.toSorted(), [`"",${iso(END)},2`, `"x",${iso(END)},1`]);
});

uiTest("bad input: a range of over 292 years is invalid", { path: query("a") }, async (page) => {
  await page.goto(query("a", { range_input: "99999999999y" }));
  await shows(footnote(page), "1 series with a step of 15s");
});

uiTest("a truncated result says so, also in its file", { path: query("many") }, async (page) => {
  await shows(page.getByRole("status"), "truncated to 200 series");
  const { name, text } = await save(page, "JSON");
  assert.match(name, /_truncated\.json$/);
  assert.match(JSON.parse(text).warnings.join(), /truncated to 200 series/);

  await button(page, "Table").click();
  await shows(footnote(page), "201 rows");
  assert.equal(await page.getByText("truncated").count(), 0);
});

uiTest("the lists fit a phone, and work by keyboard", { path: query("") }, async (page) => {
  await enter(editor(page), `1 / (many < 3) # ${"long".repeat(30)}`);
  for (const list of ["History", "Metrics"]) {
    await button(page, list).click();
    await card(page, list).locator(".pick").first().waitFor();
    assert.deepEqual(await audit(page, list), []);
  }
});
