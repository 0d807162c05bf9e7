// Searches a whole time range, and so finds what the heat map, which shows one instant, does not.
import { useEffect } from "preact/hooks";
import { alertSearch } from "../lib/alerts";
import { type Client, type Labels, type Load, also, containing, matchingWords, selector } from "../lib/api";
import { startOf } from "../lib/failures";
import { compareText, formatDate } from "../lib/format";
import { groupBy } from "../lib/math";
import { SHARE, firingAlerts, gpuName, ledger, links, subjectOf, workloadName } from "../lib/model";
import { RUN_INFO } from "../lib/owners";
import { jobName, runStates } from "../lib/runs";
import { hasWords, wholeNumber, wordsOf } from "../lib/search";
import { DAY, HOUR, type Window, formatDuration } from "../lib/time";
import { href, navigate, param, setParams } from "../lib/url";
import { Card, Facts, Loaded } from "./layout";

/** The most results of each kind. */
const LIMIT = 12;

/** The most series that are read for one kind. */
const MAX_SERIES = 500;

/** A shorter word would be part of many UUIDs and serial numbers by chance. */
const MIN_ID_LENGTH = 5;

/** What these labels name has results of its own, which its alerts would only repeat. */
const SUBJECTS = "cluster rack node gpu uuid model serial driver team namespace workload pod user".split(" ");

/** A topic, such as an alert's name, opens only if typed whole, since "idle" is rather meant to filter the GPUs. */
type Result = { name: string; link: string; cluster?: string; isTopic?: boolean };
type Kinds = Record<string, Result[]>;

/** Returns the alerts that fire at the end of a window and have each word in some label. */
async function findFiring(api: Client, typed: string[], window: Window) {
  const { words, names } = await alertSearch(api, typed, window);
  const found = await api.query(`topk(${MAX_SERIES}, ${matchingWords(words, names, "{}", firingAlerts)})`, window.end);
  const subjectsOf = (l: Labels) => SUBJECTS.map((name) => l[name]);
  return found.map((s) => s.labels).filter((l) => !hasWords(words, subjectsOf(l)));
}

