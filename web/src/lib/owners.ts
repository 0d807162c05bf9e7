// Whose workload it is, and how to find one by any of its names.
import { type Client, type Labels, selector } from "./api";
import { compareText } from "./format";
import { SHARE, ledger } from "./model";
import { DAY, type Window, formatDuration } from "./time";

/** See deploy/examples/slurm/job-info.sh. Other exporters call the label job_name instead of name. */
export const JOB_INFO = "slurm_job_info";
export const JOB_NAME_LABELS = ["name", "job_name"];

export async function loadOwner(api: Client, labels: Labels, { range, end }: Window) {
  const seen = (series: string) => `max_over_time(${series}[${formatDuration(range)}])`;
  const job = selector({ job_id: labels.workload, cluster: labels.cluster ? [labels.cluster, ""] : undefined });
  const holders = `group by (namespace, pod, user) (${seen(SHARE + selector(labels))})`;
  const jobs = `group by (job_id, user, partition, ${JOB_NAME_LABELS}) (${seen(JOB_INFO + job)})`;
  const found = await api.query(`${holders} or ${jobs}`, end);
  const values = (...names: string[]) =>
    [...new Set(found.flatMap((s) => names.flatMap((name) => s.labels[name] ?? [])))].sort(compareText);
  return {
    name: values(...JOB_NAME_LABELS).join(", "),
    user: values("user").join(", "),
    partition: values("partition").join(", "),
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
  const longer = [7 * DAY, 30 * DAY, 365 * DAY].filter((range) => range > window.range);
  for (const range of [window.range, ...longer]) {
    const named = (label: string) =>
      `max_over_time(${JOB_INFO}${selector({ [label]: workload })}[${formatDuration(range)}])`;
    const query = `topk(100, group by (cluster, job_id) (${JOB_NAME_LABELS.map(named).join(" or ")}))`;
    const jobs = (await api.query(query, window.end)).map((s) => s.labels);
    const ids = jobs.flatMap((job) => job.job_id ?? []);
    // Each cluster numbers its own jobs.
    const isJob = (l: Labels) =>
      jobs.some((job) => job.job_id === l.workload && (job.cluster ?? l.cluster) === l.cluster);
    const match = selector({ cluster: cluster || undefined, team: team || undefined, workload: [workload, ...ids] });
    const all = await api.query(ledger("workload_seconds", match, "cluster, team, workload", range), window.end);
    const found = all.filter((s) => s.labels.workload === workload || isJob(s.labels));
    if (found.length) return { found, range };
  }
  return { found: [], range: window.range };
}
