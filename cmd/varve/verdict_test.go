package main

import (
	"encoding/csv"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	demomodel "github.com/varvedb/varve/cmd/fleetgen/model"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/simulator/demo"
)

// decide runs varve gpu verdict. flags are separated by spaces, and may override the range.
func (s *simulation) decide(from, to time.Time, flags string) (string, error) {
	args := []string{"gpu", "verdict", "--start=" + from.Format(time.RFC3339), "--end=" + to.Format(time.RFC3339)}
	return s.client(append(args, strings.Fields(flags)...)...)
}

func (s *simulation) verdicts() string {
	s.t.Helper()
	out, err := s.client("gpu", "verdicts")
	require.NoError(s.t, err)
	return out
}

// trainingGPU returns an idle GPU of the workload "train" on the node "n".
func trainingGPU(cluster, namespace string, from, to time.Time) pastSeries {
	const format = `{UUID="%s%s",gpu=%[2]q,Hostname="n",cluster=%[1]q,namespace=%q,pod="train",zero="1"}`
	return pastSeries{"DCGM_FI_DEV_GPU_UTIL" + fmt.Sprintf(format, cluster, namespace), from, to}
}

const declareFailure = "--workload=train --verdict=failure --reason=storage"

func TestVerdictsChangeBills(t *testing.T) {
	t.Parallel()
	type bill = map[string]float64
	start := time.Date(simulationStart.Year(), simulationStart.Month()-2, 10, 0, 0, 0, 0, time.UTC)
	month := func(n int) string { return start.AddDate(0, n, 0).Format("2006-01") }
	minute := func(n int) time.Time { return start.Add(time.Duration(n) * time.Minute) }
	prices := writeConfig(t, "- {from: 2000-01-01, price: 60}") // One for each minute.
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.prices-file="+prices)...)
	decide := func(from, to int, flags string) {
		t.Helper()
		_, err := s.decide(minute(from), minute(to), flags)
		require.NoError(t, err)
		s.settle()
	}
	recompute := func() {
		t.Helper()
		_, err := s.replay("backfill", "", start, start.Add(day), "--gpu", "--replace")
		require.NoError(t, err)
	}
	// The pod is named for 55 minutes, and billed for 60, because the GPU is busy afterward.
	const unowned = `DCGM_FI_DEV_GPU_UTIL{UUID="easta",gpu="a",Hostname="n",cluster="east"}`
	s.importSeries(trainingGPU("east", "a", minute(60), minute(115)), pastSeries{unowned, minute(115), minute(180)})
	s.settle()
	s.requireBill(month(0), bill{"a": 60})

	decide(70, 90, declareFailure)
	s.requireBill(month(0), bill{"a": 40})
	require.Regexp(t, `^\S+  verdict 1 by anonymous  failure +--cluster=east --namespace=a --workload=train `+
		`--start=\S+T01:10:00Z --end=\S+T01:30:00Z  storage\n$`, s.verdicts())

	causes, err := s.client("capacity", "--range="+month(0), "--table=causes")
	require.NoError(t, err)
	require.Contains(t, causes, "\nstorage,,0,", "a workload's failure is listed, but is no node failure")

	// The later verdict counts.
	const recorded = "sum_over_time(varve:ledger_recorded_seconds[1d])"
	before := s.values(recorded, start.Add(day))
	decide(85, 600, "--workload=train --verdict=no-failure --reason=recovered")
	s.requireBill(month(0), bill{"a": 45})
	require.Equal(t, before, s.values(recorded, start.Add(day)), "a verdict does not extend the history")
	decide(85, 600, "--workload=train --withdraw")
	s.requireBill(month(0), bill{"a": 40})

	backup := t.TempDir()
	_, err = s.catalogCommand("backup", backup)
	require.NoError(t, err)
	require.NoError(t, os.RemoveAll(filepath.Join(s.dir, "bucket/__varve__/corrections")))
	require.Empty(t, s.verdicts())
	_, err = s.catalogCommand("restore", backup)
	require.NoError(t, err)
	s.restart()
	recompute()
	s.requireBill(month(0), bill{"a": 40})

	// A closed month keeps its bill, and the next one has the difference.
	_, err = s.client("billing", "close", month(0), "--force") // The GPU was busy without an owner.
	require.NoError(t, err)
	decide(0, 100, "--workload=train --withdraw")
	require.Regexp(t, `storage\n +no longer in force since \S+: withdrawal 4 by anonymous\n`, s.verdicts())
	s.requireBill(month(0), bill{"a": 40})
	s.requireBill(month(1), bill{"a*": 20})
	corrections := s.monthReport(month(1), "&format=csv&table=corrections")
	require.Regexp(t, `,a,[^,]*,idle,withdrawal 4 by anonymous,team,20,`, corrections)
	require.Regexp(t, `,a,[^,]*,blocked,withdrawal 4 by anonymous,operator,-20,`, corrections)
	for n := range 2 {
		require.Contains(t, s.monthReport(month(n), "&format=csv&table=correction-totals"),
			"withdrawal 4 by anonymous,"+month(0)+","+month(1)+",20,-20,")
	}
	teams, err := csv.NewReader(strings.NewReader(s.monthReport(month(1), "&format=csv&table=teams"))).ReadAll()
	require.NoError(t, err)
	require.Empty(t, teams[1][slices.Index(teams[0], "wasteRatio")], "the team has had no GPU in this month")
	decide(70, 100, declareFailure)
	s.requireBill(month(1), bill{"a*": -10})

	// Without a verdict, a recomputation would silently change the bill.
	name := filepath.Join(s.dir, "bucket/__varve__/corrections", modelTenant, "000005.json")
	require.NoError(t, os.WriteFile(name, []byte("{"), 0o666))
	_, err = s.replay("backfill", "", start, start.Add(day), "--gpu", "--replace")
	require.ErrorContains(t, err, "000005.json")
}