/** Returns the results by the title of their kind. */
export async function find(api: Client, words: string[], window: Window): Promise<Kinds> {
  if (!words.length) return {};
  const { range, end, live } = window;
  /** Returns the largest series of an expression that have each word in one of the labels. */
  const largest = async (names: string[], expr: (match: string) => string, match = "{}") => {
    const found = await api.query(`topk(${LIMIT + 1}, ${matchingWords(words, names, match, expr)})`, end);
    return found.sort((a, b) => b.value - a.value).map((s) => s.labels);
  };
  const byWorkload = "cluster, team, workload";
  const lastSeen = (match: string) =>
    `topk by (cluster, workload) (1, max_over_time(${RUN_INFO}${match}[${formatDuration(range)}]))`;
  /** The workload of a Slurm job is its number, so this adds the job's name. */
  const withJobNames = async (all: Labels[]) => {
    const ofAll = also(selector({ workload: all.map((l) => l.workload ?? "") }), 'job_name!=""');
    const named = all.length ? (await api.query(lastSeen(ofAll), end)).map((s) => s.labels) : [];
    return all.map((l) => ({ ...named.find((job) => job.cluster === l.cluster && job.workload === l.workload), ...l }));
  };
  // These read only indexes, however many series match.
  const index = words.find(wholeNumber);
  const having = (metric: string, name: string, wanted = words, ...more: string[]) => {
    const matchers = [...wanted.map((word) => containing(name, word)), ...more];
    return { "match[]": `${metric}{${matchers.join(", ")}}`, start: end - range, end, limit: MAX_SERIES };
  };
  const series = async (metric: string, name: string, identity = name, ...more: string[]) => {
    let all = await api.post<Labels[]>("series", having(metric, name, words, ...more));
    // A result's name begins with this label, but can go on with others, as in "node-3 / 3" and "n1 (east)".
    if (!all.length && words.length > 1) {
      all = await api.post<Labels[]>("series", having(metric, name, [words[0]], ...more));
      if (all.length === MAX_SERIES) api.warnings.add("Results may be missing. Begin with a more specific word.");
    }
    const matching = all.filter(({ __name__: _, ...labels }) => hasWords(words, [labels]));
    const groups = groupBy(matching, (l) => [l.cluster, l.namespace, l[identity]].join("\n"));
    return [...groups.values()].map(([labels]) => labels).sort((a, b) => compareText(a[name], b[name]));
  };
  const mayBeID = words[0].length >= MIN_ID_LENGTH;
  // An ID says when its failure began, which can be before the time range.
  const failedAt = startOf(words[0]);
  const ofFailures = having("", "failure", words, '__name__=~"varve:ledger_failure_.+"');
  const itsTime = Number.isNaN(failedAt) ? {} : { start: failedAt - HOUR, end: failedAt + DAY };
  // Spend is recorded only on the hour.
  const ofDepartments = { ...having("varve:department_spend", "department"), start: end - range - HOUR };
  const ofAlerts = having("", "alertname", words, '__name__=~"ALERTS|ALERTS_FOR_WORKLOAD"', 'alertstate="firing"');
  const [teams, workloads, jobs, pods, nodes, slots, uuids, serials, drivers, failures, ...more] = await Promise.all([
    largest(["team"], (match) => ledger("team_seconds", match, "team", range)),
    largest(["workload", "team", "user", "cluster"], (match) =>
      ledger("workload_seconds", match, byWorkload, range),
    ).then(withJobNames),
    largest(["job_name", "workload", "team", "cluster"], lastSeen, '{job_name!=""}'),
    series(SHARE, "pod", "workload"),
    series("varve:gpu_info", "node"),
    index ? series("varve:gpu_info", "node", "uuid", containing("gpu", index)) : [],
    mayBeID ? series("varve:gpu_info", "uuid") : [],
    mayBeID ? series("varve:gpu_info", "serial", "uuid") : [],
    api.get<string[]>("label/driver/values", having("varve:gpu_info", "driver")),
    mayBeID ? api.get<string[]>("label/failure/values", { ...ofFailures, ...itsTime }) : [],
    api.get<string[]>("label/department/values", ofDepartments),
    api.get<string[]>("label/alertname/values", ofAlerts),
    findFiring(api, words, window),
  ]);
  const [departments, alertNames, firing] = more;
  api.warnings.delete("results truncated due to limit"); // The lists say so.

  const time = { range: formatDuration(range), end: live ? undefined : end };
  const toRun = (l: Labels) => ({ link: links.workload(l, { ...time, zoom: "run" }), cluster: l.cluster });
  const toGPU = (l: Labels) => ({ link: links.gpu(l), cluster: l.cluster });
  const toHistory = (q: string) => href("alerts", { tab: "history", q, ...time });
  const toAlert = (l: Labels) => {
    const { name, link = toHistory(l.alertname) } = subjectOf(l) ?? {};
    return { name: name ? `${l.alertname} (${name})` : l.alertname, link, cluster: l.cluster };
  };
  const jobOf = (l: Labels) => jobName({ name: l.job_name, workload: l.workload })!;
  const states = Object.entries(runStates).filter(([, title]) => words.every((word) => wordsOf(title).includes(word)));
  const kinds: Kinds = {
    Failures: failures.map((id) => ({ name: id, link: links.failure(id) })),
    Departments: departments.map((name) => ({ name, link: href("capacity", { tab: "billing", department: name }) })),
    Teams: teams.map((l) => ({ name: l.team, link: links.team(l) })),
    Workloads: workloads.map((l) => ({ name: workloadName({ ...l, workload: jobOf(l) }), ...toRun(l) })),
    "Slurm jobs": jobs.filter((l) => !hasWords(words, [l.team])).map((l) => ({ name: jobOf(l), ...toRun(l) })),
    Pods: pods.filter((l) => !hasWords(words, [l.workload, l.team])).map((l) => ({ name: l.pod, ...toRun(l) })),
    Nodes: nodes.map((l) => ({ name: l.node, link: links.node(l), cluster: l.cluster })),
    GPUs: [...slots, ...uuids].map((l) => ({ name: gpuName(l), ...toGPU(l) })),
    "Serial numbers": serials.map((l) => ({ name: `${l.serial} (${gpuName(l)})`, ...toGPU(l) })),
    Drivers: drivers.map((driver) => ({ name: driver, link: href("inventory", { driver, end: time.end }) })),
    "Job states": states.map(([state, name]) => ({ name, link: href("jobs", { state, ...time }), isTopic: true })),
    "Alert history": alertNames.map((name) => ({ name, link: toHistory(name), isTopic: true })),
    "Firing alerts": firing.map(toAlert),
  };
  return Object.fromEntries(Object.entries(kinds).map(([kind, results]) => [kind, results.map(withCluster)]));
}

/** Tells a result from its namesakes in other clusters. */
function withCluster(result: Result, _: number, all: Result[]) {
  const hasNamesake = all.some(({ name, cluster }) => name === result.name && cluster !== result.cluster);
  return hasNamesake ? { ...result, name: `${result.name} (${result.cluster ?? "no cluster"})` } : result;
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

export function Found({ load, words, window }: { load: Load<Kinds>; words: string[]; window: Window }) {
  const results = Object.values(load.data ?? {}).flat();
  // Enter in the search box sets this parameter, because the results may not have arrived yet.
  const wantsResult = param("go") && !load.loading;
  useEffect(() => {
    if (!wantsResult) return;
    setParams({ go: undefined }, "replaceState");
    const [box, first] = stops();
    const exact = results.filter(({ name }) => wordsOf(name).join() === words.join());
    const [target, ...others] = new Set((exact.length ? exact : results).map(({ link }) => link));
    const isClear = !others.length && (exact.length > 0 || !results.some(({ isTopic }) => isTopic));
    if (target && isClear) navigate(target);
    else (first ?? box).focus();
  }, [wantsResult]);
  if (!load.error && !results.length && !load.warnings.length) return null;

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
