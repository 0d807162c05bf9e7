// The client of Varve's HTTP API.
import { createContext } from "preact";
import { useContext, useEffect, useRef, useState } from "preact/hooks";
import { partIn, wholeNumber } from "./search";
import { DAY, HOUR, MINUTE, type Window, clock, steps } from "./time";
import { type Params, baseURL, param, search } from "./url";

export type Labels = Record<string, string>;
export type Value = number | null;
export type Sample = { labels: Labels; value: number };
/** A series with one value for each step of a window. */
export type Series = { labels: Labels; values: Value[] };

/** A series as the query endpoints return it. */
export interface RawSeries {
  metric: Labels;
  value?: [number, string];
  values?: [number, string][];
  histogram?: [number, { count: string; sum: string }];
  histograms?: [number, { count: string; sum: string }][];
}

export interface Session {
  version: string;
  credential: string;
  tenants: string[];
  /** Those that the credential may read. It is absent behind a gateway that sets the tenant. */
  tenantsWithData?: string[];
  defaultTenant: string;
  /** If there are any, the credential is "restricted": it sees only the series that match, such as one team's. */
  matchers: string[];
  /** If it is set, the credential opens only the reports and the jobs of this department. */
  department: string;
  scopes: string[];
  /** Whether this process has an Alertmanager to ask for silences. */
  alertmanager: boolean;
  /** See web/link.go. */
  links: { title: string; url: string }[];
  querier: boolean;
  acceptsWrites: boolean;
  cluster: boolean;
  /** The currency of capacity reports. */
  currency: string;
}

export const SessionContext = createContext<Session>(undefined!);
export const useSession = () => useContext(SessionContext);

class APIError extends Error {
  constructor(
    message: string,
    readonly status: number,
  ) {
    super(message);
  }
}

/** Only a reload helps after a failed import(): browsers remember the failure, and an upgrade renames the files. */
export class ImportError extends Error {}

export const onDemand = <T>(module: Promise<T>) =>
  module.catch(() => Promise.reject(new ImportError("Varve is unreachable or was upgraded, or your session ended.")));

// Other Varves can share this origin under other prefixes, and must not be sent this one's token.
const tokenKey = `varve.token:${baseURL()}`;
// All tabs share the stored token. A page reloads when that changes, so that nothing that the previous credential has
// read stays in memory.
const token = localStorage.getItem(tokenKey);
export const getToken = () => token;

/** An empty token signs out. */
export function setToken(next: string) {
  if (next) localStorage.setItem(tokenKey, next);
  else localStorage.removeItem(tokenKey);
  location.reload();
}

/** Follows a sign-in or sign-out in another tab. */
export function reloadIfTokenChanged() {
  if (localStorage.getItem(tokenKey) !== token) location.reload();
}

/** Like fetch, with the credential and the tenant. A 401 response also dispatches "unauthorized" on the window. */
export async function authorizedFetch(url: RequestInfo, init: RequestInit = {}, tenant = param("tenant")) {
  const headers = new Headers(init.headers);
  headers.set("X-Requested-With", "fetch"); // Keeps the browser from asking for a password itself.
  if (getToken()) headers.set("Authorization", `Bearer ${getToken()}`);
  if (tenant) headers.set("X-Scope-OrgID", tenant);
  const response = await fetch(url, { ...init, headers });
  if (response.status === 401) dispatchEvent(new CustomEvent("unauthorized", { detail: await errorText(response) }));
  return response;
}

const isWebPage = (response: Response) => response.headers.get("Content-Type")?.startsWith("text/html");

const fromProxy = ({ status, statusText }: Response) =>
  `A proxy answered in place of Varve, with ${`${status} ${statusText}`.trim()}.`;

/** Returns Varve's own message, which is in JSON or one line of plain text. A proxy's page is not for reading here. */
async function errorText(response: Response): Promise<string> {
  const text = (await response.clone().text()).trim();
  try {
    const { error } = JSON.parse(text);
    return typeof error === "string" ? error : fromProxy(response);
  } catch {
    const isPlainLine = /^[^<\n]{1,300}$/.test(text);
    return isPlainLine ? `${response.status} ${response.statusText} ${text}` : fromProxy(response);
  }
}

