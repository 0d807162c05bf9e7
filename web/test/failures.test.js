// Checks the commands that a failure's page suggests. It needs no browser.
import assert from "node:assert/strict";
import { test } from "node:test";
import { buildSync } from "esbuild";

// The modules use these while they load.
globalThis.addEventListener = () => {};
globalThis.location = new URL("http://localhost/");
globalThis.localStorage = { getItem: () => null };

const entryPoints = [`${import.meta.dirname}/../src/lib/failures.ts`];
const [bundle] = buildSync({ entryPoints, bundle: true, format: "esm", write: false }).outputFiles;
const { verdictCommand } = await import(`data:text/javascript,${encodeURIComponent(bundle.text)}`);

const failure = {
  cluster: "east",
  window: { end: 600 },
  losses: [{ labels: { namespace: "ml", workload: "train" } }],
  reasons: [{ labels: { source: "operator", reason: "storage" } }],
};
const commandFor = (labels) => verdictCommand(failure, { labels, start: 60, end: 120 }, "acme");

test("a declared failure is withdrawn", () => {
  assert.deepEqual(commandFor({ cause: "storage" }).split("\n"), [
    "varve gpu verdicts --url=http://localhost --tenant=acme",
    "varve gpu verdict --withdraw --url=http://localhost --tenant=acme --cluster=east " +
      "--namespace=ml --workload=train --start=START --end=END",
  ]);
});

test("a failure with a cause of its own needs a verdict", () => {
  assert.match(commandFor({ cause: "xid 79", node: "n1" }), /--node=n1 .* --verdict=no-failure/);
});
