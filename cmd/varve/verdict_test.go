package main

import (
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// correct runs varve gpu correct. flags are separated by spaces, and may override the range.
func (s *simulation) correct(from, to time.Time, flags string) (string, error) {
	args := []string{"gpu", "correct", "--start=" + from.Format(time.RFC3339), "--end=" + to.Format(time.RFC3339)}
	return s.client(append(args, strings.Fields(flags)...)...)
}

func (s *simulation) corrections() string {
	s.t.Helper()
	out, err := s.client("gpu", "corrections")
	require.NoError(s.t, err)
	return out
}

// trainingGPU returns an idle GPU of the workload "train" on the node "n".
func trainingGPU(cluster, namespace string, from, to time.Time) pastSeries {
	const format = `{UUID="%s%s",gpu=%[2]q,Hostname="n",cluster=%[1]q,namespace=%q,pod="train",zero="1"}`
	return pastSeries{"DCGM_FI_DEV_GPU_UTIL" + fmt.Sprintf(format, cluster, namespace), from, to}
}

const declareFailure = "--workload=train --verdict=failure --reason=storage"

func TestCorrectionsChangeBills(t *testing.T) {
	t.Parallel()
	type bill = map[string]float64
	start := time.Date(simulationStart.Year(), simulationStart.Month()-2, 10, 0, 0, 0, 0, time.UTC)
	month := func(n int) string { return start.AddDate(0, n, 0).Format("2006-01") }
	minute := func(n int) time.Time { return start.Add(time.Duration(n) * time.Minute) }
	prices := writeConfig(t, "- {from: 2000-01-01, price: 60}") // One for each minute.
	s := newSimulation(t, 0, append(slices.Clip(gpuModelFlags), "--capacity.prices-file="+prices)...)
	correct := func(from, to int, flags string) {
		t.Helper()
		_, err := s.correct(minute(from), minute(to), flags)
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

	correct(70, 90, declareFailure)
	s.requireBill(month(0), bill{"a": 40})
	require.Regexp(t, `^\S+  failure +--cluster="east" --namespace="a" --workload="train" `+
		`--start=\S+T01:10:00Z --end=\S+T01:30:00Z  storage\n$`, s.corrections())

	causes, err := s.client("capacity", "--range="+month(0), "--table=causes")
	require.NoError(t, err)
	require.Contains(t, causes, "\nstorage,,0,", "a workload's failure is listed, but is no node failure")

	// The later decision counts.
	const recorded = "sum_over_time(varve:ledger_recorded_seconds[1d])"
	before := s.values(recorded, start.Add(day))
	correct(85, 600, "--workload=train --verdict=no-failure --reason=recovered")
	s.requireBill(month(0), bill{"a": 45})
	require.Equal(t, before, s.values(recorded, start.Add(day)), "a correction does not extend the history")
	correct(85, 600, "--workload=train --withdraw")
	s.requireBill(month(0), bill{"a": 40})

	backup := t.TempDir()
	_, err = s.catalogCommand("backup", backup)
	require.NoError(t, err)
	require.NoError(t, os.RemoveAll(filepath.Join(s.dir, "bucket/__varve__/corrections")))
	require.Empty(t, s.corrections())
	_, err = s.catalogCommand("restore", backup)
	require.NoError(t, err)
	s.restart()
	recompute()
	s.requireBill(month(0), bill{"a": 40})

	// A closed month keeps its bill, and the next one has the difference.
	_, err = s.client("billing", "close", month(0), "--force") // The GPU was busy without an owner.
	require.NoError(t, err)
	correct(0, 100, "--workload=train --withdraw")
	require.Empty(t, s.corrections())
	s.requireBill(month(0), bill{"a": 40})
	s.requireBill(month(1), bill{"a*": 20})
	correct(70, 100, declareFailure)
	s.requireBill(month(1), bill{"a*": -10})

	// Without a decision, a recomputation would silently change the bill.
	name := filepath.Join(s.dir, "bucket/__varve__/corrections", modelTenant, "000005.json")
	require.NoError(t, os.WriteFile(name, []byte("{"), 0o666))
	_, err = s.replay("backfill", "", start, start.Add(day), "--gpu", "--replace")
	require.ErrorContains(t, err, "000005.json")
}

func TestInvalidCorrections(t *testing.T) {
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
		{"ambiguous cluster", declareFailure + " --namespace=a", `--cluster="" --namespace="a"`},
		{"ambiguous namespace", declareFailure + " --cluster=east", `--cluster="east" --namespace="b"`},
		{"future", valid + "--end=+1h", "in the future"},
		{"reversed range", valid + "--start=now", "before end"},
		{"mistyped year", valid + "--start=-1y", "longer than 92 days"},
		{"unknown verdict", valid + "--verdict=maybe", `got "maybe"`},
		{"no verdict", "--node=n", "--verdict"},
		{"verdict and withdrawal", valid + "--withdraw", "together"},
		{"no reason", valid + "--reason=", "needs a reason"},
		{"escape sequence", valid + "--reason=\x1b[2J", "one line"},
		{"nothing to withdraw", "--node=n --withdraw", "no correction"},
		{"no admin scope", valid + "--token-file=" + writeConfig(t, "reader"), "403"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, err := s.correct(from, to, tc.flags)
			require.ErrorContains(t, err, tc.want)
			require.Empty(t, s.corrections())
		})
	}

	for _, flags := range []string{
		valid + "--token-file=" + writeConfig(t, "admin"), valid + "--cluster=", "--node=n --cluster=east --withdraw",
	} {
		_, err := s.correct(from, to, flags)
		require.NoError(t, err, flags)
	}
	require.Regexp(t, `^.* --cluster="" --node="n" .*\n$`, s.corrections())
}

func TestCorrectionsThatCannotBeRecomputed(t *testing.T) {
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
			out, err := s.correct(from.Add(10*time.Minute), from.Add(20*time.Minute), declareFailure)
			if !tc.backfillHelps {
				require.ErrorContains(t, err, tc.want)
				require.Empty(t, s.corrections())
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
