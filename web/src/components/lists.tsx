// What surrounds the rows of a list: its pages, the way to all of its rows, and the reason why it has none.
import { useSession } from "../lib/api";
import { formatSpan, plural } from "../lib/format";
import { isSearchParam } from "../lib/search";
import type { Window } from "../lib/time";
import { param, setParams } from "../lib/url";
import { orderOf } from "./table";
import { impliedTenant } from "./tenant";

/** Turns the pages of a list. The parameter name holds the number of rows before the page. */
export function Pager({ name, size, total, noun }: { name: string; size: number; total: number; noun: string }) {
  const offset = Number(param(name));
  if (!offset && total <= size) return null;
  const pages = Math.max(1, Math.ceil(total / size));
  const previous = Math.max(0, Math.min(offset - size, (pages - 1) * size));
  const [before, left] = [offset, total - offset].map((rows) => Math.ceil(rows / size));
  const place = offset < total ? `Page ${before + 1} of ${before + left}` : plural(pages, "page");
  const turnTo = (first: number) => (event: Event) => {
    setParams({ [name]: first || undefined });
    (event.target as Element).closest(".card")?.scrollIntoView(); // A page is read from its top.
  };
  return (
    <div class="controls">
      <button disabled={!offset} onClick={turnTo(previous)}>
        Previous
      </button>
      <button disabled={offset + size >= total} onClick={turnTo(offset + size)}>
        Next
      </button>
      <span class="muted">
        {place}, {plural(total, noun)}
      </span>
    </div>
  );
}

/**
 * Reports whether a table that usually gets only the first rows of a query needs all of them: on request, or to be
 * sorted in another order. PromQL cannot page, because topk breaks ties arbitrarily.
 */
export const wantsAllRows = (id: string) => Boolean(param(`all.${id}`) || orderOf(id).title);

/** Says which rows such a table has, and offers the others. */
export const Shortened = ({ id, text }: { id: string; text: string }) => (
  <div class="controls">
    <span class="muted">{text}</span>
    <button onClick={() => setParams({ [`all.${id}`]: 1 })}>List all</button>
  </div>
);

export const PAST_THE_END = "The list ends before this page.";

/** Follows the text that a list is empty with all that limits the list. filters names the parameters that do. */
export function NoRows({ text, filters = ["q"], window }: { text: string; filters?: string[]; window?: Window }) {
  const session = useSession();
  const describe = (name: string) => `${isSearchParam(name) ? "" : `${name} `}“${param(name)}”`;
  const chosen = filters.filter((name) => param(name)).map(describe);
  const limits = [
    chosen.length && `Filter: ${chosen.join(", ")}.`,
    window && `Time range: ${formatSpan(window.end - window.range, window.end)}.`,
    `Tenant: ${param("tenant", impliedTenant(session))}.`,
    session.matchers.length && `This credential sees only ${session.matchers.join(", ")}.`,
  ];
  return (
    <>
      {text} <small>{limits.filter(Boolean).join(" ")}</small>
    </>
  );
}
