// Picks a month, closes it with the command that the page prints, follows a verdict's refund, and saves the files.
import assert from "node:assert/strict";
import { execFileSync, execSync } from "node:child_process";
import { createHash } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { after, before } from "node:test";
import { PROMTOOL, VARVE, launchBrowser, settled, startVarve } from "./harness.js";
import { button, card, link, param, settlesAt, shows, testsOf } from "./page.js";

/** The picker offers the latest months, so these follow the clock. */
function monthsAgo(n) {
  const now = new Date();
  const date = new Date(Date.UTC(now.getUTCFullYear(), now.getUTCMonth() - n));
  const name = date.toLocaleString("en-US", { month: "long", year: "numeric", timeZone: "UTC" });
  return { id: date.toISOString().slice(0, 7), name, start: date / 1000 };
}
const [CHANGED, BILLING, DAMAGED] = [4, 3, 2].map(monthsAgo);

const ODD_TEAM = '../R&D: "Zürich"\\*';
const VERDICT = "verdict 3 by ada (BIOS update)";

/** Returns a sample of some GPUs at a minute of each of a month's first days. */
function samples(name, labels, gpus, { start }, minute, days = 12) {
  const pairs = Object.entries(labels).map(([name, value]) => `${name}=${JSON.stringify(value)}`);
  const timeOf = (day) => start + 86400 * day + 60 * minute;
  return Array.from({ length: days }, (_, day) => `varve:ledger_${name}{${pairs}} ${3600 * gpus} ${timeOf(day)}\n`);
}

const of = (team, state) => ({ cluster: "east", model: "H100", team, state });

const ledger = [CHANGED, BILLING, DAMAGED].flatMap((month) => [
  ...samples("team_seconds", of("robotics", "idle"), 8, month, 10),
  ...samples("team_seconds", of(ODD_TEAM, "busy"), 1, month, 10),
  ...samples("total_seconds", {}, month === DAMAGED ? 10 : 9, month, 10),
]);

/** Changes the closed month, and records the cause as a ruler does. */
const change = (labels, gpus, cause, days) => [
  ...samples("team_seconds", labels, gpus, CHANGED, 20, days),
  ...samples("team_changed_seconds", { ...labels, cause, statement: "1" }, gpus, CHANGED, 20, days),
];

// The small charges alone would fill the first page of the corrections.
const changes = [
  ...change(of("robotics", "idle"), -8, VERDICT, 2),
  ...change(of("robotics", "blocked"), 8, VERDICT, 2),
  ...change(of(ODD_TEAM, "busy"), 1, "late samples"),
  ...samples("total_seconds", {}, 1, CHANGED, 20),
];

// Each token is the name of its credential.
const credentials = Object.entries({
  admin: { tenants: ["*"], scopes: ["read", "admin"] },
  robotics: { tenants: ["acme"], scopes: ["read"], matchers: '{team="robotics"}' },
}).map(([name, grant]) => ({ name, token_sha256: createHash("sha256").update(name).digest("hex"), ...grant }));

let browser, varve, dir;
const uiTest = testsOf(() => ({ browser, varve }));

const shell = (command) => execSync(command, { env: { PATH: dirname(VARVE), VARVE_TOKEN: "admin" }, stdio: "pipe" });

function importAndStart(name, lines) {
  const run = (program, ...args) => execFileSync(program, args, { cwd: dir, stdio: "pipe" });
  writeFileSync(join(dir, `${name}.txt`), `${lines.join("")}# EOF\n`);
  run(PROMTOOL, "tsdb", "create-blocks-from", "openmetrics", "--max-block-duration=1000h", `${name}.txt`, name);
  const storage = `--storage.path=${join(dir, "data")}`;
  run(VARVE, "import", name, storage, "--tenant=acme");
  const args = [storage, "--auth.credentials-file=credentials.yaml", "--capacity.price=2", "--no-gpu.model"];
  return startVarve(args, { "credentials.yaml": JSON.stringify(credentials) });
}

before(async () => {
  dir = mkdtempSync(join(tmpdir(), "varve-billing-"));
  [browser, varve] = await Promise.all([launchBrowser(), importAndStart("ledger", ledger)]);
  shell(`varve billing close ${CHANGED.id} --url=${varve.url} --tenant=acme`);
  await varve.stop();
  varve = await importAndStart("changes", changes);
});
after(async () => {
  await Promise.all([browser?.close(), varve?.stop()]);
  rmSync(dir, { recursive: true });
});

const billingOf = ({ id }) => `capacity?tenant=acme&tab=billing&range=${id}`;
const bill = (page) => card(page, "Monthly bill");
const totals = (page) => card(page, "Corrections by cause");
const rowsOf = async (scope) => {
  const rows = await scope.locator("tbody tr").all();
  return Promise.all(rows.map(async (row) => (await row.locator("td").allTextContents()).join(" | ")));
};

async function press(page, control) {
  await control.focus();
  await page.keyboard.press("Enter");
}

async function save(page, control) {
  const [file] = await Promise.all([page.waitForEvent("download"), control.click()]);
  return { name: file.suggestedFilename(), text: readFileSync(await file.path(), "utf8") };
}

