// The alerts and failures of the whole fleet over time.
import { TimePicker, searchWords } from "../components/controls";
import { Badge, Card, LabelList, Loaded } from "../components/layout";
import { NoRows, Shortened, wantsAllRows } from "../components/lists";
import { clusterColumn } from "../components/panels";
import { TableCard, useReport, withParts } from "../components/report";
import { SilenceOf } from "../components/silences";
import { Table } from "../components/table";
import { VerdictList } from "../components/verdicts";
import { type Episode, MAX_FLEET_ALERTS, formatLength, loadFleetEpisodes } from "../lib/alerts";
import { useLoad } from "../lib/api";
import { formatTime } from "../lib/format";
import { around, severities, subjectOf } from "../lib/model";
import { DAY, HOUR, MINUTE, type Window, setWindow, useNow, useWindow } from "../lib/time";

export function History() {
  const window = useWindow(DAY, 5 * MINUTE);
  return (
    <>
      <TimePicker window={window} onChange={setWindow} />
      <PastAlerts window={window} />
      <PastFailures window={window} />
      <VerdictList />
    </>
  );
}

function PastAlerts({ window }: { window: Window }) {
  const words = searchWords();
  const wantsAll = wantsAllRows("episodes");
  const now = useNow(5 * MINUTE);
  const inputs = [words, window, wantsAll, window.live || now];
  const load = useLoad((api) => loadFleetEpisodes(api, words, window, wantsAll), inputs);
  const subject = (e: Episode) => subjectOf(e.labels, around(e.start, e.end));
  const otherLabels = ({ labels: { alertname: _name, severity: _severity, ...others } }: Episode) => others;
  return (
    <Card title="Alert history" note="Those that fired in this time range, the latest first">
      {load.data?.isShortened && (
        <Shortened id="episodes" text={`These are only the latest ${MAX_FLEET_ALERTS} alerts of each severity.`} />
      )}
      <Loaded load={load} what="the past alerts">
        {({ episodes }) => (
          <Table
            id="episodes"
            rows={episodes}
            limit={15}
            empty={<NoRows text="None in this time range." window={window} />}
            columns={[
              {
                title: "From",
                value: (e) => e.start,
                render: (e) => (e.startedBefore ? `before ${formatTime(e.startedBefore)}` : formatTime(e.start)),
              },
              {
                title: "Alert",
                value: (e) => `${severities[e.severity].rank} ${e.name}`,
                render: (e) => <Badge tone={severities[e.severity].tone}>{e.name}</Badge>,
              },
              {
                title: "Subject",
                value: (e) => subject(e)?.name ?? Object.values(otherLabels(e)).join(),
                render: (e) => subject(e)?.name ?? <LabelList labels={otherLabels(e)} />,
                link: (e) => subject(e)?.link,
              },
              clusterColumn(episodes),
              {
                title: "For",
                unit: "seconds",
                value: (e) => e.end - e.start,
                render: formatLength,
              },
              {
                title: "Status",
                wrap: true,
                value: (e) => Number(e.activeNow),
                render: (e) => (e.activeNow ? ["Firing. ", <SilenceOf alert={e.labels} />] : "Ended"),
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

function PastFailures({ window }: { window: Window }) {
  // The report covers whole hours.
  const period = {
    range: "",
    start: Math.floor((window.end - window.range) / HOUR) * HOUR,
    end: Math.ceil(window.end / HOUR) * HOUR,
    timezone: Intl.DateTimeFormat().resolvedOptions().timeZone,
  };
  const load = useReport({ ...period, ...withParts("failures unexplained maintenance clusters") }, true, window.end);
  return (
    <Loaded load={load} what="the failures">
      {(report) =>
        ["failures", "unexplained", "maintenance"].map((id) => <TableCard {...{ id, report, period }} filter="q" />)
      }
    </Loaded>
  );
}
