import { FiringNow } from "../components/alerts";
import { Corrections } from "../components/bill";
import { TeamBudget } from "../components/budgets";
import { Loaded, Notice, PageHeader } from "../components/layout";
import { DepartmentCard, QuotaCard, hasQuotas } from "../components/organization";
import {
  Figures,
  PeriodChart,
  type Report,
  ReportControls,
  TableCard,
  describePeriod,
  efficiencyOf,
  sameReport,
  notesOf,
  tableOf,
  useReport,
  withParts,
} from "../components/report";
import { useSession } from "../lib/api";
import { links } from "../lib/model";
import { href, param } from "../lib/url";

const PARTS =
  "summary budgets chargeback quotas workloads oversized tokens users months correction-totals corrections periods " +
  "failures clusters";

const renamed = (report: Report): Record<string, [string, string]> => ({
  teamCost: [report.estimate ? "Estimated cost" : "Owed", "for busy, idle and stalled time"],
  operatorCost: ["Not charged", "for failed and blocked GPUs"],
});

/** The key keeps another team's figures from showing while this one's load. */
export const TeamPage = () => <Team key={param("team")} team={param("team")} />;

function Team({ team }: { team: string }) {
  const load = useReport(withParts(PARTS));
  const isConfined = Boolean(useSession().department);
  const all = <a href={href("capacity", sameReport())}>All teams</a>;
  if (!team) return <Notice>This address names no team. {all}</Notice>;
  const gpus = <a href={links.fleet({ cluster: param("cluster"), team })}>Its GPUs now</a>;
  return (
    <>
      <PageHeader
        title={team}
        above={all}
        below={
          load.data && (
            <>
              {describePeriod(load.data)} {!isConfined && <>· {gpus}</>}
            </>
          )
        }
      >
        <ReportControls report={load.data} />
      </PageHeader>
      {!isConfined && <FiringNow labels={{ cluster: param("cluster") || undefined, team }} lead="Firing now:" />}
      <Loaded load={load} what="the team's report">
        {(report) => (
          <>
            {notesOf(report).map((note) => (
              <Notice>{note}</Notice>
            ))}
            <Figures report={report} ids={["teamCost", "wasteCost", "operatorCost"]} renamed={renamed(report)} />
            <TeamBudget report={report} />
            <Figures report={report} ids={["busy", "idle", "stalled", "blocked", "wasteRatio"]} />
            <Figures report={report} ids={[...efficiencyOf(report), "energy"]} />
            <DepartmentCard id="chargeback" report={report} />
            {hasQuotas(report) && <QuotaCard report={report} />}
            <TableCard id="workloads" report={report} />
            <TableCard id="oversized" report={report} />
            <TableCard id="tokens" report={report} />
            <TableCard id="users" report={report} />
            <TableCard id="months" report={report} />
            <Corrections report={report} />
            <PeriodChart table={tableOf(report, "periods")} wide />
            <TableCard id="failures" report={report} />
          </>
        )}
      </Loaded>
    </>
  );
}
