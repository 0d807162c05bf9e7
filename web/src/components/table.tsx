import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { type Unit, compareText, format } from "../lib/format";
import { max, trueLast } from "../lib/math";
import { param, setParams } from "../lib/url";
import { Select } from "./controls";
import { Empty, useWidth } from "./layout";

export interface Column<Row> {
  title: string;
  /** The value to sort by and, without render, to show. A column without any value is hidden. */
  value(row: Row): string | number | null | undefined;
  render?(row: Row): ComponentChildren;
  link?(row: Row): string | undefined;
  /** Makes the column numeric. */
  unit?: Unit;
  /** The color of a bar beside each number. The bars of a table share one scale, except that ratios end at 100%. */
  bar?: string;
  /** Goes below the title, for a unit that the numbers do not show. */
  caption?: string;
  /** Lets long text wrap. */
  wrap?: boolean;
  /** Lets the column be scrolled out of view. Such columns come last. */
  minor?: boolean;
  /** Its name in a serverOrder, if the server can sort by it. */
  sortKey?: string;
}

interface Props<Row> {
  /** Names the parameter that holds the sort order. */
  id: string;
  columns: Column<NoInfer<Row>>[];
  rows: Row[];
  empty?: ComponentChildren;
  limit?: number;
  /** For rows that are one page of a list, which only the server can sort. */
  serverOrder?: { key: string; descending: boolean; onChange(key: string, descending: boolean): void };
}

/** Returns the order in the URL: the title of a column, or "" for the order of the rows. */
export function orderOf(id: string) {
  const order = param(`sort.${id}`);
  return { title: order.replace(/^-/, ""), descending: order.startsWith("-") };
}

export const setOrder = (id: string, title: string, descending: boolean) =>
  setParams({ [`sort.${id}`]: descending ? `-${title}` : title, [`offset.${id}`]: undefined }, "replaceState");

const missing = (v: unknown) => v == null || v === "" || Number.isNaN(v);

export function Table<Row>({ id, rows, empty = "Nothing to show.", limit = 10, serverOrder, ...props }: Props<Row>) {
  const [shown, setShown] = useState(limit);
  if (!rows.length) return <Empty>{empty}</Empty>;
  const columns = props.columns.filter((c) => rows.some((row) => !missing(c.value(row))));
  const order = orderOf(id);
  const { descending } = serverOrder ?? order;
  const sortBy = columns.find((c) => (serverOrder ? c.sortKey === serverOrder.key : c.title === order.title));
  if (sortBy && !serverOrder) {
    rows = rows.toSorted((x, y) => {
      const a = sortBy.value(x);
      const b = sortBy.value(y);
      if (missing(a) || missing(b)) return trueLast(missing(a), missing(b));
      const comparison = typeof a === "number" ? a - (b as number) : compareText(a!, b as string);
      return descending ? -comparison : comparison;
    });
  }
  const sort = (c: Column<Row>) => {
    // The first click sorts numbers in descending order and text in ascending order. The next reverses that.
    const descend = c === sortBy ? !descending : Boolean(c.unit);
    if (serverOrder) serverOrder.onChange(c.sortKey!, descend);
    else setOrder(id, c.title, descend);
  };
  const direction = descending ? "descending" : "ascending";
  const largest = max(columns.flatMap((c) => (c.bar && c.unit !== "ratio" ? (rows.map(c.value) as number[]) : [])));
  const sortable = columns.filter((c) => !serverOrder || c.sortKey);
  const sorter = rows.length > 1 && (
    <div class="controls">
      <Select
        label="Order"
        options={Object.fromEntries([
          ...(sortBy ? [] : [["", "Sort by…"]]),
          ...sortable.map((c) => [c.title, `By ${c.title}`]),
        ])}
        value={sortBy?.title ?? ""}
        onChange={(title) => sort(sortable.find((c) => c.title === title)!)}
      />
      {sortBy && <button onClick={() => sort(sortBy)}>{descending ? "Descending" : "Ascending"}</button>}
    </div>
  );
  return (
    <>
      <Frame essential={columns.findLastIndex((c) => !c.minor)} sorter={sorter}>
        <table>
          <thead>
            <tr>
              {columns.map((c) => (
                <th class={c.unit && "number"} aria-sort={c === sortBy ? direction : undefined}>
                  {serverOrder && !c.sortKey ? c.title : <button onClick={() => sort(c)}>{c.title}</button>}
                  {c.caption && <small>{c.caption}</small>}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {rows.slice(0, shown).map((row) => (
              <tr>
                {columns.map((column) => (
                  <Cell column={column} row={row} full={(column.unit !== "ratio" && largest) || 1} />
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </Frame>
      {rows.length > shown && (
        <button class="more" onClick={() => setShown(shown * 4)}>
          Show more ({format(shown)} of {format(rows.length)})
        </button>
      )}
    </>
  );
}

/**
 * Turns a table into a list of cards if its columns up to the index essential do not fit. Cards have no header row, so
 * the sorter takes its place.
 */
function Frame(props: { essential: number; sorter: ComponentChildren; children: ComponentChildren }) {
  const ref = useRef<HTMLDivElement>(null);
  const width = useWidth(ref);
  const [needed, setNeeded] = useState(0);
  const isCards = width < needed;
  useLayoutEffect(() => {
    if (isCards) return;
    const header = ref.current!.querySelectorAll("th")[props.essential];
    const right = header ? header.offsetLeft + header.offsetWidth : 0;
    if (right > ref.current!.clientWidth + 1) setNeeded(right);
  }, [isCards, width, props]);
  return (
    <>
      {isCards && props.sorter}
      <div class={isCards ? "table cards" : "table"} ref={ref}>
        {props.children}
      </div>
    </>
  );
}

/** full is the value at which a bar has its full width. */
function Cell<Row>({ column: c, row, full }: { column: Column<Row>; row: Row; full: number }) {
  const value = c.value(row);
  if (missing(value)) return <td class={c.unit ? "number muted none" : "muted none"}>–</td>;
  const content = c.render?.(row) ?? (c.unit ? format(value as number, c.unit) : value);
  const link = c.link?.(row);
  const textClass = c.wrap ? "wrap" : undefined;
  return (
    <td class={c.unit ? "number" : textClass} data-title={c.title} data-caption={c.caption}>
      {link ? <a href={link}>{content}</a> : content}
      {c.bar && (
        <span class="bar">
          <i style={{ width: `${Math.min(100, (100 * (value as number)) / full)}%`, background: `var(--${c.bar})` }} />
        </span>
      )}
    </td>
  );
}