func TestVerdictCoversTheTimeOfAReportOnItsPeriod(t *testing.T) {
	t.Parallel()
	from := time.Date(simulationStart.Year(), simulationStart.Month()-2, 10, 2, 0, 0, 0, time.UTC)
	to := from.Add(time.Hour)
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.price=60")...)
	s.importSeries(trainingGPU("east", "a", from.Add(-time.Hour), to.Add(time.Hour)))
	s.settle()
	_, err := s.decide(from, to, declareFailure)
	require.NoError(t, err)
	s.settle()
	teams, err := s.client("capacity", "--table=teams",
		fmt.Sprint("--start=", from.Unix()), fmt.Sprint("--end=", to.Unix()))
	require.NoError(t, err)
	require.Contains(t, teams, "\na,0,0,0,0,1,", "the whole hour is blocked")
}

func (s *simulation) monthReport(month, params string) string {
	s.t.Helper()
	status, body := s.server.request(s.t, http.MethodGet, "/api/v1/capacity?range="+month+params, "")
	require.Equal(s.t, http.StatusOK, status, body)
	return body
}

// costsByCause returns what teams pay in a month, by "team: cause".
func (s *simulation) costsByCause(month string) map[string]float64 {
	s.t.Helper()
	rows, err := csv.NewReader(strings.NewReader(s.monthReport(month, "&format=csv&table=focus"))).ReadAll()
	require.NoError(s.t, err)
	got := map[string]float64{}
	for _, row := range rows[1:] {
		cell := func(column string) string { return row[slices.Index(rows[0], column)] }
		cost, err := strconv.ParseFloat(cell("BilledCost"), 64)
		require.NoError(s.t, err)
		if team := cell("SubAccountId"); team != "" {
			got[team+": "+cell("x_CorrectionCause")] += cost
		}
	}
	return got
}

// requireCauses checks costsByCause, and that all formats name the causes.
func (s *simulation) requireCauses(month string, want map[string]float64) {
	s.t.Helper()
	got := s.costsByCause(month)
	require.InDeltaMapValues(s.t, want, got, 0.01, "%v", got)
	report := func(params string) string { return s.monthReport(month, params) }
	text, err := s.client("capacity", "--range="+month, "--width=1000", "--limit=100")
	require.NoError(s.t, err)
	for _, body := range []string{
		text, report("&limit=100"), report("&format=html&limit=100"), report("&format=csv&table=corrections"),
	} {
		for key := range want {
			_, cause, _ := strings.Cut(key, ": ")
			require.Contains(s.t, body, cause)
		}
	}
}

