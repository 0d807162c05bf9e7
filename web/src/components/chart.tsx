import { createContext } from "preact";
import { useContext, useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import type { Value } from "../lib/api";
import { type Unit, dateFormat, format, formatDate, zoneName } from "../lib/format";
import { clamp, groupBy, max, min } from "../lib/math";
import { category, cssValue, useTheme } from "../lib/theme";
import { DAY, HOUR, MINUTE, type SetWindow, clock } from "../lib/time";
import { hideCursor, moveCursor } from "./keys";
import { Empty, Swatch, Tooltip, useWidth } from "./layout";
import { selectByTouch } from "./touch";

export interface Line {
  label: string;
  values: Value[];
  /** Follows the label in the legend. */
  note?: string;
  /** The name of a CSS variable. */
  color?: string;
  /** Makes the line an estimate: dashed, in a band that reaches this far above and below it. */
  margin?: number;
  /** The edges of a band around the line, which stands for many series. */
  low?: Value[];
  high?: Value[];
}

/** A time range to point out, such as that of an alert. */
export interface Mark {
  label: string;
  detail?: string;
  color: string;
  start: number;
  end: number;
}

/** The marks of all charts within it. Where their labels would overlap, the earlier in the list is written. */
export const MarksContext = createContext<Mark[]>([]);

export interface ChartProps {
  times: number[];
  lines: Line[];
  unit?: Unit;
  /** Areas and bars are stacked. */
  kind?: "lines" | "areas" | "bars";
  /** Says that times are local midnights. */
  days?: boolean;
  height?: number;
  /** A time to mark with a vertical line. */
  marker?: number;
  /** The first and last time of an axis that several charts share, with their cursor. */
  axis?: [number, number];
  onZoom?: SetWindow;
}

const MAX_LEGEND = 16;
const MAX_TOOLTIP = 10;
const MAX_NEAREST = 3;

export function Chart(props: ChartProps) {
  if (!props.lines.some((line) => line.values.some((v) => v !== null))) {
    return <Empty>No data in this time range.</Empty>;
  }
  return <Plot {...props} lines={props.lines.map((line, i) => ({ color: category(i), ...line }))} />;
}

function Plot(props: ChartProps) {
  const ref = useRef<HTMLDivElement>(null);
  const drawn = useRef<uPlot>(undefined);
  const width = useWidth(ref);
  const theme = useTheme();
  const [only, setOnly] = useState<string>();
  const [allNames, setAllNames] = useState(false);
  const [cursor, setCursor] = useState<{ index: number; x: number; y: number; value: number }>();
  const isolated = props.lines.filter((line) => line.label === only);
  const lines = isolated.length ? isolated : props.lines;
  const latest = useRef(props);
  latest.current = props;

  // Parents build new arrays each time they render, but the arrays of values change only with new data.
  const marks = useContext(MarksContext).filter((m) => m.end >= props.times[0] && m.start <= props.times.at(-1)!);
  const settings = JSON.stringify([only, props.kind, props.marker, props.times[0], props.times.at(-1), marks]);
  const inputs = [width, theme, settings, useVersion(lines)];
  useLayoutEffect(() => {
    if (!width) return;
    const [options, data] = configure({ ...props, lines }, marks, width);
    options.hooks!.setCursor = [
      (u) => {
        const { idx, left = -1, top = -1 } = u.cursor;
        const box = u.over.getBoundingClientRect();
        const at = { index: idx!, x: box.left + left, y: box.top + top, value: u.posToVal(top, "y") };
        // Charts that share an axis also share the cursor, but only the one in use has a tooltip.
        const isInUse = u.over.matches(":hover") || u.root.matches(":focus-visible > *");
        setCursor(idx == null || left < 0 || !isInUse ? undefined : at);
      },
    ];
    options.hooks!.setSelect = [
      (u) => {
        const [from, to] = [u.select.left, u.select.left + u.select.width].map((x) => u.posToVal(x, "x"));
        const end = to < clock() ? Math.round(to) : undefined;
        if (u.select.width > 4) latest.current.onZoom?.(Math.ceil((to - from) / MINUTE) * MINUTE, end);
        u.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
      },
    ];
    const plot = new uPlot(options, data, ref.current!);
    drawn.current = plot;
    if (props.onZoom) selectByTouch(plot);
    return () => {
      plot.destroy();
      setCursor(undefined);
    };
  }, inputs);

  return (
    <div class="chart">
      <div
        ref={ref}
        tabIndex={0}
        role="img"
        aria-label="Chart"
        style={{ height: `${props.height ?? 190}px` }}
        onKeyDown={(event) => drawn.current && moveCursor(drawn.current, lines, event)}
        onBlur={() => hideCursor(drawn.current)}
      />
      {cursor && props.times[cursor.index] && (
        <Tooltip x={cursor.x} y={cursor.y}>
          <b>{describeTime(props, cursor.index)}</b>
          {nearest(lines, cursor.index, cursor.value, props.kind).map((line) => (
            <div class="row">
              <Swatch color={line.color!} />
              <span>{line.label}</span>
              <b>{describe(line, cursor.index, props.unit)}</b>
            </div>
          ))}
          {lines.length > MAX_TOOLTIP && <div class="muted">The nearest of {lines.length} series</div>}
          <MarkList marks={marks} time={props.times[cursor.index]} step={props.times[1] - props.times[0]} />
        </Tooltip>
      )}
      {props.lines.some((line) => line.label) && (
        <div class="legend">
          {props.lines.slice(0, allNames ? undefined : MAX_LEGEND).map((line) => (
            <button
              class={lines.includes(line) ? undefined : "off"}
              aria-pressed={line.label === only}
              onClick={() => setOnly(line.label === only ? undefined : line.label)}
            >
              <Swatch color={line.color!} />
              {line.label}
              {line.note && <b class="nowrap">&ensp;{line.note}</b>}
            </button>
          ))}
          {!allNames && props.lines.length > MAX_LEGEND && (
            <button onClick={() => setAllNames(true)}>and {props.lines.length - MAX_LEGEND} more</button>
          )}
        </div>
      )}
    </div>
  );
}

function describe({ values, low, high }: Line, i: number, unit?: Unit) {
  const range = low && high && low[i] !== high[i] ? ` (${format(low[i], unit)} to ${format(high[i], unit)})` : "";
  return format(values[i], unit) + range;
}

function MarkList({ marks, time, step }: { marks: Mark[]; time: number; step: number }) {
  const current = marks.filter((m) => m.start <= time + step && m.end >= time - step);
  return [...groupBy(current, (m) => m.label)].slice(0, MAX_TOOLTIP).map(([label, [first, ...others]]) => (
    <div class="row">
      <Swatch color={first.color} />
      <span>
        {label} <span class="muted">{`${first.detail ?? ""}${others.length ? ` and ${others.length} more` : ""}`}</span>
      </span>
    </div>
  ));
}

/** Returns a number that changes when the lines have other arrays of values. */
function useVersion(lines: Line[]) {
  const seen = useRef({ lines, version: 0 }).current;
  if (lines.length !== seen.lines.length || lines.some((line, i) => line.values !== seen.lines[i].values)) {
    seen.version++;
  }
  seen.lines = lines;
  return seen.version;
}

/** Returns the lines that have a value at an index or, if they are too many, those closest to the pointer. */
function nearest(lines: Line[], index: number, value: number, kind: ChartProps["kind"] = "lines") {
  const present = lines.filter((line) => line.values[index] != null);
  if (present.length <= MAX_TOOLTIP) return present;
  let stacked = 0;
  const distances = new Map<Line, number>();
  for (const line of present) {
    const v = line.values[index]!;
    stacked += v;
    const height = kind === "lines" ? v : stacked - v / 2;
    distances.set(line, Math.abs(height - value));
  }
  return present.sort((a, b) => distances.get(a)! - distances.get(b)!).slice(0, MAX_NEAREST);
}

/** The distances between ticks: 1, 2 and 5 times each power of ten from 1e-15 to 1e24. */
const ROUND_STEPS = Array.from({ length: 120 }, (_, i) => Number(`${[1, 2, 5][i % 3]}e${Math.floor(i / 3) - 15}`));

const tickFormats = {
  second: dateFormat({ timeStyle: "medium" }),
  minute: dateFormat({ timeStyle: "short" }),
  day: dateFormat({ month: "short", day: "numeric" }),
  month: dateFormat({ month: "short", year: "numeric" }),
};

const formatInstant = (time: number) => `${formatDate(time)}, ${tickFormats.second(time)} ${zoneName(time)}`;

function describeTime({ times, days }: ChartProps, i: number) {
  if (days) return formatDate(times[i]);
  const isUnfinishedStep = times[i - 1] < clock() && clock() < times[i]; // See withLastStep.
  return isUnfinishedStep ? `Since ${formatInstant(times[i - 1])}` : formatInstant(times[i]);
}

function timeTick(time: number, spacing: number) {
  if (spacing >= 28 * DAY) return tickFormats.month(time);
  if (spacing >= DAY || tickFormats.second(time) === "00:00:00") return tickFormats.day(time);
  return (spacing < MINUTE ? tickFormats.second : tickFormats.minute)(time);
}

const DURATION_STEPS = [
  ...[1, 5, 15, 30].flatMap((n) => [n, n * MINUTE]),
  ...[1, 3, 6, 12].map((n) => n * HOUR),
  ...ROUND_STEPS.filter((n) => n >= 1).map((n) => n * DAY),
].sort((a, b) => a - b);
const tickSteps: Partial<Record<Unit, number[]>> = {
  bytes: Array.from({ length: 55 }, (_, i) => 2 ** i),
  duration: DURATION_STEPS,
};

function drawBand({ ctx, bbox, valToPos }: uPlot, times: number[], { values, margin, low, high, color }: Line) {
  if (!margin && !low) return;
  const y = (v: number) => clamp(valToPos(v, "y", true), bbox.top, bbox.top + bbox.height);
  const point = (i: number, edge: Value[] | undefined, sign: number) =>
    `${valToPos(times[i], "x", true)} ${y(edge?.[i] ?? values[i]! + sign * (margin ?? 0))}`;
  // The band is a quadrilateral between each two successive values, as an SVG path.
  const pieces = values.map((v, i) => {
    if (v === null || values[i - 1] == null) return "";
    const corners = [point(i - 1, high, 1), point(i, high, 1), point(i, low, -1), point(i - 1, low, -1)];
    return `M${corners.join("L")}Z`;
  });
  const hexAlpha = margin ? "2e" : "40";
  ctx.fillStyle = cssValue(color!) + hexAlpha;
  ctx.fill(new Path2D(pieces.join("")));
}

/** The height of the row above a plot that names its marks. */
const MARK_ROW = 20;

/** Draws a rectangle for each mark, given its left and right edges. */
function fillMarks({ ctx, bbox, valToPos }: uPlot, marks: Mark[], alpha: number, rect: Rectangle) {
  const x = (time: number) => Math.round(clamp(valToPos(time, "x", true), bbox.left, bbox.left + bbox.width));
  ctx.save();
  ctx.globalAlpha = alpha;
  for (const [color, alike] of [...groupBy(marks, (m) => m.color)].reverse()) {
    const path = new Path2D(); // One path, so that marks that overlap do not add up.
    for (const { start, end } of alike) path.rect(...rect(x(start), x(end)));
    ctx.fillStyle = cssValue(color);
    ctx.fill(path);
  }
  ctx.restore();
}

type Rectangle = (from: number, to: number) => [number, number, number, number];

/** Shades the time of each mark. This goes below the series, whose colors have a meaning. */
const shadeMarks = (plot: uPlot, marks: Mark[]) =>
  fillMarks(plot, marks, 0.08, (from, to) => [from, plot.bbox.top, to - from, plot.bbox.height]);

/** Draws a line over the time of each mark, and one with its label where it begins. */
function drawMarks(plot: uPlot, marks: Mark[]) {
  const { ctx, bbox, valToPos } = plot;
  const px = devicePixelRatio;
  const right = bbox.left + bbox.width;
  fillMarks(plot, marks, 1, (from, to) => [from, bbox.top - 5 * px, to - from, 2 * px]);
  fillMarks(plot, marks, 1, (from) => [from, bbox.top - 5 * px, px, bbox.height + 5 * px]);
  ctx.save();
  ctx.font = `600 ${10.5 * px}px ${cssValue("font")}`;
  ctx.textAlign = "left";
  ctx.textBaseline = "bottom";
  const taken: number[][] = [];
  for (const { label, start, color } of marks) {
    const width = ctx.measureText(label).width + 6 * px;
    const left = clamp(valToPos(start, "x", true), bbox.left, right - width + 6 * px);
    if (taken.some(([from, to]) => left < to && left + width > from)) continue;
    taken.push([left, left + width]);
    ctx.fillStyle = cssValue(color);
    ctx.fillText(label, left, bbox.top - 6 * px);
  }
  ctx.restore();
}

/** Turns each line into the running total. The largest comes first, so that the others are drawn over it. */
function stack(lines: Line[], times: number[], kind: "areas" | "bars"): Line[] {
  const known = times.map((_, i) => lines.some((line) => line.values[i] !== null));
  const totals = times.map(() => 0);
  const stacked: Line[] = [];
  for (const line of lines) {
    const values = line.values.map((v, i) => {
      if (!known[i]) return null;
      totals[i] += v ?? 0;
      return totals[i];
    });
    stacked.push({ ...line, values: kind === "areas" ? withLeftEdges(values) : values });
  }
  return stacked.reverse();
}

/** An area covers the step before each value, so the first of a run needs a left edge: [null, 3] becomes [3, 3]. */
const withLeftEdges = (values: Value[]) => values.map((v, i) => v ?? values[i + 1] ?? null);

function configure(props: ChartProps, marks: Mark[], width: number): [uPlot.Options, uPlot.AlignedData] {
  const { times, unit, kind = "lines", marker } = props;
  const lines = kind === "lines" ? props.lines : stack(props.lines, times, kind);
  const margin = kind === "bars" ? ((times[1] ?? times[0] + DAY) - times[0]) / 2 : 0;
  const axis: uPlot.Axis = { stroke: cssValue("muted"), font: `11px ${cssValue("font")}`, ticks: { show: false } };
  const paths = {
    lines: undefined,
    areas: uPlot.paths.stepped!({ align: -1 }),
    bars: uPlot.paths.bars!({ size: [0.72, 64, props.axis ? 3 : 1] }),
  };
  const counts = !unit && lines.every((line) => line.values.every((v) => Number.isInteger(v ?? 0)));
  const options: uPlot.Options = {
    width,
    height: props.height ?? 190,
    padding: [marks.length ? MARK_ROW : 8, props.days ? 28 : 18, 0, 0],
    legend: { show: false },
    cursor: {
      y: false,
      points: { show: false },
      drag: { x: !!props.onZoom, setScale: false },
      // Only moves are shared, so that one chart does the zooming.
      sync: props.axis && { key: "axis", filters: { pub: (type) => type === "mousemove" } },
    },
    scales: {
      x: { range: props.axis ?? [times[0] - margin, times.at(-1)! + margin] },
      y: {
        range: (_, low, high) => {
          if (low === null) return [0, 1];
          low = min([low, ...lines.flatMap((line) => line.low ?? [])]);
          high = max([high, ...lines.flatMap((line) => line.high ?? [])]);
          if (unit === "ratio") return [0, Math.max(1, high)];
          if (unit === "celsius") return [Math.min(20, low), Math.max(90, high + 2)];
          if (kind === "areas" && low >= 0 && high > 0) return [0, high];
          return uPlot.rangeNum(kind === "lines" && unit === "precise" ? low : Math.min(0, low), high, 0.1, true);
        },
      },
    },
    axes: [
      {
        ...axis,
        size: 26,
        space: 80,
        grid: { show: false },
        incrs: props.days ? [1, 2, 7, 14, 30, 60, 90, 180, 365].map((n) => n * DAY) : undefined,
        values: (_, ticks, _axis, _space, spacing) => ticks.map((t) => timeTick(t, spacing)),
      },
      {
        ...axis,
        size: props.axis ? 64 : (_, labels) => 12 + 6.5 * Math.max(4, ...(labels ?? []).map((label) => label.length)),
        space: props.axis ? 20 : 26,
        grid: { stroke: cssValue("line"), width: 1 },
        incrs: tickSteps[unit!] ?? ROUND_STEPS.filter((step) => step >= 1 || !counts),
        values: (_, ticks) => ticks.map((v) => format(v, unit)),
      },
    ],
    series: [
      {},
      ...lines.map(({ color, margin, low, values }): uPlot.Series => {
        const stroke = cssValue(color!);
        if (kind !== "lines") return { fill: stroke, width: 0, paths: paths[kind], points: { show: false } };
        // A value between two gaps is not part of any line, so it gets a point.
        const lone = values.flatMap((v, i) => (v !== null && values[i - 1] == null && values[i + 1] == null ? i : []));
        return {
          stroke,
          width: 1.5,
          dash: margin !== undefined ? [6, 5] : undefined,
          fill: lines.length === 1 && !low ? `${stroke}1c` : undefined,
          points: { show: false, filter: lone.length ? lone : null, size: 4, fill: stroke },
        };
      }),
    ],
    hooks: {
      drawAxes: [(plot) => shadeMarks(plot, marks), (plot) => lines.forEach((line) => drawBand(plot, times, line))],
      draw: [
        (plot) => drawMarks(plot, marks),
        ({ ctx, bbox, valToPos }) => {
          if (marker === undefined) return;
          ctx.fillStyle = cssValue("text");
          ctx.fillRect(valToPos(marker, "x", true) - devicePixelRatio, bbox.top, 2 * devicePixelRatio, bbox.height);
        },
      ],
    },
  };
  return [options, [times, ...lines.map((line) => line.values)]];
}
