// Queries for more GPUs than the fleet page can show singly. None of them returns a series for each GPU.
//
// The expressions are sets of GPUs: "and on (uuid)" intersects two sets, and "unless on (uuid)" subtracts one. For
// example, the idle GPUs are:
//
//   varve:gpu_utilization_ratio < 0.05
//     unless on (uuid) varve:gpu_fault_timestamp_seconds
//     unless on (uuid) varve:ledger_gpu_seconds{state=~"stalled|blocked|unavailable"}
//     and on (uuid) varve:gpu_workload_share_ratio
//
// Such a set is narrowed to the page's filter, and then aggregated by rack or node. The parameter m is always a
// selector's braces, such as {cluster="a"}.
import { type Client, type Labels, type Sample, also, containing, selector } from "./api";
import { groupBy, max, sum } from "./math";
import {
  BOOKED,
  BUSY_RATIO,
  FAULT,
  LEDGER,
  type Reading,
  SHARE,
  Snapshot,
  type Severity,
  type State,
  type Totals,
  WAITING,
  alertsOf,
  firingAlerts,
  compareLocations,
  hotGPUs,
  nearby,
  nodeKey,
  reading,
  reasons,
  severityOf,
  states as stateNames,
  withStart,
} from "./model";
import { RUN_INFO } from "./owners";
import { hasWords } from "./search";

export interface Filter {
  cluster?: string;
  rack?: string;
  team?: string;
  state?: State;
  /** The words of a search, in lower case. */
  words?: string[];
}

/** The GPUs of a rack, a node or a cluster. */
export interface Group {
  labels: Labels;
  gpus: number;
  /** The first preview counts only the unhealthy GPUs. */
  states: Partial<Record<State, number>> & { unhealthy: number };
  /** How many of the GPUs in the state unknown do not report. */
  missing: number;
  /** The number of firing alerts. */
  alerts: Record<Severity, number>;
  /** The mean utilization and power, and the highest temperature. */
  utilization?: number;
  power?: number;
  temperature?: number;
  /** The GPUs' worth that each team holds. */
  teams?: Sample[];
}

/** Counts the GPUs that have a utilization and no fault. */
export const workingGPUs = ({ states }: Group) =>
  sum([states.busy, states.idle, states.stalled, states.blocked, states.free]);

export interface Summary {
  groups: Group[];
  totals: Totals;
}

/** The most rows that a table gets, unless it wants all. */
export const MAX_ROWS = 500;

/** Likewise, the most alerts of one name that are listed singly. */
export const MAX_ALERTS = 5;

const LOCATION = "cluster, rack, node, gpu, uuid";

/** Returns an expression, given the braces for its selectors. */
type Expr = (match: string) => string;

const greatest = (expr: string, wantsAll: boolean) => (wantsAll ? expr : `topk(${MAX_ROWS}, ${expr})`);

export const total = (samples: Sample[]) => sum(samples.map((s) => s.value)) || 0;

/** Reads the GPUs that pass a filter at one time. */
export class Overview {
  private labels: Partial<Labels>;
  private match: string;
  /** Sets of GPUs, for the parts of the filter that a selector cannot express. */
  private conditions: string[];

  constructor(
    private api: Client,
    { cluster, rack, team, state, words = [] }: Filter,
    private time: number,
    private restricted: boolean,
  ) {
    this.labels = { cluster, rack };
    this.match = selector(this.labels);
    this.conditions = words.map((word) => this.search(word));
    if (state) this.conditions.push(this.states[state](this.match));
    if (team) this.conditions.push(SHARE + selector({ ...this.labels, team }));
  }

  /** Keeps those GPUs of an expression that meet all conditions. */
  private narrow = (expr: string) => [expr, ...this.conditions].map((e) => `(${e})`).join(" and on (uuid) ");
  private query = (query: string) => this.api.query(query, this.time);

  private inventory: Expr = (m) =>
    `varve:gpu_info${m}${this.restricted ? ` or on (uuid) group by (${LOCATION}) (${SHARE}${m})` : ""}`;
  private read = (name: string, m: string) =>
    this.restricted ? `(${reading(name, m, LOCATION, true)})` : `varve:gpu_${name}${m}`;
  /** The utilization of the GPUs without a fault. test is a comparison such as "< 0.05", or empty. */
  private working = (m: string, test: string) =>
    `${this.read("utilization_ratio", m)} ${test} unless on (uuid) ${FAULT}${m}`;
  private missing: Expr = (m) => FAULT + also(m, 'reason="missing"');
  /** The GPUs that the ledger has in one of the states. */
  private booked = (m: string, states: State[]) => LEDGER + also(m, `state=~"${states.join("|")}"`);
  private waiting = (m: string, states: State[]) =>
    `group by (${LOCATION}) (${this.booked(m, states)}) unless on (uuid) ${FAULT}${m}`;
  private inService = (expr: string, m: string) => `${expr} unless on (uuid) ${this.booked(m, ["unavailable"])}`;
  /** Like working, without the GPUs that are stalled, blocked or unavailable. */
  private running = (m: string, test: string) => `${this.working(m, test)} unless on (uuid) ${this.booked(m, BOOKED)}`;

