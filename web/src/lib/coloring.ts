// What the heat map's colors can stand for.
import { type Unit, compareText, format } from "./format";
import { clamp, groupBy, max, sum } from "./math";
import { BOOKED, type GPU, type State, WAITING, severities, severityOf, states } from "./model";
import { CATEGORIES, category, cssValue, rampColor } from "./theme";

/** What decides a GPU's color. With a count, it stands for that many GPUs. */
export type Look = Omit<GPU, "labels" | "slot" | "faults"> & { count?: number };

export interface Coloring {
  /** Returns undefined if the GPU lacks the reading. */
  color(gpu: Look): string | undefined;
  text(gpu: Look): string;
  /** The legend has a ramp, keys or both. Colors are the names of CSS variables. */
  ramp?: { name: string; low: string; high: string };
  keys?: { label: string; color: string }[];
}

function scale(field: "utilization" | "temperature" | "power", unit: Unit, low: number, high: number): Coloring {
  const name = `ramp-${field}`;
  const colors = Array.from({ length: 101 }, (_, i) => rampColor(name, i / 100));
  return {
    color: (gpu) => {
      const value = gpu[field];
      if (value === undefined) return undefined;
      const position = clamp((value - low) / (high - low), 0, 1);
      return colors[Math.round(100 * position)];
    },
    text: (gpu) => format(gpu[field], unit),
    ramp: { name, low: format(low, unit), high: format(high, unit) },
  };
}

const keysOf = (some: State[]) => some.map((state) => ({ label: states[state], color: state }));

/** Waste must look like neither free capacity nor work, so GPUs that are of no use have their own colors. */
function byUtilization(): Coloring {
  const base = scale("utilization", "ratio", 0, 1);
  const useless: State[] = ["idle", ...BOOKED];
  return {
    ...base,
    color: (gpu) => (useless.includes(gpu.state) ? cssValue(gpu.state) : base.color(gpu)),
    keys: keysOf(useless),
  };
}

/** Returns the color of a GPU's most severe alert, unless that is only informational. */
export function alertColor({ alerts }: Look) {
  const severity = alerts?.length ? severityOf(alerts[0]) : "info";
  return severity === "info" ? undefined : cssValue(severities[severity].color);
}

/** The scale ends at the highest reading, rounded up to a multiple of 100 W. */
function byPower(gpus: Look[]): Coloring {
  const highest = max(gpus.map((g) => g.power)) || 100;
  return scale("power", "watts", 0, 100 * Math.ceil(highest / 100));
}

function byHealth(): Coloring {
  return {
    color: (gpu) => {
      if (gpu.state === "unknown") return undefined;
      return WAITING.includes(gpu.state) ? cssValue(gpu.state) : (alertColor(gpu) ?? cssValue(gpu.state));
    },
    text: (gpu) => (alertColor(gpu) && !WAITING.includes(gpu.state) ? "alert" : gpu.state),
    keys: keysOf(["busy", "idle", ...WAITING, "free", "unavailable"]),
  };
}

/** The largest teams get a color each. They are assigned by name, so that they rarely change over time. */
function byTeam(gpus: Look[]): Coloring {
  const team = (gpu: Look) => gpu.owners[0]?.team;
  const sizes = [...groupBy(gpus.filter(team), team)]
    .map(([name, held]) => ({ name, size: sum(held.map((gpu) => gpu.count ?? 1)) }))
    .sort((a, b) => b.size - a.size);
  const names = sizes.slice(0, CATEGORIES).map(({ name }) => name);
  const colors = new Map(names.sort(compareText).map((name, i) => [name, category(i)]));
  const color = (gpu: Look) => colors.get(team(gpu)) ?? (gpu.owners.length ? "muted" : "free");
  return {
    color: (gpu) => (gpu.state === "unknown" && !gpu.owners.length ? undefined : cssValue(color(gpu))),
    text: (gpu) => (gpu.owners.length ? (team(gpu) ?? "") : "free"),
    keys: [
      ...[...colors].map(([label, color]) => ({ label, color })),
      ...(gpus.some((gpu) => color(gpu) === "muted") ? [{ label: "Other", color: "muted" }] : []),
      { label: "No workload", color: "free" },
    ],
  };
}

/** Each coloring takes the whole fleet, so that a search does not change the colors. */
export const colorings = {
  utilization: byUtilization,
  temperature: () => scale("temperature", "celsius", 30, 90),
  power: byPower,
  health: byHealth,
  team: byTeam,
};
