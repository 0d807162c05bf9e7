// Searches a whole time range, and so finds what the heat map, which shows one instant, does not.
import { type Client, type Labels, containing, useLoad } from "../lib/api";
import { compareText, formatDate } from "../lib/format";
import { groupBy } from "../lib/math";
import { gpuName, ledger, links, workloadName } from "../lib/model";
import type { Window } from "../lib/time";
import { param } from "../lib/url";
import { Card, Facts, Loaded } from "./layout";

/** The most results of each kind. */
const LIMIT = 12;

/** A shorter word would be part of many UUIDs by chance. */
const MIN_UUID_LENGTH = 6;

async function find(api: Client, words: string[], { range, end }: Window) {
  /** Returns the holders of the most GPU time that have each word in one of the labels. */
  const owners = async (metric: string, by: string, names: string[]) => {
    const having = (word: string) => names.map((name) => ledger(metric, `{${containing(name, word)}}`, by, range));
    const all = words.map((word) => `(${having(word).join(" or ")})`).join(" and ");
    const found = await api.query(`topk(${LIMIT + 1}, ${all})`, end);
    return found.sort((a, b) => b.value - a.value).map((s) => s.labels);
  };
  // This reads only indexes, however many GPUs match.
  const hardware = async (name: string) => {
    const match = `varve:gpu_info{${words.map((word) => containing(name, word)).join(", ")}}`;
    const series = await api.post<Labels[]>("series", { "match[]": match, start: end - range, end, limit: 500 });
    const distinct = [...groupBy(series, (l) => `${l.cluster}\n${l[name]}`).values()].map(([labels]) => labels);
    return distinct.sort((a, b) => compareText(a[name], b[name]));
  };
  const [teams, workloads, nodes, gpus] = await Promise.all([
    owners("team_seconds", "team", ["team"]),
    owners("workload_seconds", "cluster, team, workload", ["workload", "team", "user"]),
    hardware("node"),
    words.every((word) => word.length >= MIN_UUID_LENGTH) ? hardware("uuid") : [],
  ]);
  api.warnings.delete("results truncated due to limit"); // The lists say so.
  return { teams, workloads, nodes, gpus };
}

export function Found({ words, window }: { words: string[]; window: Window }) {
  const load = useLoad((api) => find(api, words, window), [words, window]);
  if (!load.error && !Object.values(load.data ?? {}).some((found) => found.length)) return null;
  const time = { range: param("range", "1d"), end: param("end") };
  const list = (found: Labels[], name: (l: Labels) => string, link: typeof links.gpu) =>
    found.length > 0 && (
      <div class="found">
        {found.slice(0, LIMIT).map((labels) => (
          <a href={link(labels, time)}>{name(labels)}</a>
        ))}
        {found.length > LIMIT && <span class="muted">and more</span>}
      </div>
    );
  return (
    <Card title="Found" note={`In the time range from ${formatDate(window.end - window.range)}`}>
      <Loaded load={load} what="the results of the search">
        {({ teams, workloads, nodes, gpus }) => (
          <Facts
            facts={{
              Teams: list(teams, (l) => l.team, links.team),
              Workloads: list(workloads, workloadName, (l) => links.workload(l, { ...time, zoom: "run" })),
              Nodes: list(nodes, (l) => l.node, links.node),
              GPUs: list(gpus, gpuName, links.gpu),
            }}
          />
        )}
      </Loaded>
    </Card>
  );
}