  /** The GPUs in each state, as in a Snapshot. */
  private states: Record<State, Expr> = {
    busy: (m) => this.running(m, `>= ${BUSY_RATIO}`),
    idle: (m) => `${this.running(m, `< ${BUSY_RATIO}`)} and on (uuid) ${SHARE}${m}`,
    stalled: (m) => this.waiting(m, ["stalled"]),
    blocked: (m) => this.waiting(m, ["blocked"]),
    free: (m) => `${this.running(m, `< ${BUSY_RATIO}`)} unless on (uuid) ${SHARE}${m}`,
    unavailable: (m) =>
      `group by (${LOCATION}) (${this.booked(m, ["unavailable"])}) unless on (uuid) (${this.states.unhealthy(m)})`,
    unhealthy: (m) => `group by (${LOCATION}) (${FAULT}${m}) unless on (uuid) ${this.missing(m)}`,
    unknown: (m) => {
      const known = `${this.working(m, "")} or (${this.states.unhealthy(m)})`;
      return this.inService(`(${this.inventory(m)}) unless on (uuid) (${known})`, m);
    },
  };

  /** Returns the GPUs that have a word in their location, owners, faults or state. */
  private search(word: string) {
    const { match } = this;
    const having = (name: string) => also(match, containing(name, word));
    const named = Object.entries({ ...reasons, xid: "XID" }).filter(([, name]) => name.toLowerCase().includes(word));
    const isNamed = (state: State) => hasWords([word], [stateNames[state]]);
    const heldByJobs = SHARE + also(match, 'workload=~"[0-9].*"');
    const sets = [
      // The workload of a Slurm job is its number, so a search for its name goes through RUN_INFO.
      `${heldByJobs} and on (cluster, workload) ${RUN_INFO}{${containing("job_name", word)}}`,
      ...[...LOCATION.split(", "), "model", "serial", "driver"].map((name) => this.inventory(having(name))),
      ...["team", "workload", "user", "pod"].map((name) => SHARE + having(name)),
      FAULT + having("xid"),
      ...named.map(([reason]) => FAULT + selector({ ...this.labels, reason })),
      ...Object.entries(this.states).flatMap(([state, expr]) => (isNamed(state as State) ? expr(match) : [])),
    ];
    return sets.map((set) => `(${set})`).join(" or on (uuid) ");
  }

  /** Returns the expression of the firing alerts. Unless the filter needs it, it reads no series of GPUs. */
  private firing() {
    const { cluster, rack } = this.labels;
    if (rack || this.conditions.length) return alertsOf(this.labels, this.narrow(LEDGER + this.match));
    return firingAlerts(selector({ cluster }));
  }

  /** Returns the UUIDs of all GPUs, for when they are few enough. */
  async uuids() {
    const found = await this.query(`group by (uuid) (${this.narrow(this.inventory(this.match))})`);
    return new Set(found.map((s) => s.labels.uuid));
  }

  /** Returns how many GPUs each node lacks, compared with the others of its model. */
  incompleteNodes(wantsAll: boolean) {
    const filtered = this.conditions.length
      ? ` and on (cluster, node) (${this.narrow(this.inventory(this.match))})`
      : "";
    return this.query(greatest(`varve:node_absent_gpus${this.match}${filtered}`, wantsAll));
  }

  /** Returns the workloads that are stalled or blocked, apart from those that stall on purpose. */
  waitingWorkloads(wantsAll: boolean) {
    const waiting = this.narrow(this.booked(also(this.match, 'workload!=""'), WAITING));
    const excused = 'label_replace(varve:workload_ignores_stalls, "state", "stalled", "", "")';
    const unexcused = `${waiting} unless on (cluster, namespace, workload, state) ${excused}`;
    return this.query(greatest(`count by (cluster, team, workload, state) (${unexcused})`, wantsAll));
  }

  /** Returns the time of the last training step of each workload whose steps have stopped. */
  stoppedWorkloads = () => this.query("max by (cluster, team, workload) (varve:run_stop_timestamp_seconds)");

  /** Returns all firing alerts, for when the GPUs are few enough. */
  alerts = async () => (await this.query(this.firing())).map((s) => s.labels);

