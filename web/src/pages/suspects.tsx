// Shows the ranking of /api/v1/gpu/suspects; see gpu/capacity/report/suspects.go.
import { Search, searchFilter } from "../components/controls";
import { Badge, Card, Loaded, Notice, PageHeader } from "../components/layout";
import { NoRows } from "../components/lists";
import { type Column, Table } from "../components/table";
import { type Sample, useLoad } from "../lib/api";
import { formatDate, formatTime } from "../lib/format";
import { during, faultName, links } from "../lib/model";
import { MINUTE, parseTime, useNow } from "../lib/time";

interface Suspect {
  rank: number;
  cluster: string;
  node: string;
  episodes: { id: string; start: string; end: string; reasons: string }[];
  blockedGpuHours: number;
  linkFlaps: number;
  slowHours: number;
  faults: string[];
  alerts: string[];
}

interface Suspects {
  start: string;
  end: string;
  nodes: Suspect[];
  notes: string[];
}

const RANKING =
  "By fault episodes, then by the latest of them, then by each further column. GPUs that fail together count once. " +
  "On a real fleet, a quarter of the first twenty failed again within 30 days.";

const fault = (text: string) => faultName({ reason: text, xid: text.match(/^xid (\d+)$/)?.[1] ?? "" });
const textsOf = (n: Suspect) => [n.node, n.cluster, ...n.faults.map(fault), ...n.alerts, ...n.episodes];

export function SuspectsPage() {
  const now = useNow(5 * MINUTE);
  const matches = searchFilter();
  const load = useLoad(
    async (api) => {
      const suspects = await api.get<Suspects>("gpu/suspects");
      const query = 'group by (cluster, node, alertname) (ALERTS{alertstate="firing", severity="critical"})';
      return { ...suspects, critical: await api.query(query, now) };
    },
    [now],
  );
  return (
    <>
      <PageHeader
        title="Suspect nodes"
        below={load.data && `Evidence of the 28 days since ${formatDate(parseTime(load.data.start))}`}
      >
        <Search label="Filter" placeholder="Node, fault or alert" />
      </PageHeader>
      <Loaded load={load} what="the suspect nodes">
        {(suspects) => (
          <>
            {suspects.notes.map((note) => (
              <Notice>{note}</Notice>
            ))}
            <Card title="Ranking" note={RANKING}>
              <Table
                id="suspects"
                columns={columnsOf(suspects)}
                rows={suspects.nodes.filter((n) => matches(() => textsOf(n)))}
                limit={25}
                empty={
                  <NoRows
                    text={suspects.nodes.length ? "No node matches." : "There is no evidence against any node."}
                  />
                }
              />
            </Card>
          </>
        )}
      </Loaded>
    </>
  );
}

function columnsOf({ start, end, nodes, critical }: Suspects & { critical: Sample[] }): Column<Suspect>[] {
  const page = ({ cluster, node }: Suspect) => links.node({ cluster, node }, during(parseTime(start), parseTime(end)));
  const severalClusters = new Set(nodes.map((n) => n.cluster)).size > 1;
  const isCritical = (n: Suspect, name: string) =>
    critical.some(({ labels: l }) => l.alertname === name && l.node === n.node && (l.cluster ?? "") === n.cluster);
  return [
    { title: "Rank", value: (n) => n.rank },
    { title: "Node", value: (n) => n.node, link: (n) => page(n) },
    { title: "Cluster", value: (n) => (severalClusters ? n.cluster : undefined) },
    { title: "Episodes", unit: "number", bar: "unhealthy", value: (n) => n.episodes.length },
    { title: "Blocked", caption: "GPU-hours", unit: "number", value: (n) => n.blockedGpuHours },
    { title: "Link flaps", unit: "number", value: (n) => n.linkFlaps },
    { title: "Slow", caption: "hours", unit: "number", value: (n) => n.slowHours },
    {
      title: "Wrong now",
      value: (n) => [...n.faults, ...n.alerts].join(),
      render: (n) => (
        <div class="evidence">
          {n.faults.map((text) => (
            <Badge tone="bad">{fault(text)}</Badge>
          ))}
          {n.alerts.map((name) => (
            <Badge tone={isCritical(n, name) ? "bad" : "warning"}>{name}</Badge>
          ))}
        </div>
      ),
    },
    {
      title: "Latest episodes",
      value: (n) => n.episodes.at(-1)?.start,
      render: (n) => (
        <div class="evidence">
          {n.episodes
            .toReversed()
            .slice(0, 5)
            .map((e) => (
              <span>
                <a href={links.failure(e.id)}>{formatTime(parseTime(e.start))}</a>{" "}
                <span class="muted">{e.reasons}</span>
              </span>
            ))}
        </div>
      ),
    },
  ];
}
