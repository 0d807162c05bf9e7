import { useLoad } from "../lib/api";
import type { Hardware, loadErrors } from "../lib/diagnostics";
import { graphLink } from "../lib/links";
import { type Window, setWindow, steps, withLastStep } from "../lib/time";
import { Chart } from "./chart";
import { Card, Loaded } from "./layout";
import { QueryLink } from "./panels";

/** Shows a card for each chart that a loader of lib/diagnostics.ts finds, or else the text none. */
export function Diagnostics(props: { loader: typeof loadErrors; hardware: Hardware; window: Window; none?: string }) {
  const { loader, hardware } = props;
  const window = withLastStep(props.window);
  const load = useLoad(
    async (api) => ({ times: steps(window), charts: await loader(api, hardware, window) }),
    [hardware, steps(window).at(-1), window.range],
  );
  return (
    <Loaded load={load} what="some charts">
      {({ times, charts }) =>
        !charts.length ? (
          props.none && <p class="muted">{props.none}</p>
        ) : (
          <div class="grid">
            {charts.map(({ title, query, ...chart }) => (
              <Card key={title} title={title} actions={<QueryLink to={graphLink(query, window)} />}>
                <Chart {...chart} times={times} onZoom={setWindow} />
              </Card>
            ))}
          </div>
        )
      }
    </Loaded>
  );
}
