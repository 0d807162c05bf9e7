// Checks the commands that a failure's page suggests. It needs no browser.
import assert from "node:assert/strict";
import { test } from "node:test";
import { buildSync } from "esbuild";

// The modules use these while they load.
globalThis.addEventListener = () => {};
globalThis.document = {};
globalThis.history = {};
globalThis.ResizeObserver = class {
  observe() {}
  disconnect() {}
};
globalThis.location = new URL("http://localhost/");
globalThis.localStorage = { getItem: () => null };

const entryPoints = [`${import.meta.dirname}/../src/lib/failures.ts`];
const [bundle] = buildSync({ entryPoints, bundle: true, format: "esm", write: false }).outputFiles;
const failures = await import(`data:text/javascript,${encodeURIComponent(bundle.text)}`);

const failure = {
  cluster: "east",
  window: { end: 600 },
  losses: [{ labels: { namespace: "ml", workload: "train" } }],
  reasons: [{ labels: { source: "operator", reason: "storage" } }],
};
const recordOf = (labels) => ({ labels, start: 60, end: 120 });

test("a declared failure is withdrawn with the range of its verdict", () => {
  const own = {
    verdict: "failure",
    cluster: "east",
    namespace: "ml",
    workload: "train",
    start: "1970-01-01T00:01:00Z",
    end: "1970-01-01T00:09:00Z",
  };
  const others = [
    { ...own, workload: "eval" },
    { ...own, cluster: undefined },
    { ...own, start: "1970-01-01T00:05:00Z" },
    { ...own, verdict: "no-failure" },
    { ...own, endedBy: own },
  ];
  assert.equal(failures.findDeclaration([own, ...others], failure, recordOf({})), own);
  assert.equal(
    failures.withdrawCommand(own, "acme"),
    "varve gpu verdict --withdraw --url=http://localhost --tenant=acme --cluster=east " +
      "--namespace=ml --workload=train --start=1970-01-01T00:01:00Z --end=1970-01-01T00:09:00Z",
  );
});

test("a failure with a cause of its own needs a verdict", () => {
  const command = failures.dismissCommand(failure, recordOf({ cause: "xid 79", node: "n1" }), "acme");
  assert.match(command, /--node=n1 .* --verdict=no-failure/);
});
