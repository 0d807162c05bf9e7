package capacity

import (
	"fmt"
	"hash/crc32"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
)

// fail records a failure in the hours [from, to), with the labels of each of its reasons. It returns " failure=ID".
func (s *store) fail(from, to int, reasons ...string) string {
	start := monday.Add(time.Duration(from) * time.Hour)
	id := fmt.Sprintf(" failure=%s-%08x", start.Format("20060102-150405"), crc32.ChecksumIEEE([]byte(reasons[0])))
	for _, labels := range reasons {
		for hour := from; hour < to; hour++ {
			end := monday.Add(time.Duration(hour+1) * time.Hour)
			s.during(hour, hour+1, float64(end.Unix()), failure.MetricRecords, fmt.Sprint(labels, id, " since=", start.Unix()))
		}
	}
	return id
}

func TestViewsOfAFailure(t *testing.T) {
	s := newStore(t)
	id := s.fail(2, 8, "node=n1 reason=xid source=varve", "node=n1 reason=fan source=slurm")
	s.during(2, 8, 3600, failure.MetricDowntime, id)
	s.book(2, 4, 7, "state=blocked team=a workload=train failed_node=n1"+id)
	s.book(2, 3, 1, "state=unhealthy team=b workload=serve node=n1"+id)
	s.book(4, 8, 8, "state=unavailable failed_node=n1"+id)
	s.book(2, 3, 1, "state=busy team=c")
	// These belong to no failure.
	s.book(2, 3, 1, "state=unhealthy node=n2")
	s.book(2, 3, 0.2, "state=unknown node=n3 failure=20260330-020000-00000000")

	day := monday.AddDate(0, 0, 1)
	during := monday.Add(3*time.Hour + 31*time.Minute)
	for _, c := range []struct {
		name, params string
		now          time.Time
		want         string
	}{
		{"operator", "", day, "n1 | 02:00 | 08:00 | - | fan, xid | a, b | 47 | 6"},
		{"ongoing", "", during, "n1 | 02:00 | - | ongoing | fan, xid | a, b | 15 | 2"},
		{"later range", "start=2026-03-30T07:00:00Z", day, "n1 | 02:00 | 08:00 | - | fan, xid | - | 8 | 1"},
		{"blocked team", "team=a", day, "n1 | 02:00 | 04:00 | - | - | a | 14 | -"},
		{"team that is still blocked", "team=a", during, "n1 | 02:00 | - | ongoing | - | a | 14 | -"},
		{"team that held the GPU", "team=b", day, "n1 | 02:00 | 03:00 | - | - | b | 1 | -"},
		{"other team", "team=c", day, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			rows := s.report(c.params, c.now).lines("failures", "node from to status reasons team lost downtime")
			require.Equal(t, c.want, strings.Join(rows, "\n"))
		})
	}
	t.Run("the time to repair includes the time before the range", func(t *testing.T) {
		require.Equal(t, 6.0, s.report("start=2026-03-30T07:00:00Z", day).figure("timeToRepair"))
	})
}

func TestStandingFaultIsAHint(t *testing.T) {
	s := newStore(t)
	all := minutes(0, 181)
	s.expose(all, 0, freeGPU, "n1")
	s.expose(all, 1, condition, "n1", "GpuPowerWatch")
	s.expose(minutes(90, 120), 1, cordon, "n1")
	s.record(all.Start, all.End, testStep)
	report := s.report("", all.End)
	require.Empty(t, report.records("failures"))
	require.Equal(t, []string{"cordoned | GpuPowerWatch"}, report.lines("unexplained", "reasons hints"))
}

func TestRefusesFailuresWithoutID(t *testing.T) {
	for _, c := range []struct{ name, metric, labels string }{
		{"failed GPU", failure.MetricFailedParts, "uuid=u1"},
		{"repair that began before the range", ledger.TeamSeconds, "state=unavailable failed_uuid=u1"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStore(t)
			s.book(0, 1, 1, "state=free")
			s.during(0, 1, 1, c.metric, c.labels)
			for _, path := range []string{"/", SuspectsPath} {
				require.Contains(t, s.get(path, http.StatusBadRequest), "varve rules backfill --gpu --replace --start=", path)
			}
		})
	}
}

// Any recomputation can change the ID of a failure.
func TestRelabeledFailureChangesNoBill(t *testing.T) {
	before, after := newStore(t), newStore(t)
	for s, label := range map[*store]string{before: " failure=other", after: after.fail(0, 2, "node=n1")} {
		s.book(0, 2, 1, "state=busy team=a")
		s.book(0, 2, 7, "state=blocked team=a failed_node=n1"+label)
		s.during(0, 2, 8*3600, ledger.TotalSeconds, "")
	}
	h := before.billingHandler()
	post := poster(t, h)
	post(ClosePath+"?month=2026-03", http.StatusOK)
	bills := func() (text string) {
		for _, table := range []string{"months", "teams", "corrections", "focus"} {
			text += post("/?range=this-year&format=csv&table="+table, http.StatusOK)
		}
		return text
	}
	want := bills()
	require.Contains(t, want, "2026-03,closed,a,2,0,2")
	h.source.Query = after.query
	require.Equal(t, want, bills())
}