  /** Returns the number of each kind of firing alert, and some of each with the time at which they became active. */
  async alertSummary(limit: number) {
    const by = "by (alertname, severity)";
    const starts = withStart(nearby(this.labels), this.firing());
    const [counts, examples] = await Promise.all([
      this.query(`count ${by} (${this.firing()})`),
      this.query(limit === Infinity ? starts : `topk ${by} (${limit}, ${starts})`),
    ]);
    // The severity "none" marks alerts that report no problem, such as kube-prometheus' Watchdog, which always fires.
    const isProblem = (alert: Sample) => alert.labels.severity !== "none";
    return { counts: counts.filter(isProblem), examples: examples.filter(isProblem) };
  }

  /** Counts the GPUs of each rack. */
  racks = () => this.query(`count by (cluster, rack) (${this.narrow(this.inventory(this.match))})`);

  /** Returns a reader of the single GPUs, for when they are few enough. */
  snapshot = () => new Snapshot(this.api, this.labels, this.time, this.restricted, this.narrow);

  private async countNodes(match: string) {
    return total(await this.query(`count(group by (cluster, node) (${this.narrow(this.inventory(match))}))`));
  }

  /**
   * Sums up each of the racks. GPUs without a rack, and those of a chosen rack, are summed up by node instead, unless
   * that makes more than limit groups. preview gets the result while it is incomplete.
   */
  async load(racks: Sample[], limit: number, color: string, preview: (summary: Summary) => void): Promise<Summary> {
    const { match } = this;
    const wholeRacks = this.labels.rack ? [] : racks.filter((r) => r.labels.rack);
    const otherGPUs = wholeRacks.length ? also(match, 'rack=""') : match;
    const byNode = wholeRacks.length < racks.length && (await this.countNodes(otherGPUs)) <= limit;
    const parts = byNode ? [{ by: "cluster, rack, node", m: otherGPUs }] : [{ by: "cluster, rack", m: match }];
    if (byNode && wholeRacks.length) parts.push({ by: "cluster, rack", m: also(match, 'rack!=""') });

    // Aggregates an expression for each group, and returns the samples by nodeKey. With both parts, a count is:
    //   count by (cluster, rack, node) (expr{rack=""}) or count by (cluster, rack) (expr{rack!=""})
    const each = async (operator: string, expr: Expr, { moreLabels = "", parameter = "" } = {}) => {
      const queries = parts.map(
        ({ by, m }) => `${operator} by (${by}${moreLabels}) (${parameter}${this.narrow(expr(m))})`,
      );
      return groupBy(await this.query(queries.join(" or ")), (s) => nodeKey(s.labels));
    };
    const power: Expr = (m) => this.read("power_watts", m);
    const temperature: Expr = (m) => `varve:gpu_temperature_celsius${m}`;
    const readings = {
      utilization: () => each("avg", (m) => this.working(m, "")),
      power: () => each("avg", power),
      temperature: () => each("max", temperature),
    };
    type Results = Awaited<ReturnType<typeof each>>;
    const valueOf = (results: Results, { labels }: { labels: Labels }, busy?: string) =>
      results.get(nodeKey(labels))?.find((s) => s.labels.busy === busy)?.value;

    // The time goes into reading each GPU's series, so the first picture needs only the reading that it shows.
    const first = color === "power" || color === "temperature" ? color : "utilization";
    const [sizes, unhealthy, missing, shown, alerts] = await Promise.all([
      byNode ? each("count", this.inventory) : groupBy(racks, (s) => nodeKey(s.labels)),
      each("count", this.states.unhealthy),
      each("count", (m) => this.inService(this.missing(m), m)),
      readings[first](),
      this.query(`count by (cluster, rack, ${byNode ? "node, " : ""}severity) (${this.firing()})`),
    ]);
    const wholeRack = (l: Labels) => !byNode || (l.rack && wholeRacks.length > 0);
    const alertsByPlace = groupBy(alerts, ({ labels: l }) =>
      nodeKey(wholeRack(l) ? { cluster: l.cluster, rack: l.rack } : l),
    );
    const countAlerts = (labels: Labels) => {
      const { cluster, rack, node } = labels;
      // A node shares in the alerts of its rack.
      const places = node && rack ? [labels, { cluster, rack }] : [labels];
      const own = places.flatMap((place) => alertsByPlace.get(nodeKey(place)) ?? []);
      const count = (severity: Severity) => total(own.filter((s) => severityOf(s.labels) === severity));
      return { critical: count("critical"), warning: count("warning"), info: count("info") };
    };
    let groups = [...sizes.values()].flat().map((size): Group => ({
      labels: size.labels,
      gpus: size.value,
      states: { unhealthy: valueOf(unhealthy, size) ?? 0 },
      missing: valueOf(missing, size) ?? 0,
      alerts: countAlerts(size.labels),
      [first]: valueOf(shown, size),
    }));
    groups.sort((a, b) => compareLocations(a.labels, b.labels));
    const summary = (totals?: Partial<Totals>, all = groups): Summary => {
      const count = (state: State) => sum(all.map((g) => g.states[state]));
      return { groups: all, totals: { gpus: total(racks), count, seesHealth: !this.restricted, ...totals } };
    };
    if (first === color) preview(summary());

    // The second round counts the states.
    const [working, idle, stalls, blocks, closed, teams] = await Promise.all([
      // One query counts both the busy GPUs, as {busy="1"}, and the idle or free ones, as {busy="0"}.
      each("count_values", (m) => this.running(m, `>= bool ${BUSY_RATIO}`), { parameter: '"busy", ' }),
      each("count", this.states.idle),
      each("count", this.states.stalled),
      each("count", this.states.blocked),
      each("count", this.states.unavailable),
      color === "team"
        ? each("sum", (m) => `${SHARE}${m} unless on (uuid) ${FAULT}${m}`, { moreLabels: ", team" })
        : undefined,
    ]);
    groups = groups.map((g) => {
      const [busy, low] = ["1", "0"].map((value) => valueOf(working, g, value) ?? 0);
      const wasted = valueOf(idle, g) ?? 0;
      const [stalled, blocked, unavailable] = [stalls, blocks, closed].map((results) => valueOf(results, g) ?? 0);
      const unknown = Math.max(0, g.gpus - busy - low - stalled - blocked - unavailable - g.states.unhealthy);
      const states = { ...g.states, busy, idle: wasted, stalled, blocked, free: low - wasted, unavailable, unknown };
      return { ...g, states, teams: teams && (teams.get(nodeKey(g.labels)) ?? []) };
    });
    preview(summary());

    // The last round loads the remaining readings and the totals.
    const read = (name: Reading) => (name === first ? shown : readings[name]());
    const [utilizations, powers, temperatures, metered, nodes, allocated] = await Promise.all([
      read("utilization"),
      read("power"),
      read("temperature"),
      each("count", power),
      this.countNodes(match),
      this.query(`count(${this.narrow(`group by (uuid) (${SHARE}${match})`)})`).then(total),
    ]);
    groups = groups.map((g) => ({
      ...g,
      utilization: valueOf(utilizations, g),
      power: valueOf(powers, g),
      temperature: valueOf(temperatures, g),
    }));
    // A group without a reading yields NaN, which sum skips.
    const totalPower = sum(groups.map((g) => g.power! * valueOf(metered, g)!));
    const peak = max(groups.map((g) => g.temperature));
    const warmest = groups.find((g) => g.temperature === peak);
    const within = warmest && temperature(selector({ ...this.labels, ...warmest.labels }));
    const [hottest] = within ? await this.query(`topk(1, ${this.narrow(within)})`) : [];
    return summary({
      nodes,
      allocated,
      utilization: sum(groups.map((g) => g.utilization! * workingGPUs(g))) / sum(groups.map(workingGPUs)),
      power: totalPower,
      meanPower: totalPower / sum(groups.map((g) => valueOf(metered, g))),
      hottest,
      seesHealth: !this.restricted || hottest !== undefined,
    });
  }