// A GPU's last sample is four minutes before the end of a month. Only samples of the next month show that it has
// vanished, and they arrive after the closing.
func TestFindingCorrectsAClosedMonth(t *testing.T) {
	t.Parallel()
	start := time.Date(simulationStart.Year(), simulationStart.Month()-2, 1, 0, 0, 0, 0, time.UTC)
	month := func(n int) string { return start.AddDate(0, n, 0).Format("2006-01") }
	minute := func(n int) time.Time { return start.Add(time.Duration(n) * time.Minute) }
	prices := writeConfig(t, "- {from: 2000-01-01, price: 60}") // One for each minute.
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.prices-file="+prices)...)
	const unowned = `DCGM_FI_DEV_GPU_UTIL{UUID="eastb",gpu="b",Hostname="n",cluster="east",zero="1"}`
	s.importSeries(trainingGPU("east", "a", minute(-59), minute(-3)), pastSeries{unowned, minute(-59), minute(-3)})
	s.settle()
	_, err := s.client("billing", "close", month(-1), "--force")
	require.NoError(t, err)
	s.requireBill(month(-1), map[string]float64{"a": 60})

	s.importSeries(pastSeries{unowned, minute(1), minute(20)})
	s.settle()
	s.requireBill(month(-1), map[string]float64{"a": 60})
	s.requireCauses(month(0), map[string]float64{"a: late samples": -4})
}

