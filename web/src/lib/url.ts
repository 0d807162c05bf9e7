// The URL holds all state that another person needs in order to see the same view.
import { useEffect, useReducer } from "preact/hooks";
import { pushEntry } from "./scroll";

export type Params = Record<string, string | number | undefined>;

const changes = new EventTarget();
const notify = () => changes.dispatchEvent(new Event("change"));
addEventListener("popstate", notify);

/** Renders the component again whenever the URL changes. */
export function useLocation() {
  const [, update] = useReducer((n: number, _: unknown) => n + 1, 0);
  useEffect(() => {
    changes.addEventListener("change", update);
    return () => changes.removeEventListener("change", update);
  }, []);
}

/** Returns the last element of the path, which is empty for the fleet. Everything before it is a proxy's prefix. */
export const currentPage = () => location.pathname.split("/").at(-1)!;

/** Returns the absolute URL of Varve, with any prefix and without a final slash. */
export const baseURL = () => new URL(".", location.href).href.slice(0, -1);

export const param = (name: string, fallback = "") => new URLSearchParams(location.search).get(name) || fallback;

/** Returns a parameter if it is a key of choices, and otherwise the first key. */
export function choice<K extends string>(name: string, choices: Record<K, unknown>) {
  return (Object.hasOwn(choices, param(name)) ? param(name) : Object.keys(choices)[0]) as K;
}

/** Returns a query string with its question mark, leaving out empty values. */
export function search(params: Params) {
  const pairs = Object.entries(params).filter(([, value]) => value !== undefined && value !== "");
  return pairs.length ? `?${new URLSearchParams(pairs as string[][])}` : "";
}

/** Returns the relative URL of a page in the current tenant. */
export const href = (page: string, params: Params = {}) => `./${page}${search({ tenant: param("tenant"), ...params })}`;

/** Returns the relative URL of the current page, with some parameters changed. */
export const withParams = (params: Params) =>
  href(currentPage(), { ...Object.fromEntries(new URLSearchParams(location.search)), ...params });

/** Identifies the current page and what it is about. */
export const currentSubject = () =>
  [currentPage(), ...["tenant", "node", "uuid", "namespace", "workload", "run", "id"].map((name) => param(name))].join(
    "\n",
  );

/** Identifies what a reader takes for one document. Other parameters change only a part of it. */
const currentDocument = () =>
  [currentSubject(), ...["tab", "page", "cluster", "rack", "team", "department"].map((name) => param(name))].join("\n");

let isAmending = false;

/** Runs a function whose changes of the URL replace the current entry of the history. */
export function amend(change: () => void) {
  isAmending = true;
  try {
    change();
  } finally {
    isAmending = false;
  }
}

/** Follows a link. Another document starts at its top. */
export function navigate(url: string) {
  const previous = currentDocument();
  pushEntry(url);
  if (currentDocument() !== previous) scrollTo(0, 0);
  notify();
}

/** Changes parameters of the current page. Continuous input, such as typing, should replace the history entry. */
export function setParams(params: Params, mode: "pushState" | "replaceState" = "pushState") {
  const url = location.pathname + search({ ...Object.fromEntries(new URLSearchParams(location.search)), ...params });
  const isUnchanged = url === location.pathname + location.search;
  if (isUnchanged || isAmending || mode === "replaceState") history.replaceState(history.state, "", url);
  else pushEntry(url);
  notify();
}

/** Follows links to other pages without loading the document again. */
export function interceptLink(event: MouseEvent) {
  const url = (event.target as Element).closest("a")?.getAttribute("href");
  if (url?.startsWith("./") && !(event.ctrlKey || event.metaKey || event.shiftKey || event.altKey)) {
    event.preventDefault();
    navigate(url);
  }
}

/** Matches a comma between prices. One within a number, as in 2,50, is left for the server to refuse with the fix. */
const BETWEEN_PRICES = /(?<!\d),|,(?!(?:\d+|\d{3}\.\d+)\s*(?:,|$))/;

/** Marks the description of a cost if the user has entered trial prices. */
export const markEstimate = (text: string) => (param("price") ? `Estimate: ${text}` : text);

/** Adds a list of prices, as the user has entered it, to the parameters of a request. */
export function appendPrices(params: URLSearchParams, entered: string, name = "price") {
  for (const price of entered.split(BETWEEN_PRICES)) if (price.trim()) params.append(name, price.trim());
}
