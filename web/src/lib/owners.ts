// Whose workload it is, and how to find one by any of its names.
import { type Client, type Labels, selector } from "./api";
import { compareText } from "./format";
import { SHARE, ledger } from "./model";
import { DAY, type Window, formatDuration } from "./time";

/** It has a Slurm job's name and partition. Unlike Slurm's own series, it has the labels that a team's token needs. */
export const RUN_INFO = "varve:run_info_timestamp_seconds";

export async function loadOwner(api: Client, labels: Labels, { range, end }: Window) {
  const seen = (series: string) => `max_over_time(${series}[${formatDuration(range)}])`;
  const holders = `group by (namespace, pod, user) (${seen(SHARE + selector(labels))})`;
  const jobs = `group by (job_name, job_queue) (${seen(RUN_INFO + selector(labels))})`;
  const found = await api.query(`${holders} or ${jobs}`, end);
  const values = (name: string) => [...new Set(found.flatMap((s) => s.labels[name] ?? []))].sort(compareText);
  return {
    name: values("job_name").join(", "),
    user: values("user").join(", "),
    partition: values("job_queue").join(", "),
    namespaces: values("namespace"),
    pods: values("pod"),
  };
}

export type Owner = Awaited<ReturnType<typeof loadOwner>>;

/**
 * Returns the workloads of a name, which may also be that of a Slurm job, in any cluster and team that the labels leave
 * open. It looks further back until it finds some, and returns that range too.
 */
export async function findWorkloads(api: Client, { cluster, team, workload }: Labels, window: Window) {
  const longest = await api.lookback(365 * DAY);
  const longer = [7 * DAY, 30 * DAY].filter((range) => range < longest).concat(longest);
  for (const range of [window.range, ...longer.filter((range) => range > window.range)]) {
    const named = `max_over_time(${RUN_INFO}${selector({ job_name: workload })}[${formatDuration(range)}])`;
    const query = `topk(100, max by (cluster, workload) (${named}))`;
    const jobs = (await api.query(query, window.end)).map((s) => s.labels);
    const ids = jobs.flatMap((job) => job.workload ?? []);
    // Each cluster numbers its own jobs.
    const isJob = (l: Labels) => jobs.some((job) => job.workload === l.workload && job.cluster === l.cluster);
    const match = selector({ cluster: cluster || undefined, team: team || undefined, workload: [workload, ...ids] });
    const all = await api.query(ledger("workload_seconds", match, "cluster, team, workload", range), window.end);
    const found = all.filter((s) => s.labels.workload === workload || isJob(s.labels));
    if (found.length) return { found, range };
  }
  return { found: [], range: Math.max(window.range, longest) };
}