func TestCorrectionsNameTheirCauses(t *testing.T) {
	t.Parallel()
	start := time.Date(simulationStart.Year(), simulationStart.Month()-3, 10, 0, 0, 0, 0, time.UTC)
	month := func(n int) string { return start.AddDate(0, n, 0).Format("2006-01") }
	minute := func(n int) time.Time { return start.Add(time.Duration(n) * time.Minute) }
	prices := writeConfig(t, "- {from: 2000-01-01, price: 60}") // One for each minute.
	s := newSimulationWithTokens(t, append(slices.Clip(gpuModelFlags), "--capacity.prices-file="+prices)...)
	must := func(_ string, err error) {
		t.Helper()
		require.NoError(t, err)
	}
	decide := func(from, to int, flags string) {
		t.Helper()
		must(s.decide(minute(from), minute(to), flags+" --token-file="+writeConfig(t, "admin")))
	}
	useForAnHour := func(team string) { // It spans midnight.
		unowned := fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{UUID="east%s",gpu=%[1]q,Hostname="n",cluster="east"}`, team)
		s.importSeries(trainingGPU("east", team, minute(-30), minute(25)), pastSeries{unowned, minute(25), minute(90)})
	}
	useForAnHour("a")
	useForAnHour("b")
	s.settle()
	decide(-28, -25, declareFailure+" --namespace=a")
	s.settle()
	must(s.client("billing", "close", month(0), "--force"))

	// One recomputation applies two verdicts, and another the late samples of the same hour.
	decide(-20, 7, declareFailure+" --namespace=a")
	decide(-5, 5, declareFailure+" --namespace=b --reason=network")
	s.settle()
	useForAnHour("c")
	s.settle()
	first := map[string]float64{
		"a: verdict 2 by admin (storage)": -27, "b: verdict 3 by admin (network)": -10, "c: late samples": 60,
	}
	s.requireCauses(month(1), first)
	s.compactFully()
	must(s.client("billing", "close", month(1)))
	s.requireCauses(month(1), first)
	_, teamBill := s.requestAs("team", http.MethodGet, "/api/v1/capacity?range="+month(1))
	require.Contains(t, teamBill, "verdict 2")
	require.NotContains(t, teamBill, "verdict 3")

	// What has been billed is no cause again, unless its month is reopened.
	decide(-20, 7, "--workload=train --namespace=a --withdraw")
	s.settle()
	decide(-3, 3, declareFailure+" --namespace=a")
	useForAnHour("d")
	s.settle()
	second := map[string]float64{
		"a: withdrawal 4 by admin": 27, "a: late samples or verdict 5 by admin (storage)": -6, "d: late samples": 60,
	}
	s.requireCauses(month(2), second)
	must(s.client("billing", "reopen", month(1)))
	maps.Copy(first, second)
	s.requireCauses(month(1), first)

	// Changes that do not add up explain nothing.
	s.mustAdmin("tsdb/delete_series", url.Values{"match[]": {`varve:ledger_team_changed_seconds{statement="1"}`}})
	s.requireCauses(month(1), map[string]float64{
		"a: unknown": -6, "b: unknown": -10, "c: unknown": 60, "d: late samples": 60,
	})
}

func TestBackfillIsACause(t *testing.T) {
	t.Parallel()
	start := time.Date(simulationStart.Year(), simulationStart.Month()-2, 10, 1, 0, 0, 0, time.UTC)
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.price=60")...)
	s.importSeries(trainingGPU("east", "a", start, start.Add(time.Hour)))
	s.settle()
	_, err := s.client("billing", "close", start.Format("2006-01"))
	require.NoError(t, err)
	s.serveFlags = append(s.serveFlags, "--gpu.user-labels=other")
	s.restart()

	_, err = s.decide(start.Add(10*time.Minute), start.Add(20*time.Minute), declareFailure)
	require.ErrorContains(t, err, "needs a backfill")
	s.settle()
	_, err = s.replay("backfill", "", start, start.Add(time.Hour), "--gpu", "--replace")
	require.NoError(t, err)
	costs := s.costsByCause(start.AddDate(0, 1, 0).Format("2006-01"))
	require.Equal(t, []string{"a: a backfill or verdict 1 by anonymous (storage)"}, slices.Collect(maps.Keys(costs)))
}

// The demo's history has longer steps than its server. web/test/verdicts.test.js covers the recent hours.
func TestVerdictOnTheHistoryOfTheDemo(t *testing.T) {
	t.Parallel()
	start := time.Date(simulationStart.Year(), simulationStart.Month()-2, 10, 3, 20, 0, 0, time.UTC)
	month := func(n int) string { return start.AddDate(0, n, 0).Format("2006-01") }
	phases := demo.Scenario{Start: start}.Past()[1:]
	phases[0].From = phases[0].To.Add(-66 * time.Hour)
	flags := append(slices.Clip(gpuModelFlags), "--capacity.price=1", "--query.lookback-delta="+demo.Lookback.String())
	s := newStoppedSimulation(t, 0, flags...)
	s.aliases = "dcgm"
	bkt, err := bucket.OpenDir(filepath.Join(s.dir, "bucket"))
	require.NoError(t, err)
	require.NoError(t, demo.WriteAll(t.Context(), bkt, modelTenant, phases, demomodel.Record))
	s.start()
	_, err = s.client("billing", "close", month(0))
	require.NoError(t, err)

	// The range extends into the next phase, whose steps are shorter.
	_, err = s.decide(phases[0].From.Add(time.Hour), phases[1].To,
		"--node=gpu-eu-01-node-00006 --verdict=no-failure --reason=drill")
	require.NoError(t, err)
	s.settle()
	// One GPU had blocked its 15 peers for 14 hours.
	require.InDeltaMapValues(t, map[string]float64{"platform: verdict 1 by anonymous (drill)": 15 * 14},
		s.costsByCause(month(1)), 0.01)
}

func TestTeamSeesOnlyItsVerdicts(t *testing.T) {
	t.Parallel()
	s := newSimulationWithTokens(t, slices.Clip(gpuModelFlags)...)
	from, to := pastDay(7).Add(time.Hour), pastDay(7).Add(2*time.Hour)
	const freeGPU = `DCGM_FI_DEV_GPU_UTIL{UUID="free",gpu="0",Hostname="spare",cluster="east",zero="1"}`
	s.importSeries(
		trainingGPU("east", "a", from, to), trainingGPU("east", "secret", from, to), pastSeries{freeGPU, from, to})
	s.settle()
	for _, params := range []string{
		"workload=train&namespace=a&verdict=failure&reason=own",
		"workload=train&namespace=secret&verdict=failure&reason=secret",
		"node=n&verdict=failure&reason=shared",
		"node=n&verdict=withdrawn&reason=mistaken",
		"node=spare&verdict=failure&reason=unused",
	} {
		path := fmt.Sprintf("/api/v1/admin/gpu/verdict?author=forged&start=%d&end=%d&%s", from.Unix(), to.Unix(), params)
		status, body := s.requestAs("admin", http.MethodPost, path)
		require.Equal(t, http.StatusOK, status, body)
		require.Contains(t, body, `"author":"admin"`)
	}
	_, ofTeam := s.requestAs("team", http.MethodGet, "/api/v1/gpu/verdicts")
	require.Regexp(t, `"own".*"shared".*"mistaken"`, ofTeam)
	require.NotRegexp(t, "secret|unused", ofTeam)
	_, ofCluster := s.requestAs("east", http.MethodGet, "/api/v1/gpu/verdicts")
	require.Contains(t, ofCluster, "unused")
	_, all := s.requestAs("reader", http.MethodGet, "/api/v1/gpu/verdicts")
	require.Regexp(t, `"own".*"secret".*"shared".*"secret".*"mistaken".*"secret"`, all)
}

func TestInvalidVerdicts(t *testing.T) {
	t.Parallel()
	s := newSimulationWithTokens(t, slices.Clip(gpuModelFlags)...)
	from, to := pastDay(7).Add(time.Hour), pastDay(7).Add(2*time.Hour)
	s.importSeries(trainingGPU("east", "a", from, to), trainingGPU("east", "b", from, to), trainingGPU("", "a", from, to))
	s.settle()
	const valid = "--node=n --cluster=east --verdict=failure --reason=fan "
	for _, tc := range []struct{ name, flags, want string }{
		{"no target", valid + "--node=", "either a node or a workload"},
		{"two targets", valid + "--workload=train", "either a node or a workload"},
		{"namespace of a node", valid + "--namespace=a", "has no namespace"},
		{"unknown node", valid + "--node=m", `the ledger has no "m"`},
		{"other cluster", valid + "--cluster=west", `the ledger has no "n"`},
		{"other time", valid + "--start=-9d --end=-8d", `the ledger has no "n"`},
		{"ambiguous cluster", declareFailure + " --namespace=a", `--cluster='' --namespace=a`},
		{"ambiguous namespace", declareFailure + " --cluster=east", `--cluster=east --namespace=b`},
		{"future", valid + "--end=+1h", "in the future"},
		{"reversed range", valid + "--start=now", "before end"},
		{"mistyped year", valid + "--start=-1y", "longer than 92 days"},
		{"unknown verdict", valid + "--verdict=maybe", `got "maybe"`},
		{"no verdict", "--node=n", "--verdict"},
		{"verdict and withdrawal", valid + "--withdraw", "together"},
		{"no reason", valid + "--reason=", "needs a reason"},
		{"escape sequence", valid + "--reason=\x1b[2J", "one line"},
		{"nothing to withdraw", "--node=n --withdraw", "no verdict"},
		{"no admin scope", valid + "--token-file=" + writeConfig(t, "reader"), "403"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, err := s.decide(from, to, tc.flags)
			require.ErrorContains(t, err, tc.want)
			require.Empty(t, s.verdicts())
		})
	}

	for _, flags := range []string{
		valid + "--token-file=" + writeConfig(t, "admin"), valid + "--cluster=", "--node=n --cluster=east --withdraw",
	} {
		_, err := s.decide(from, to, flags)
		require.NoError(t, err, flags)
	}
	require.Regexp(t, `^.* by admin .*\n.* withdrawal 3 .*\n.* --cluster='' --node=n .*\n$`, s.verdicts())
}

func TestVerdictsThatCannotBeRecomputed(t *testing.T) {
	t.Parallel()
	from, to := pastDay(3).Add(time.Hour), pastDay(3).Add(2*time.Hour)
	deleteInputs := func(s *simulation) {
		oneSample := from.Add(12 * time.Minute).Format(time.RFC3339)
		s.mustAdmin("tsdb/delete_series", url.Values{
			"match[]": {"DCGM_FI_DEV_GPU_UTIL"}, "start": {oneSample}, "end": {oneSample},
		})
	}
	for _, tc := range []struct {
		name          string
		change        func(*simulation)
		want          string
		backfillHelps bool
	}{
		{"other settings", func(s *simulation) {
			s.serveFlags = append(slices.Clip(gpuModelFlags), "--gpu.expiry=1h")
			s.restart()
		}, "other sources or settings", true},
		{"imported results", func(s *simulation) {
			s.importSeries(pastSeries{`varve:gpu_healthy{uuid="other"}`, from, to})
		}, "were imported", true},
		{"pending deletion", deleteInputs, "wait until it is final", false},
		{"final deletion", func(s *simulation) {
			deleteInputs(s)
			s.compactFully()
		}, "were deleted", true},
		{"expired samples", func(s *simulation) {
			s.rules = []modelRule{{selector(`{__name__=~".+"}`), day, 1000 * day}}
			s.restart()
			s.compactFully()
		}, "have expired", false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			s := newSimulation(t, 0, gpuModelFlags...)
			s.importSeries(trainingGPU("east", "a", from, to))
			s.settle()
			tc.change(s)
			out, err := s.decide(from.Add(10*time.Minute), from.Add(20*time.Minute), declareFailure)
			if !tc.backfillHelps {
				require.ErrorContains(t, err, tc.want)
				require.Empty(t, s.verdicts())
				return
			}
			require.ErrorContains(t, err, "needs a backfill")
			require.Contains(t, out, tc.want)
			_, advice, _ := strings.Cut(out, "\nvarve ")
			_, err = s.client(strings.Fields(advice)...)
			require.NoError(t, err)
			require.Equal(t, "600", s.values(`sum(sum_over_time(varve:ledger_team_seconds{state="blocked"}[1h]))`, to))
		})
	}
}