async function followVerdict(page) {
  const expected = [
    `${VERDICT} | ${CHANGED.id} | ${BILLING.id} | -32.00 | 32.00 | -16`,
    `late samples | ${CHANGED.id} | ${BILLING.id} | 24.00 | 0.00 | 12`,
  ];
  await page.goto(`./${billingOf(CHANGED)}`);
  await shows(bill(page), `${CHANGED.name} Closed`);
  await settlesAt(page, () => rowsOf(totals(page)), expected);

  await press(page, link(totals(page), BILLING.id));
  await shows(bill(page).locator("b"), BILLING.name);
  await settlesAt(page, () => rowsOf(totals(page)), expected);
  const visible = await rowsOf(card(page, "Billing corrections"));
  assert.equal(visible.filter((row) => row.includes("| team | -16.00")).length, 2);

  await press(page, link(totals(page), CHANGED.id));
  await shows(bill(page), `${CHANGED.name} Closed`);
}

uiTest("a verdict's total is found from either month", { path: billingOf(CHANGED) }, followVerdict);

const atEpoch = { path: "capacity?tenant=acme&end=1", timezoneId: "UTC" };
uiTest("bad input: a report that ends on the first day of Unix time", atEpoch, (page) =>
  shows(page.locator(".page-header"), "to Jan 1, 1970"),
);

uiTest("a team sees its own refund, and no checks", { path: billingOf(DAMAGED), token: "robotics" }, async (page) => {
  await shows(bill(page), `${DAMAGED.name} Open`);
  assert.doesNotMatch(await bill(page).innerText(), /varve billing|incomplete/);
  await page.goto(`./team?team=robotics&range=${CHANGED.id}`);
  const refund = `${VERDICT} | ${CHANGED.id} | ${BILLING.id} | -32.00 | 32.00 | -16`;
  await settlesAt(page, () => rowsOf(totals(page)), [refund]);
  const { name } = await save(page, button(totals(page), "CSV"));
  assert.equal(name, `correction-totals_${CHANGED.id}_team-robotics_restricted.csv`);
});

uiTest("a month is picked, and closed with its command", { path: "capacity?tenant=acme&tab=billing" }, async (page) => {
  await bill(page).getByLabel("Month").pressSequentially(DAMAGED.name);
  await shows(bill(page), `${DAMAGED.name} Cannot be closed The last closed month is ${CHANGED.id}`);
  assert.equal(param(page, "range"), DAMAGED.id);
  assert.equal(await page.getByLabel("Time range").inputValue(), DAMAGED.id);
  assert.equal(await bill(page).locator("pre").count(), 0);

  const close = async ({ id, name }, flags = "") => {
    const command = await bill(page).locator("pre.command").innerText();
    assert.equal(command, `varve billing close ${id}${flags} --url=${varve.url} --tenant=acme`);
    shell(command);
    await page.reload();
    await shows(bill(page), `${name} Closed`);
  };
  await press(page, link(bill(page), BILLING.name));
  await shows(bill(page), `${BILLING.name} Ready to close`);
  await shows(bill(page), /was not checked.*Teams are charged/);
  await close(BILLING);

  await page.goto(`./${billingOf(DAMAGED)}`);
  await shows(bill(page), "Needs --force The ledger is incomplete");
  await close(DAMAGED, " --force");
  await followVerdict(page); // A statement has the corrections now.
});

uiTest("files are named for their content", { path: billingOf(CHANGED) }, async (page) => {
  const nameOf = async (scope, text) => (await save(page, button(scope, text))).name;
  assert.equal(await nameOf(card(page, "Teams"), "CSV"), `teams_${CHANGED.id}.csv`);
  assert.equal(await nameOf(page, "Report"), `capacity_${CHANGED.id}.html`);

  await press(page, link(card(page, "Teams"), ODD_TEAM));
  await shows(page.locator("h1"), ODD_TEAM);
  const focus = await save(page, button(page, "FOCUS"));
  assert.equal(focus.name, `focus_${CHANGED.id}_team-R-D-Zürich.csv`);
  assert.match(focus.text, new RegExp(`,acme-${CHANGED.id}-1,.*Zürich`));
  assert.doesNotMatch(focus.text, /robotics/);

  await page.goto(`./capacity?tenant=acme&cluster=east&start=${CHANGED.id}-02&end=${CHANGED.id}-09`);
  await settled(page);
  await page.getByPlaceholder("Price per GPU-hour").pressSequentially("3\n");
  await shows(page.locator("main"), "This is an estimate");
  assert.equal(await nameOf(page, "FOCUS"), `estimate_focus_${CHANGED.id}-02-to-${CHANGED.id}-08_cluster-east.csv`);

  await page.goto("./capacity?tenant=acme&range=last-month");
  assert.equal(await nameOf(page, "Report"), `capacity_${monthsAgo(1).id}.html`);
  await page.goto(`./inventory?tenant=acme&cluster=east&end=${CHANGED.start}`);
  assert.equal(await nameOf(page, "CSV"), `inventory_${CHANGED.id}-01_cluster-east.csv`);
});
