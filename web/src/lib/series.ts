import { type Labels, seriesName } from "./api";
import { groupBy, mean, trueLast } from "./math";

/** The labels by which people know a series, in the order in which they are shown. */
const FAMILIAR = ["__name__", "cluster", "node", "Hostname", "hostname", "gpu", "team", "workload"];

export function labelNames(sets: Labels[]) {
  const names = new Set(sets.flatMap(Object.keys));
  return [...new Set([...FAMILIAR.filter((name) => names.has(name)), ...[...names].sort()])];
}

/**
 * Returns few labels that tell some series apart. It drops each label that the others make redundant, the unfamiliar
 * and long ones first. So of UUID, pci_bus_id, instance, Hostname and gpu, the last two remain.
 */
export function distinguishingLabels(sets: Labels[]) {
  let kept = labelNames(sets).filter((name) => sets.some((labels) => labels[name] !== sets[0][name]));
  const lengths = new Map(kept.map((name) => [name, mean(sets.map((labels) => labels[name]?.length))]));
  const leastUseful = (a: string, b: string) =>
    trueLast(FAMILIAR.includes(a), FAMILIAR.includes(b)) || lengths.get(b)! - lengths.get(a)!;
  for (const name of kept.filter((name) => name !== "__name__").sort(leastUseful)) {
    const others = kept.filter((other) => other !== name);
    const distinct = new Set(sets.map((labels) => JSON.stringify(others.map((other) => labels[other]))));
    if (distinct.size === sets.length) kept = others;
  }
  return kept;
}

/** Returns a short, unique name for each series. An unfamiliar label appears only in the names that need it. */
export function shortNames(sets: Labels[]) {
  const names = sets.length > 1 ? distinguishingLabels(sets) : labelNames(sets).slice(0, 4);
  const shown = sets.map((): Labels => ({}));
  for (const name of names) {
    // Namesakes are the indexes of the series that the labels shown so far do not tell apart.
    for (const namesakes of groupBy([...sets.keys()], (i) => JSON.stringify(shown[i])).values()) {
      const helps = namesakes.some((i) => sets[i][name] !== sets[namesakes[0]][name]);
      const isShown = helps || FAMILIAR.includes(name) || sets.length === 1;
      if (!isShown) continue;
      for (const i of namesakes) shown[i][name] = sets[i][name] ?? "";
    }
  }
  return shown.map(seriesName);
}