func TestStatusInLastMonthsTables(t *testing.T) {
	s := newStore(t)
	all := minutes(46*60, 80*60+1) // April begins after 48 hours.
	for node, during := range map[string]tally.Span{"ended": minutes(47*60, 77*60), "open": minutes(47*60+30, 81*60)} {
		s.expose(all, 0, freeGPU, node)
		s.expose(during, 1, drainReason, node, "fan")
		s.expose(all, 0, freeGPU, node+"-cordon")
		s.expose(during, 1, cordon, node+"-cordon")
	}
	s.record(all.Start, all.End, testStep)
	for _, params := range []string{"range=last-month", "start=2026-03-01&end=2026-04-01"} {
		t.Run(params, func(t *testing.T) {
			report := s.report(params, all.End)
			want := []string{"23:00 | 05:00 | - | 1.1", "23:30 | - | ongoing | 0.58"}
			require.Equal(t, want, report.lines("failures", "from to status downtime"))
			require.Equal(t, want, report.lines("unexplained", "from to status downtime"))
			require.Equal(t, 30.0, report.figure("timeToRepair"))
		})
	}
}

func TestFailureListsJobsThatLostNoTime(t *testing.T) {
	s := newStore(t)
	id := s.fail(2, 8, "node=n1 reason=xid")
	for _, team := range []string{"a", "b", "c"} {
		s.book(0, 2, 1, "state=busy team="+team)
	}
	s.during(2, 3, 1, failure.MetricWorkloads, "team=a workload=train"+id)
	s.during(2, 3, 1, failure.MetricWorkloads, "team=b workload=serve"+id)
	for _, c := range []struct{ name, params, want string }{
		{"operator", "", "02:00 | a, b | serve, train | 0"},
		{"later range", "start=2026-03-30T07:00:00Z", "02:00 | a, b | serve, train | 0"},
		{"team", "team=a", "02:00 | a | train | 0"},
		{"other team", "team=c", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			rows := s.report(c.params, monday.AddDate(0, 0, 1)).lines("failures", "from team workload lost")
			require.Equal(t, c.want, strings.Join(rows, "\n"))
		})
	}
}

func TestFailureWithoutANode(t *testing.T) {
	s := newStore(t)
	s.book(2, 3, 32, "state=blocked node=sound workload=train"+s.fail(2, 3, "cause=link source=varve"))
	report := s.report("", monday.AddDate(0, 0, 1))
	require.Equal(t, []string{"- | train | 32"}, report.lines("failures", "node workload lost"))
	require.Equal(t, 1.0, report.figure("incidents"))
	require.Contains(t, s.get("/", http.StatusOK), "no single node is known to be at fault")
	require.Contains(t, s.get(SuspectsPath, http.StatusOK), `"nodes":[]`)
}

func TestFailuresAreUnreliableWithoutAScheduler(t *testing.T) {
	const busyGPU = `DCGM_FI_DEV_GPU_UTIL{cluster=%[1]q, UUID=%[1]q, Hostname=%[1]q, namespace=%[1]q, pod="p"}`
	const ready = `kube_node_status_condition{cluster=%[1]q, node=%[1]q, condition="Ready", status="true"}`
	s := newStore(t)
	all := minutes(0, 121)
	for cluster := range strings.FieldsSeq("bare late listed ready") {
		s.expose(all, 90, busyGPU, cluster)
	}
	s.expose(minutes(65, 121), 1, ready, "late")
	s.expose(all, 1, `kube_node_info{cluster="listed", node="listed"}`)
	s.expose(all, 1, ready, "ready") // As under DRA, the scheduler counts no GPUs.
	s.record(all.Start, all.End, testStep)

	const everyCluster = "bare 100%, late 50%, listed 100%"
	note := regexp.MustCompile(`in cluster [^a-z]+([a-z]+)\S+ is unreliable\D+(\d+%)`)
	for _, c := range []struct{ name, path, want string }{
		{"JSON", "/?table=failures", everyCluster + ", " + everyCluster}, // With the table, and in the notes.
		{"text", "/?format=text", everyCluster},
		{"text of the table", "/?format=text&table=failures", everyCluster},
		{"HTML", "/?format=html", everyCluster},
		{"suspects", SuspectsPath, everyCluster},
		{"team", "/?format=text&team=late", "late 50%"},
		{"cluster with a scheduler", "/?cluster=ready", ""},
		{"table of bills", "/?table=teams", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			var got []string
			for _, match := range note.FindAllStringSubmatch(s.get(c.path, http.StatusOK), -1) {
				got = append(got, match[1]+" "+match[2])
			}
			require.Equal(t, c.want, strings.Join(got, ", "))
		})
	}
}
