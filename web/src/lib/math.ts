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

export function groupBy<T, K>(items: T[], key: (item: T) => K) {
  const groups = new Map<K, T[]>();
  for (const item of items) {
    const k = key(item);
    if (!groups.get(k)?.push(item)) groups.set(k, [item]);
  }
  return groups;
}
