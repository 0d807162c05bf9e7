package gpumodel_test

import (
	"context"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// sendCase stores the series of some lines of a golden case, without reporting any as late.
func sendCase(w *rulertest.World, lines ...string) {
	db := gputest.DB{}
	db.Add(w.T, lines...)
	m := db.Matrix()
	for _, s := range m {
		for i := range s.Floats {
			s.Floats[i].T += w.Start.Sub(gputest.Origin).Milliseconds()
		}
	}
	_ = w.Write("a", m)
}

// books lists the samples of the ledger, the failures and the runs up to a minute.
func books(w *rulertest.World, m promql.Matrix, until float64) (lines []string) {
	for _, s := range m {
		name := s.Metric.Get("__name__")
		for _, p := range s.Floats {
			isBook := strings.HasPrefix(name, "varve:ledger_") || strings.HasPrefix(name, "varve:run_")
			if isBook && !value.IsStaleNaN(p.F) && p.T <= w.Minute(until).UnixMilli() {
				lines = append(lines, fmt.Sprint(s.Metric, " ", (p.T-w.Start.UnixMilli())/60_000, " ", math.Round(p.F*1e3)))
			}
		}
	}
	slices.Sort(lines)
	return lines
}

// requireSameAsBackfill compares the stored results up to a minute with those of one computation from the start.
func requireSameAsBackfill(w *rulertest.World, until float64) {
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(w.T, err)
	samples := gputest.DB{}
	for _, s := range w.SelectSeries("a", nil) {
		if !strings.HasPrefix(s.Metric.Get("__name__"), "varve:") {
			samples.Insert(s)
		}
	}
	backfilled := gputest.DB{}
	replay := rules.Replay{
		MinTime: w.Start.UnixMilli(), MaxTime: time.Now().Add(-time.Minute).UnixMilli(),
		Query: samples.Query, Append: backfilled.Write,
	}
	m.Spec(nil, nil).Recording().AddTo(&replay)
	_, err = replay.Run(context.Background())
	require.NoError(w.T, err)
	want, got := books(w, backfilled.Matrix(), until), books(w, w.SelectSeries("a", nil), until)
	only := func(a, b []string) []string {
		return slices.DeleteFunc(slices.Clone(a), func(line string) bool {
			_, found := slices.BinarySearch(b, line)
			return found
		})
	}
	require.NotEmpty(w.T, want)
	require.Empty(w.T, only(got, want), "only the ruler has these; it lacks %s", only(want, got))
	require.Empty(w.T, only(want, got), "only the backfill has these")
}

func gpuMinutes(w *rulertest.World, states string, until float64) float64 {
	return w.Value(fmt.Sprintf(`sum(sum_over_time(varve:ledger_team_seconds{state=~%q}[3h])) / 60`, states), until)
}

// crash is a job on two nodes, one of which dies after minute 14, and is not ready from minute 20.
var crash = []string{
	"node n1", "node n2 unready 20-", "pod n1 0- ml/a-worker-0 2", "pod n2 0- ml/a-worker-1 2",
	"gpus n1 0-1 ml/a-worker-0 0:training 15:hanging", "gpus n2 0-1 ml/a-worker-1 0:training 15:absent",
}

func TestFindingsCorrectTheLedger(t *testing.T) {
	const last = 34
	for _, c := range []struct {
		name            string
		input           []string
		billed, stalled float64 // In GPU-minutes.
	}{
		{name: "crash", input: crash, billed: 4 * 15},
		{name: "crash without stale markers", input: append(slices.Clip(crash), "no-stale-markers"), billed: 4 * 15},
		{name: "hang", input: []string{"gpus n1 0 ml/a 0:training 11:hanging 26:training"}, billed: 35, stalled: 15},
		{name: "timeout", input: []string{"gpus n1 0 ml/a 0:training 11:hanging 20:resting"}, billed: 35, stalled: 9},
	} {
		// Each finding is made at step 20, which is evaluated at minute 21.
		for _, run := range []struct {
			name     string
			midnight int       // The minute at which a day begins.
			kills    []float64 // The minutes at which the ruler is killed.
			downtime float64
		}{
			{name: "steady"},
			{name: "across midnight", midnight: 17},
			{name: "killed before and after the finding", kills: []float64{18.5, 21.5}},
			{name: "down during the finding", kills: []float64{19.5}, downtime: 4},
		} {
			rulertest.SimulateCase(t, c.name+", "+run.name, func(t *testing.T, w *rulertest.World) {
				time.Sleep(24*time.Hour - time.Duration(run.midnight)*time.Minute)
				w.Start = time.Now()
				w.WithModel()
				sendCase(w, c.input...)
				m := w.Run("r")
				for i, at := range run.kills {
					w.Until(at)
					m.Kill()
					w.Until(at + run.downtime)
					m = w.Run(fmt.Sprint("r", i))
				}
				w.Until(last + 1.5)
				w.RequireEmptyQueue()
				require.Equal(t, c.billed, gpuMinutes(w, "busy|idle|stalled", last))
				require.Equal(t, c.stalled, gpuMinutes(w, "stalled", last))
				requireSameAsBackfill(w, last)
				if len(run.kills) == 0 {
					require.LessOrEqual(t, w.Replaced, 16*time.Minute, "a correction must be narrow")
				}
			})
		}
	}
}

// The silence is longer than any other finding reaches.
func TestComebackCorrectsTheLedger(t *testing.T) {
	const last = 84
	input := []string{
		"node n1,n2", "gpus n1 0-1 - 0:training", "pod n1 0- ml/a 2", "pod n2 0- ml/b 4", "pod n2 0-40 ml/c 1",
		"interrupt 6-74 kube_",
	}
	for name, downtime := range map[string]struct{ from, to float64 }{
		"steady": {}, "killed in the silence": {50.5, 50.5}, "down at the comeback": {72.5, 78.5},
	} {
		rulertest.SimulateCase(t, name, func(t *testing.T, w *rulertest.World) {
			w.WithModel()
			sendCase(w, input...)
			m := w.Run("r")
			if downtime.from > 0 {
				w.Until(downtime.from)
				m.Kill()
				w.Until(downtime.to)
				w.Run("r2")
			}
			w.Until(last + 1.5)
			w.RequireEmptyQueue()
			billed := w.Value(`sum(sum_over_time(varve:ledger_team_seconds{team="ml"}[3h])) / 60`, last)
			require.Equal(t, (2+4)*(last+1.0)+21, billed)
			requireSameAsBackfill(w, last)
		})
	}
}

// The backlog begins after the first steps that the finding has covered.
func TestBacklogWithdrawsAFinding(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		sendCase(w, "gpus n1 0-1 ml/a 0:training 11:hanging")
		w.Run("r")
		w.Until(30.5)
		require.Equal(t, 2*7.0, gpuMinutes(w, "stalled", 17))

		// Now the job turns out to count its steps, and to have gone on all the time.
		sendCase(w, `series 18-=+10 train_step_total{namespace="ml", pod="a"}`)
		backlog := late.Samples{
			MinTime: w.Minute(18).UnixMilli(), MaxTime: w.Minute(30).UnixMilli(), Stored: w.Minute(30.5).UnixMilli(),
		}
		_, err := late.Add(t.Context(), w.Bucket, "a", late.Entries{Samples: []late.Samples{backlog}})
		require.NoError(t, err)
		w.Until(45.5)
		w.RequireEmptyQueue()
		require.Zero(t, gpuMinutes(w, "stalled", 44))
		requireSameAsBackfill(w, 44)
	})
}

