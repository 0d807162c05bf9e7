// Searches a whole time range, and so finds what the heat map, which shows one instant, does not.
import { useEffect } from "preact/hooks";
import { type Client, type Labels, containing, matchingWords, useLoad } from "../lib/api";
import { compareText, formatDate } from "../lib/format";
import { groupBy } from "../lib/math";
import { SHARE, gpuName, ledger, links, workloadName } from "../lib/model";
import { RUN_INFO } from "../lib/owners";
import { type Window, formatDuration } from "../lib/time";
import { href, navigate, param, setParams } from "../lib/url";
import { Card, Facts, Loaded } from "./layout";

/** The most results of each kind. */
const LIMIT = 12;

/** A shorter word would be part of many UUIDs and serial numbers by chance. */
const MIN_ID_LENGTH = 5;

type Result = { name: string; link: string };

/** Returns the results by the title of their kind. */
async function find(api: Client, words: string[], { range, end, live }: Window): Promise<Record<string, Result[]>> {
  /** Returns the holders of the most GPU time that have each word in one of the labels. */
  const owners = async (metric: string, by: string, names: string[]) => {
    const all = matchingWords(words, names, "{}", (match) => ledger(metric, match, by, range));
    const found = await api.query(`topk(${LIMIT + 1}, ${all})`, end);
    return found.sort((a, b) => b.value - a.value).map((s) => s.labels);
  };
  // These read only indexes, however many series match.
  const having = (metric: string, name: string) => {
    const matchers = words.map((word) => containing(name, word));
    return { "match[]": `${metric}{${matchers.join(", ")}}`, start: end - range, end, limit: 500 };
  };
  const series = async (metric: string, name: string, identity = name) => {
    const all = await api.post<Labels[]>("series", having(metric, name));
    const groups = groupBy(all, (l) => [l.cluster, l.namespace, l[identity]].join("\n"));
    return [...groups.values()].map(([labels]) => labels).sort((a, b) => compareText(a[name], b[name]));
  };
  const mayBeID = words.every((word) => word.length >= MIN_ID_LENGTH);
  const [teams, workloads, pods, nodes, uuids, serials, drivers, jobs] = await Promise.all([
    owners("team_seconds", "team", ["team"]),
    owners("workload_seconds", "cluster, team, workload", ["workload", "team", "user"]),
    series(SHARE, "pod", "workload"),
    series("varve:gpu_info", "node"),
    mayBeID ? series("varve:gpu_info", "uuid") : [],
    mayBeID ? series("varve:gpu_info", "serial", "uuid") : [],
    api.get<string[]>("label/driver/values", having("varve:gpu_info", "driver")),
    series(RUN_INFO, "job_name", "workload"),
  ]);
  api.warnings.delete("results truncated due to limit"); // The lists say so.

  const time = { range: formatDuration(range), end: live ? undefined : end };
  const toRun = (labels: Labels) => links.workload(labels, { ...time, zoom: "run" });
  const matchesWorkload = (pod: Labels) => words.every((word) => pod.workload?.toLowerCase().includes(word));
  const hasNamesake = (node: Labels) => nodes.some((other) => other !== node && other.node === node.node);
  return {
    Teams: teams.map((l) => ({ name: l.team, link: links.team(l) })),
    Workloads: workloads.map((l) => ({ name: workloadName(l), link: toRun(l) })),
    "Slurm jobs": jobs.map((l) => ({ name: `${l.job_name} (${l.workload})`, link: toRun(l) })),
    Pods: pods.filter((l) => !matchesWorkload(l)).map((l) => ({ name: l.pod, link: toRun(l) })),
    Nodes: nodes.map((l) => ({
      name: hasNamesake(l) ? `${l.node} (${l.cluster ?? "no cluster"})` : l.node,
      link: links.node(l),
    })),
    GPUs: uuids.map((l) => ({ name: gpuName(l), link: links.gpu(l) })),
    "Serial numbers": serials.map((l) => ({ name: `${l.serial} (${gpuName(l)})`, link: links.gpu(l) })),
    Drivers: drivers.map((driver) => ({ name: driver, link: href("inventory", { driver, end: time.end }) })),
  };
}

/** Returns the search box, followed by the results. */
const stops = () => [...document.querySelectorAll<HTMLElement>("[role=search] input, .found a")];

/** Moves the focus among the search box and the results with the arrow keys. Escape returns to the search box. */
export function moveThroughResults(event: KeyboardEvent) {
  const all = stops();
  const at = all.indexOf(event.target as HTMLElement);
  const next = { ArrowDown: at + 1, ArrowUp: at - 1, Escape: 0 }[event.key];
  if (next === undefined || next === at) return;
  event.preventDefault();
  all[next]?.focus();
}

export function Found({ words, window }: { words: string[]; window: Window }) {
  const load = useLoad((api) => find(api, words, window), [words, window]);
  const results = Object.values(load.data ?? {}).flat();
  // Enter in the search box sets this parameter, because the results may not have arrived yet.
  const wantsResult = param("go") && !load.loading;
  useEffect(() => {
    if (!wantsResult) return;
    setParams({ go: undefined }, "replaceState");
    const [box, first] = stops();
    if (results.length === 1) navigate(results[0].link);
    else (first ?? box).focus();
  }, [wantsResult]);
  if (!load.error && !results.length) return null;

  const list = (found: Result[]) =>
    found.length > 0 && (
      <div class="found" onKeyDown={moveThroughResults}>
        {found.slice(0, LIMIT).map(({ name, link }) => (
          <a href={link}>{name}</a>
        ))}
        {found.length > LIMIT && <span class="muted">and more</span>}
      </div>
    );
  return (
    <Card title="Found" note={`Since ${formatDate(window.end - window.range)}. Choose with ↑, ↓ and Enter.`}>
      <Loaded load={load} what="the results of the search">
        {(kinds) => <Facts facts={Object.fromEntries(Object.entries(kinds).map(([kind, all]) => [kind, list(all)]))} />}
      </Loaded>
    </Card>
  );
}
