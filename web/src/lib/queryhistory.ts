// The queries that were last run in this browser, the newest first.
import { baseURL } from "./url";

const MAX_QUERIES = 50;

/** Keeps what is usable of a damaged history, which the next query then replaces. */
function parseHistory(stored: string | null): string[] {
  try {
    return JSON.parse(stored ?? "[]").filter((query: unknown) => typeof query === "string");
  } catch {
    return [];
  }
}

/** A query can name jobs and people, so each credential has its own history in each tenant. */
export function queryHistory(credential: string, tenant: string) {
  const key = `varve.queries:${JSON.stringify([baseURL(), credential, tenant])}`;
  const list = () => parseHistory(localStorage.getItem(key));
  const add = (query: string) =>
    localStorage.setItem(key, JSON.stringify([...new Set([query, ...list()])].slice(0, MAX_QUERIES)));
  return { list, add };
}