// Each job hangs five minutes after the previous one, so that every step is covered by some finding.
func TestOverlappingFindingsComeToAnEnd(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		for i := range 8 {
			sendCase(w, fmt.Sprintf("gpus n1 %d ml/%c 0:training %d:hanging %d:training", i, 'a'+i, 5+5*i, 17+5*i))
		}
		w.Run("r")
		w.Until(70.5)
		w.RequireEmptyQueue()
		require.Equal(t, 8*12.0, gpuMinutes(w, "stalled", 69))
		require.LessOrEqual(t, w.Replaced, 2*70*time.Minute)
		requireSameAsBackfill(w, 69)
	})
}

// The correction for a lagging sender takes longer than the time between two findings.
func TestFindingsDoNotStarveALaggingSender(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		lagging := late.Gap{
			Group: gpumodel.ID("a"), MinTime: w.Minute(-60).UnixMilli(), MaxTime: w.Minute(-50).UnixMilli(), Lagging: true,
		}
		var once sync.Once
		w.WithModel()
		w.OnQuery(func(ctx context.Context, expr string) {
			if expr == "count("+allocation.MetricReporting+")" {
				once.Do(func() { _ = loop.Sleep(ctx, 5*time.Minute) })
			}
		})
		for i := range 4 {
			sendCase(w, fmt.Sprintf("gpus n1 %d ml/%c 0:training %d:hanging %d:training", i, 'a'+i, 1+3*i, 13+3*i))
		}
		w.Run("r")
		w.Until(4.5)
		_, err := late.Add(t.Context(), w.Bucket, "a", late.Entries{Gaps: []late.Gap{lagging}})
		require.NoError(t, err)
		w.Until(26.5)
		w.RequireEmptyQueue()
		require.Equal(t, 4*12.0, gpuMinutes(w, "stalled", 25))
	})
}

func TestRepeatedHangsPage(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		sendCase(w, "gpus n1 0 ml/a 0:training 5:hanging 14:resting 15:training 20:hanging 29:resting 30:training")
		w.Run("r")
		w.Until(60.5)
		require.Equal(t, []string{"GPUWorkloadStalled 30-"}, allPages(w))
	})
}

// At no moment may the stored steps list both the old and the new state of an open failure.
func TestCorrectionOfAnOpenFailureIsPublishedWhole(t *testing.T) {
	// rows returns the most rows of failures and of maintenance that are listed at any time in the next minutes.
	rows := func(w *rulertest.World, from float64) (most float64) {
		const expr = `count(group by (failure) (count_over_time(varve:ledger_failure_end_timestamp_seconds[2h]))
			or group by (kind) (count_over_time(varve:ledger_outage_end_timestamp_seconds{kind="maintenance"}[2h])))`
		for at := from; at < from+10; at += 0.25 {
			w.Until(at)
			most = max(most, w.Value(expr, at))
		}
		w.RequireEmptyQueue()
		return most
	}
	rulertest.SimulateCase(t, "backlog", func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		sendGPU(w, 0, 0, 60)
		xid := "DCGM_FI_DEV_XID_ERRORS{" + fleetLabels(0) + "}"
		w.Send(xid, 0, 14, rulertest.Constant(0))
		w.Send(xid, 20, 60, rulertest.Constant(79))
		w.Run("r")
		w.Until(30.5)
		w.Send(xid, 15, 19, rulertest.Constant(79))
		require.Equal(t, 1.0, rows(w, 30.6))
		require.Equal(t, "15:1 16:stale", w.Points("varve:ledger_gpu_failures"))
	})
	rulertest.SimulateCase(t, "verdict", func(t *testing.T, w *rulertest.World) {
		drainNode(w)
		m := w.Run("r")
		w.Until(30.5)
		require.Equal(t, http.StatusOK, decide(m, "no-failure", 5, 30).Code)
		require.Equal(t, 1.0, rows(w, 30.6))
		require.Zero(t, w.Value(minutesDown, 39))
	})
}
