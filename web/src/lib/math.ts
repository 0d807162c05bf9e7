// Statistics that skip missing values, and are NaN if there are no others.
type Values = (number | null | undefined)[];

const present = (values: Values) => values.filter((v): v is number => v != null && !isNaN(v));

const statistic = (f: (values: number[]) => number) => (values: Values) => {
  const known = present(values);
  return known.length ? f(known) : NaN;
};

export const sum = statistic((v) => v.reduce((a, b) => a + b));
export const mean = statistic((v) => sum(v) / v.length);
export const max = statistic((v) => v.reduce((a, b) => Math.max(a, b)));
export const min = statistic((v) => v.reduce((a, b) => Math.min(a, b)));

export const clamp = (v: number, low: number, high: number) => Math.max(low, Math.min(high, v));

/** Compares two conditions for a sort, so that the item for which the condition holds comes first. */
export const trueFirst = (a: boolean, b: boolean) => Number(b) - Number(a);

/** The reverse of trueFirst. */
export const trueLast = (a: boolean, b: boolean) => Number(a) - Number(b);

export function groupBy<T, K>(items: T[], key: (item: T) => K) {
  const groups = new Map<K, T[]>();
  for (const item of items) {
    const k = key(item);
    const group = groups.get(k);
    if (group) group.push(item);
    else groups.set(k, [item]);
  }
  return groups;
}