  /** Returns the GPUs that need attention, and whether there are more. Of too many, it prefers the unhealthy ones. */
  async troubled(wantsAll: boolean) {
    const sets = [this.states.unhealthy(this.match), hotGPUs(this.match), this.missing(this.match)];
    const found = await Promise.all(
      sets.map((set) => this.query(greatest(`group by (uuid) (${this.narrow(set)})`, wantsAll))),
    );
    const uuids = [...new Set(found.flat().map((s) => s.labels.uuid))];
    // A list of UUIDs spares the queries the other GPUs' series, but a query's size is limited.
    const inAnySet = (query: string) => `${this.narrow(query)} and on (uuid) ((${sets.join(") or (")}))`;
    const snapshot = wantsAll
      ? new Snapshot(this.api, this.labels, this.time, this.restricted, inAnySet)
      : new Snapshot(this.api, { uuid: uuids.slice(0, MAX_ROWS) }, this.time, this.restricted);
    return {
      gpus: uuids.length ? await snapshot.load(["temperature"]) : [],
      hot: new Set(found[1].map((s) => s.labels.uuid)),
      more: !wantsAll && uuids.length >= MAX_ROWS,
    };
  }

  /** Returns the number of idle GPUs of the workloads that have the most, or of all that have any. */
  async idleWorkloads(wantsAll: boolean) {
    const { match } = this;
    const by = "cluster, team, workload";
    const idle = this.narrow(`${SHARE}${match} and on (uuid) (${this.running(match, `< ${BUSY_RATIO}`)})`);
    const counts = `count by (${by}) (group by (${by}, uuid) (${idle}))`;
    const rows = await this.query(greatest(counts, wantsAll));
    return rows.sort((a, b) => b.value - a.value);
  }
}
