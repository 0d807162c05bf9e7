import { DownloadButton, FilterChips, Search, TimePicker, searchWords } from "../components/controls";
import { Badge, Card, Loaded, PageHeader } from "../components/layout";
import { NoRows, Shortened, wantsAllRows } from "../components/lists";
import { columns } from "../components/panels";
import { Table } from "../components/table";
import { Client, type Labels, type Sample, matchingWords, selector, useLoad, useSession } from "../lib/api";
import { csvCell } from "../lib/csv";
import { compareText, fileName, format, isoTime, plural } from "../lib/format";
import { FAULT, compareLocations } from "../lib/model";
import { total } from "../lib/overview";
import { DAY, setWindow, useWindow } from "../lib/time";
import { param, withParams } from "../lib/url";

const MAX_ROWS = 5000;
const FIELDS = ["cluster", "rack", "node", "gpu", "uuid", "vendor", "model", "driver", "serial", "pci_bus_id"];
const FILTERS = ["cluster", "rack", "model", "driver"];

/** Stands for an absent label, also in the URL, which omits empty parameters. */
const UNKNOWN = "Not exported";

/** Returns the expression of the GPUs that pass the page's filters. */
function selectedGPUs() {
  const filters = FILTERS.filter((name) => param(name));
  const labels = Object.fromEntries(filters.map((name) => [name, param(name) === UNKNOWN ? "" : param(name)]));
  const match = selector(labels);
  const info = (match: string) => `varve:gpu_info${match}`;
  // A word finds a health only by its beginning, because "unhealthy" contains "healthy".
  const byHealth = (word: string) => {
    if ("healthy".startsWith(word)) return ` or (${info(match)} unless on (uuid) ${FAULT})`;
    return " unhealthy or missing".includes(` ${word}`) ? ` or ${faulty(info(match))}` : "";
  };
  const sets = searchWords().map((word) => `(${matchingWords([word], FIELDS, match, info)}${byHealth(word)})`);
  return `(${sets.join(" and ") || info(match)})`;
}

const faulty = (gpus: string) => `(${gpus} and on (uuid) ${FAULT})`;

/** Gives each GPU the value 1 if it is healthy, and otherwise 0. */
const withHealth = (gpus: string, all = gpus) => `0 * ${faulty(gpus)} or on (uuid) ${all}`;

async function loadInventory(api: Client, gpus: string, time: number, wantsAll: boolean) {
  const sample = `bottomk(${MAX_ROWS}, ${withHealth(gpus, `topk(${MAX_ROWS}, ${gpus})`)})`;
  const [groups, faults, some] = await Promise.all([
    api.query(`count by (model, driver) (${gpus})`, time),
    api.query(`count by (model, driver) (${faulty(gpus)})`, time),
    api.query(wantsAll ? withHealth(gpus) : sample, time),
  ]);
  groups.sort((a, b) => compareText(a.labels.model, b.labels.model) || b.value - a.value);
  some.sort((a, b) => a.value - b.value || compareLocations(a.labels, b.labels));
  const faultsOf = ({ model, driver }: Labels) =>
    total(faults.filter((s) => s.labels.model === model && s.labels.driver === driver));
  return { groups, faultsOf, some };
}

function nameOfCSV(time: number) {
  const filters = [...FILTERS, "q"].filter((name) => param(name)).map((name) => `${name}-${param(name)}`);
  return `${fileName("inventory", isoTime(time).slice(0, 10), ...filters)}.csv`;
}

async function exportCSV(gpus: string, time: number) {
  const api = new Client();
  const rows = await api.query(withHealth(gpus), time);
  if (api.warnings.size) throw new Error(`The list may be incomplete: ${[...api.warnings].join("; ")}`);
  rows.sort((a, b) => compareLocations(a.labels, b.labels));
  const lines = rows.map(({ labels, value }) => [...FIELDS.map((name) => csvCell(labels[name])), value]);
  return new Blob([[...FIELDS, "healthy"], ...lines].map((cells) => `${cells.join(",")}\n`));
}

export function InventoryPage() {
  const window = useWindow(2 * DAY);
  const gpus = selectedGPUs();
  const wantsAll = wantsAllRows("gpus");
  const load = useLoad((api) => loadInventory(api, gpus, window.end, wantsAll), [gpus, window.end, wantsAll]);
  const none = useSession().matchers.length ? "None that this credential may see." : "No GPU matches at this time.";
  const empty = <NoRows text={none} filters={["q", ...FILTERS]} />;
  const column = (title: string, name: string) => ({ title, value: (s: Sample) => s.labels[name] });
  const groupColumn = (title: string, name: string) => ({
    title,
    value: (s: Sample) => s.labels[name] ?? UNKNOWN,
    link: (s: Sample) => withParams({ model: s.labels.model ?? UNKNOWN, [name]: s.labels[name] ?? UNKNOWN }),
  });
  return (
    <>
      <PageHeader title="Inventory" below={load.data && plural(total(load.data.groups), "GPU")}>
        <FilterChips names={FILTERS} />
        <Search label="Filter" placeholder="Node, serial number or driver" />
        <TimePicker window={window} onChange={setWindow} instant />
        <DownloadButton file={nameOfCSV(window.end)} text="CSV" content={() => exportCSV(gpus, window.end)} />
      </PageHeader>
      <Loaded load={load} what="the inventory">
        {({ groups, faultsOf, some }) => (
          <>
            <Card title="Models and drivers">
              <Table
                id="groups"
                rows={groups}
                empty={empty}
                columns={[
                  groupColumn("Model", "model"),
                  groupColumn("Driver", "driver"),
                  { title: "GPUs", unit: "number", bar: "busy", value: (s) => s.value },
                  { title: "Unhealthy or missing", unit: "number", value: (s) => faultsOf(s.labels) },
                ]}
              />
            </Card>
            <Card title="GPUs">
              {some.length < total(groups) && (
                <Shortened id="gpus" text={`This is a sample of ${format(some.length)}, the unhealthy ones first.`} />
              )}
              <Table
                id="gpus"
                rows={some}
                limit={20}
                empty={empty}
                columns={[
                  columns.gpu,
                  {
                    title: "Health",
                    value: (s) => (s.value ? "Healthy" : "Unhealthy or missing"),
                    render: (s) => (s.value ? undefined : <Badge tone="bad">Unhealthy or missing</Badge>),
                  },
                  column("Cluster", "cluster"),
                  column("Rack", "rack"),
                  column("Model", "model"),
                  column("Driver", "driver"),
                  column("Serial number", "serial"),
                  column("UUID", "uuid"),
                ]}
              />
            </Card>
          </>
        )}
      </Loaded>
    </>
  );
}
