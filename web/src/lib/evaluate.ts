// Evaluates a user's expression for the query page, and keeps the result as the API has returned it.
import { type Client, type RawSeries, stepParams } from "./api";
import { format } from "./format";
import { type Window, makeWindow } from "./time";

const MAX_LINES = 200;
const MAX_ROWS = 10_000;

type Request = { query: string } & ({ time: number } | ReturnType<typeof stepParams>);

export interface Answer {
  request: Request;
  response: { resultType: string; result: unknown; warnings: string[] };
  /** A scalar or a string is one series without labels. */
  series: RawSeries[];
  isTruncated: boolean;
  seconds: number;
}

async function evaluate(api: Client, path: string, request: Request, limit: number): Promise<Answer> {
  const began = performance.now();
  const { resultType, result } = await api.post<{ resultType: string; result: never }>(path, { ...request, limit });
  const isTruncated = api.warnings.delete("results truncated due to limit");
  if (isTruncated) api.warnings.add(`The result is truncated to ${format(limit)} series. Narrow it, or use topk.`);
  return {
    request,
    response: { resultType, result, warnings: [...api.warnings] },
    series: resultType === "scalar" || resultType === "string" ? [{ metric: {}, value: result }] : result,
    isTruncated,
    seconds: (performance.now() - began) / 1000,
  };
}

export const evaluateAt = (api: Client, query: string, time: number) =>
  evaluate(api, "query", { query, time }, MAX_ROWS);

/**
 * Returns the answer with the window that it covers. The last step can be almost a step before the window's end, and so
 * before all data of a new metric. With mayNarrow, an empty answer gives way to one about that remainder.
 */
export async function evaluateOver(api: Client, query: string, window: Window, mayNarrow: boolean) {
  const over = async (w: Window) => ({
    ...(await evaluate(api, "query_range", { query, ...stepParams(w) }, MAX_LINES)),
    window: w,
  });
  const whole = await over(window);
  let answer = whole;
  while (mayNarrow && !answer.series.length && window.end % answer.window.step >= 1) {
    answer = await over(makeWindow(answer.window.step, window.end, window.end));
  }
  return answer.series.length ? { ...answer, isNarrowed: answer !== whole } : { ...whole, isNarrowed: false };
}

/** Returns each time and value of a series, in order. A native histogram's value is its count and sum. */
export function samplesOf({ value, values = [], histogram, histograms = [] }: RawSeries) {
  const described = (histogram ? [histogram] : histograms).map(([time, { count, sum }]): [number, string] => [
    time,
    `{count: ${count}, sum: ${sum}}`,
  ]);
  return [...(value ? [value] : values), ...described].sort(([a], [b]) => a - b);
}

/** Reports whether the text of a value is a number other than NaN and the infinities. */
export const isFiniteText = (text: string) => /^-?\d+(\.\d+)?(e[-+]\d+)?$/.test(text);
