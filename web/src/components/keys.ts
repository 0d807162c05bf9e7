// Lets the keyboard move the cursor of a chart. uPlot knows only the mouse.
import type uPlot from "uplot";
import type { Value } from "../lib/api";
import { clamp } from "../lib/math";

/** How many steps each key moves the cursor. */
const distances: Record<string, number | undefined> = {
  ArrowLeft: -1,
  ArrowRight: 1,
  PageUp: -20,
  PageDown: 20,
  Home: -Infinity,
  End: Infinity,
};

/** How many pixels each key moves it down. Of too many lines, the tooltip has those that are nearest to the cursor. */
const descents: Record<string, number | undefined> = { ArrowUp: -4, ArrowDown: 4 };

export const hideCursor = (plot?: uPlot) => plot?.setCursor({ left: -1, top: -1 });

/** Moves the cursor among the times at which some line has a value. A hidden one appears at the last of them. */
export function moveCursor(plot: uPlot, lines: { values: Value[] }[], event: KeyboardEvent) {
  if (event.key === "Escape") hideCursor(plot);
  const [distance = 0, descent = 0] = [distances[event.key], descents[event.key]];
  if ((!distance && !descent) || event.altKey) return;
  event.preventDefault();
  const [times] = plot.data;
  const stops = [...times.keys()].filter((i) => lines.some(({ values }) => values[i] != null));
  const current = stops.indexOf(plot.cursor.idx ?? -1);
  const next = clamp((current < 0 ? stops.length : current) + distance, 0, stops.length - 1);
  const top = clamp((plot.cursor.top ?? 0) + descent, 0, plot.over.clientHeight);
  plot.setCursor({ left: plot.valToPos(times[stops[next]], "x"), top });
}