/** Recognizes the warnings NoAlertmanager and NoDelivery of ruler/alertmanager. */
export const isUnheard = (warning: string) => /^alerts [\w ,]+ nobody is notified: [\w .'-]+$/.test(warning);

/** Returns the parameters of a range query over a window. */
export function stepParams(window: Window) {
  const times = steps(window);
  return { start: times[0], end: times.at(-1)!, step: window.step };
}

/** Returns the value of a series at each step of a window, or null where it has no finite one. */
export function valuesAtSteps(series: RawSeries, window: Window) {
  const times = steps(window);
  const values = Array<Value>(times.length).fill(null);
  for (const [time, text] of series.values ?? []) {
    const value = Number(text);
    if (isFinite(value)) values[Math.round((time - times[0]) / window.step)] = value;
  }
  return values;
}

/** Makes the requests of one load, and collects their warnings. */
export class Client {
  readonly warnings = new Set<string>();

  constructor(
    private signal?: AbortSignal,
    private tenant = param("tenant"),
  ) {}

  async send(path: string, params: Params = {}, init: RequestInit = {}) {
    const request = authorizedFetch(path + search(params), { ...init, signal: this.signal }, this.tenant);
    const response = await request.catch((error) => {
      throw new APIError(`Cannot reach Varve for ${path}: ${error.message}`, 0);
    });
    if (!response.ok) throw new APIError(await errorText(response), response.status);
    return response;
  }

  /** Returns the data of an endpoint under /api/v1. */
  async get<T>(path: string, params: Params = {}, init?: RequestInit): Promise<T> {
    const response = await this.send(`api/v1/${path}`, params, init);
    if (isWebPage(response)) throw new APIError(fromProxy(response), response.status);
    const body = await response.json();
    for (const warning of [...(body.warnings ?? []), ...(body.infos ?? [])]) this.warnings.add(warning);
    return body.data;
  }

  /** Like get, for parameters that may be too long for a URL. */
  post<T>(path: string, params: Params) {
    return this.get<T>(path, {}, { method: "POST", body: new URLSearchParams(search(params)) });
  }

  async query(query: string, time: number, params?: Params): Promise<Sample[]> {
    const { result } = await this.post<{ result: RawSeries[] }>("query", { query, time, ...params });
    return result.map((s) => ({ labels: s.metric, value: Number(s.value?.[1]) }));
  }

  async queryRange(query: string, window: Window, params?: Params): Promise<Series[]> {
    const request = { query, ...stepParams(window), ...params };
    const { result } = await this.post<{ result: RawSeries[] }>("query_range", request);
    return result.map((s) => ({ labels: s.metric, values: valuesAtSteps(s, window) }));
  }

  /** Shortens how far a page looks back by itself, so that the range and one step fit the tenant's max_query_length. */
  async lookback(wanted: number) {
    const { maxQueryLength: limit } = await this.get<{ maxQueryLength: number }>("status/query_limits");
    const unit = limit >= 2 * DAY ? DAY : HOUR;
    return limit ? Math.min(wanted, Math.max(1, Math.floor(limit / unit) - 1) * unit) : wanted;
  }

  /** Yields the objects of a response in newline-delimited JSON. */
  async *stream<T>(path: string, params: Params, body: string): AsyncGenerator<T> {
    const response = await this.send(`api/v1/${path}`, params, { method: "POST", body });
    if (isWebPage(response)) throw new APIError(fromProxy(response), response.status);
    const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
    let unfinishedLine = "";
    while (true) {
      const chunk = await reader.read();
      if (chunk.done) return;
      const lines = (unfinishedLine + chunk.value).split("\n");
      unfinishedLine = lines.pop()!;
      for (const line of lines) yield JSON.parse(line);
    }
  }
}

export interface Load<T> {
  /** The latest result. It stays while the next one loads, so that views do not flicker. */
  data?: T;
  /** Why the latest run has failed. It stays during a refresh of the same view. */
  error?: Error & { status?: number };
  warnings: string[];
  loading: boolean;
  /** Whether data belongs to earlier inputs and an earlier URL, or else the refresh of its view is overdue. */
  outdated: boolean;
  retry(): void;
}

/** What a run of useLoad has yielded, with the key of its inputs and the URL at which it began. */
type Outcome<T> = Pick<Load<T>, "data" | "error" | "warnings"> & { key?: string; url?: string };

/** The run that useLoad has begun last. dueSince is earlier than started if the run replaces an unfinished one. */
type Run = { key?: string; url?: string; attempt: number; started: number; dueSince: number };

/** How long a refresh may take before the result on show counts as outdated, and before a newer one replaces it. */
const OVERDUE = 30;
const GIVE_UP = 5 * MINUTE;

/**
 * Runs load whenever the JSON form of its inputs changes. A change of the URL or a retry cancels the previous run,
 * as does a change of reruns, which counts the user's own requests. Other new inputs, such as a later time, wait for
 * the run, or a load that is slower than the refresh would never end.
 * A slow load can pass incomplete results to preview, which are shown until there is a complete one.
 */
export function useLoad<T>(
  load: (api: Client, preview: (data: T) => void) => Promise<T>,
  inputs: unknown[],
  reruns = 0,
): Load<T> {
  const [retries, setRetries] = useState(0);
  const attempt = retries + reruns;
  const [state, setState] = useState<Outcome<T>>({ warnings: [] });
  const url = location.href;
  const now = clock();
  const run = useRef<Run>({ attempt, started: now, dueSince: now });
  const last = run.current;
  const isUnfinished = last.key !== state.key;
  const goesOn = isUnfinished && last.url === url && last.attempt === attempt && now < last.started + GIVE_UP;
  if (!goesOn) {
    const dueSince = isUnfinished ? last.dueSince : now;
    run.current = { key: JSON.stringify([inputs, attempt]), url, attempt, started: now, dueSince };
  }
  const { key, dueSince } = run.current;
  useEffect(() => {
    const controller = new AbortController();
    const api = new Client(controller.signal);
    const finish = (result: { data?: T; error?: Error }) => {
      if (!controller.signal.aborted) setState({ key, url, warnings: [...api.warnings], ...result });
    };
    const preview = (data: T) => {
      if (controller.signal.aborted) return;
      setState((shown) => {
        const isComplete = shown.data && shown.key; // Only finish sets the key.
        return isComplete ? shown : { data, url, warnings: [] };
      });
    };
    load(api, preview).then(
      (data) => finish({ data }),
      (error) => finish({ error }),
    );
    return () => controller.abort();
  }, [key]);
  const loading = state.key !== key;
  // A change of the URL that needs no new load, such as opening a section, leaves the result current.
  const settledURL = useRef(url);
  if (!loading) settledURL.current = url;
  const isOfEarlierURL = loading && state.url !== url && settledURL.current !== url;
  const isOverdue = loading && now >= dueSince + OVERDUE;
  const outdated = (isOfEarlierURL || isOverdue) && state.data !== undefined;
  const error = isOfEarlierURL ? undefined : state.error;
  const retry = () => {
    setState((shown) => ({ ...shown, error: undefined }));
    setRetries((n) => n + 1);
  };
  return { ...state, error, loading, outdated, retry };
}

export const escapeRegex = (text: string) => text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");

const quoted = (name: string) => (/^[a-zA-Z_]\w*$/.test(name) ? name : JSON.stringify(name));

/** Returns the matcher of the values that have a word of a search, in any case. */
export const containing = (name: string, word: string) =>
  `${quoted(name)}=~${JSON.stringify(wholeNumber(word) ?? `(?i).*${escapeRegex(partIn(name, word)) || "."}.*`)}`;

/** Adds matchers to a selector's braces: also('{a="1"}', 'b="2"') is {b="2", a="1"}. */
export const also = (match: string, matchers: string) => match.replace("{", () => `{${matchers}, `);

/**
 * Narrows an expression, which is made from a selector's braces, to the series that have each word in some label. For
 * the words x and y and the names node and rack, that is:
 *
 *     (expr(node contains x) or expr(rack contains x)) and (expr(node contains y) or expr(rack contains y))
 */
export function matchingWords(words: string[], names: string[], match: string, expr: (match: string) => string) {
  if (!words.length) return expr(match);
  const having = (word: string) => names.map((name) => expr(also(match, containing(name, word)))).join(" or ");
  return `(${words.map((word) => `(${having(word)})`).join(" and ")})`;
}

/** An empty value matches an absent label, a list matches any of its values, and an undefined value is left out. */
export type Matchers = Record<string, string | string[] | undefined>;

/** Returns a PromQL selector's braces, such as {cluster="a", node=~"n1|n2"}. The UI calls such a string a match. */
export function selector(labels: Matchers) {
  const test = (value: Matchers[string]) =>
    Array.isArray(value) ? `=~${JSON.stringify(value.map(escapeRegex).join("|"))}` : `=${JSON.stringify(value)}`;
  const pairs = Object.entries(labels).filter(([, value]) => value !== undefined);
  return `{${pairs.map(([name, value]) => quoted(name) + test(value)).join(", ")}}`;
}

export function seriesName({ __name__: name = "", ...labels }: Labels) {
  return name && !Object.keys(labels).length ? name : name + selector(labels);
}
