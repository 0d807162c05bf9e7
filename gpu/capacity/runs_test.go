package capacity

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/tenant"
)

// fetchData returns the data of a successful response.
func fetchData[T any](t *testing.T, h *Handler, path string, restriction ...*labels.Matcher) *T {
	ctx := tenant.Restrict(tenant.NewContext(t.Context(), "acme"), restriction)
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodGet, path, nil))
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	var response struct{ Data *T }
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &response))
	return response.Data
}

func afterHours(n int) time.Time { return monday.Add(time.Duration(n) * time.Hour) }

// hold records that a run has busy GPUs in the hours [from, to). info has the further labels of run.MetricInfo.
func (s *store) hold(from, to int, gpus float64, owner, info string) {
	s.during(from, to, gpus, run.MetricGPUs, owner)
	phase := run.Productive
	if strings.Contains(info, "service=true") {
		phase = run.Serving
	}
	s.during(from, to, 3600*gpus, run.MetricSeconds, owner+" phase="+phase)
	s.during(from, to, 3600*gpus, run.MetricBilledSeconds, owner+" model=H100")
	s.during(from, to, float64(afterHours(from).Unix()), run.MetricStart, owner)
	for h := from; h < to; h++ {
		end := float64(afterHours(h + 1).Unix())
		s.during(h, h+1, end, run.MetricEnd, owner)
		s.during(h, h+1, end, run.MetricInfo, owner+" "+info)
	}
}

func workloadsOf(page *runs.Page) string {
	var names []string
	for _, r := range page.Runs {
		names = append(names, r.Workload)
	}
	return strings.Join(names, " ")
}

const (
	onMonday     = "start=2026-03-30&end=2026-03-31&"
	runsOnMonday = RunsPath + "?" + onMonday
)

// A job holds a GPU for ten hours. It takes 20 minutes to start, fails 45 minutes after a checkpoint, waits for 15, and
// takes 20 to start again.
func TestGoodputFromRawSamples(t *testing.T) {
	const saved, failed, restarted, resumed, ended = 255, 300, 315, 335, 600
	s := newStore(t)
	var steps, savedSteps, checkpoints float64
	for m := 1; m <= ended; m++ {
		utilization, port := 0.0, 4.0
		switch {
		case m <= 20, m > restarted && m <= resumed:
			steps, checkpoints = 0, 0
		case m > failed && m <= restarted:
			port = 1 // Down.
		default:
			utilization = 95
			steps += 60
		}
		if m == saved {
			checkpoints++
			savedSteps = steps
		}
		if m == resumed+1 {
			steps += savedSteps
		}
		at := monday.Add(time.Duration(m) * time.Minute)
		s.add(at, utilization, "DCGM_FI_DEV_GPU_UTIL", "UUID", "u", "Hostname", "n1", "modelName", "H100", "hpc_job", "7")
		s.add(at, port, "node_infiniband_state_id", "node", "n1", "device", "mlx5_0")
		s.add(at, steps, "train_step_total", "job_id", "7")
		s.add(at, checkpoints, "train_checkpoint_duration_seconds_count", "job_id", "7")
		s.add(at, float64(afterHours(-2).Unix()), "slurm_job_submit_timestamp_seconds", "job_id", "7")
		s.add(at, float64(monday.Unix()), "slurm_job_start_timestamp_seconds", "job_id", "7")
	}
	s.record(monday, afterHours(10), time.Minute)
	h := s.handler(billing.Settings{Currency: "EUR", Prices: billing.Prices{{PerHour: 2}}}, afterHours(10))

	page := fetchData[runs.Page](t, h, RunsPath+"?range=1h&end=2026-03-30T03:00:00Z")
	require.Empty(t, page.Notes)
	require.Len(t, page.Runs, 1)
	job := page.Runs[0]
	require.Equal(t, map[string]any{
		// The GPU is idle while the job starts again, so the ledger still calls it blocked.
		"starting": 20.0 / 60, "productive": 500.0 / 60, "checkpointing": 0.0, "redone": 0.75, "slowed": 0.0,
		"unfinished": 0.0, "idle": 0.0, "stalled": 0.0, "blocked": 35.0 / 60, "open": 0.0,
	}, job.Phases)
	require.InDelta(t, 0.833, job.Goodput, 0.0005)
	require.False(t, job.GoodputIsUpperBound)
	require.Equal(t, run.Running, job.State)
	require.Equal(t, 36000.0, job.DurationSeconds)
	require.Equal(t, 7200.0, job.WaitSeconds)

	report := fetchData[Report](t, h, "/?range=10h")
	require.InDelta(t, report.records("workloads")[0]["cost"], job.Cost, 1e-9)
	require.Equal(t, []string{report.records("failures")[0].Text("id")}, job.Failures)
	require.InDelta(t, 0.833, report.figure("goodput"), 0.0005)
	// One interruption in ten node-hours makes 2,400 in 1,000 node-days.
	require.Equal(t, []string{"0.83 | 2 | 2,400 | 0.75"},
		report.lines("goodput", "goodput meanWait interruptionRate redone"))
}

func TestWhatIsUnknownOfARun(t *testing.T) {
	s := newStore(t)
	for _, workload := range []string{"steady", "pausing", "renamed"} {
		s.hold(0, 3, 1, "team=a workload="+workload, "state=running global_step=true")
	}
	s.during(2, 3, 60, run.MetricOpenSeconds, "team=a workload=steady state=busy")
	s.during(2, 3, 1800, run.MetricOpenSeconds, "team=a workload=pausing state=busy")
	s.during(2, 3, 1800, run.MetricOpenSeconds, "team=a workload=pausing state=idle")
	s.during(0, 1, 3600, run.MetricOpenSeconds, "team=old workload=renamed state=idle")
	s.hold(0, 3, 1, "workload=hung", "state=running global_step=true condition=stalled")
	s.during(0, 1, 1800, run.MetricUnsavedSeconds, "workload=hung") // It has been requeued before.
	s.hold(0, 1, 1, "workload=silent", "state=running global_step=true condition=stalled")
	s.hold(0, 3, 1, "workload=killed", "state=timeout global_step=true upper_bound=no_success")
	s.during(2, 3, 1800, run.MetricUnsavedSeconds, "workload=killed")
	h := s.handler(billing.Settings{}, afterHours(3))

	for _, c := range []struct {
		name, params, want string
	}{
		{"little open time", "workload=steady", "steady: 3.02 held, goodput 1.00 (), 0 unsaved"},
		{"much open time", "sort=goodput&order=asc&limit=1", "pausing: 4.00 held, goodput 0.88 (open), 0 unsaved"},
		{"open time of an earlier team", "workload=renamed", "renamed: 3.00 held, goodput 1.00 (), 0 unsaved"},
		{"hung", "state=stalled", "hung: 3.00 held, goodput 1.00 (), 0 unsaved"},
		{"no longer recorded", "workload=silent", "silent: 1.00 held, goodput 1.00 (no_success), 0 unsaved"},
		{"ended without success", "workload=killed", "killed: 3.00 held, goodput 1.00 (no_success), 0.5 unsaved"},
	} {
		t.Run(c.name, func(t *testing.T) {
			page := fetchData[runs.Page](t, h, runsOnMonday+c.params)
			require.Len(t, page.Runs, 1)
			r := page.Runs[0]
			require.Equal(t, c.want, fmt.Sprintf("%s: %.2f held, goodput %.2f (%s), %v unsaved",
				r.Workload, r.GPUHours, r.Goodput, r.UpperBoundReason, r.UnsavedGPUHours))
		})
	}
}

func TestRunThatBeganBeforeItsRecordsAsAService(t *testing.T) {
	s := newStore(t)
	const owner = "workload=rl team=a"
	s.hold(5, 8, 1, owner, "state=completed")
	s.during(4, 5, 3600, run.MetricSeconds, owner+" phase=serving")
	s.during(4, 5, float64(afterHours(1).Unix()), run.MetricStart, owner+" user=ann")
	page := fetchData[runs.Page](t, s.handler(billing.Settings{}, afterHours(30)), runsOnMonday)

	got := page.Runs[0]
	require.Equal(t, afterHours(6), got.RecordedFrom.UTC())
	require.Contains(t, strings.Join(page.Notes, " "), "began before their first record")
	require.Equal(t, 1.0, got.Phases[run.Starting])
	require.Equal(t, 0.75, got.Goodput)
}

func TestRunWhoseFirstRecordIsLate(t *testing.T) {
	const firstRecord, now = 130, 150 // All times are in minutes.
	at := func(minute int) time.Time { return monday.Add(time.Duration(minute) * time.Minute) }
	for _, c := range []struct {
		name              string
		start, modelStart int
		wantFlag          bool
	}{
		{"image pull", 90, 1, false},
		{"before the model", 90, firstRecord, true},
		{"before the model, in the same hour", 121, firstRecord, true},
		{"together with the model", 128, firstRecord, false},
		{"too long for an image pull", 60, 1, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStore(t)
			for m := c.modelStart; m < now; m++ {
				s.add(at(m), 60, ledger.RecordedSeconds)
			}
			step := at(firstRecord)
			s.add(step, float64(at(c.start).Unix()), run.MetricStart, "workload", "w")
			s.add(step, float64(step.Unix()), run.MetricEnd, "workload", "w")
			s.add(step, float64(step.Unix()), run.MetricInfo, "workload", "w")
			s.add(step, 1, run.MetricGPUs, "workload", "w")
			page := fetchData[runs.Page](t, s.handler(billing.Settings{}, at(now)), RunsPath+"?start=2026-03-30T02:00:00Z")
			require.Equal(t, c.wantFlag, page.Runs[0].RecordedFrom.Equal(step))
		})
	}
}

func TestRuns(t *testing.T) {
	s := newStore(t)
	// This one changes its team, and extends for weeks beyond the range.
	s.hold(-600, 2, 1, "workload=long team=a user=ann", "state=running")
	s.hold(2, 30, 1, "workload=long team=b user=ann", "state=running")
	s.hold(30, 300, 16, "workload=long team=b user=ann", "state=timeout")
	// The model has forgotten this one in between.
	s.hold(-50, -48, 2, "workload=resumed team=b", "state=unknown")
	s.hold(10, 12, 2, "workload=resumed team=b", "state=completed job_name=Llama-7B failure=f2")
	s.during(-49, -48, 1, run.MetricInterruptions, "workload=resumed team=b failure=f1")
	s.during(-50, -49, 60, run.MetricAttemptWait, "workload=resumed team=b")
	s.during(-49, -48, 60, run.MetricAttemptWait, "workload=resumed team=b") // Another backfill has found the same start.
	s.during(-50, -49, 3600, run.MetricSeconds, "workload=resumed team=b phase=idle")
	s.hold(5, 6, 4, "workload=queued team=a", "state=requeued")
	s.hold(400, 401, 4, "workload=queued team=a", "state=completed")
	s.during(5, 6, 100, run.MetricAttemptWait, "workload=queued team=a attempt=1 lower_bound=true")
	s.during(400, 401, 20, run.MetricAttemptWait, "workload=queued team=a attempt=2")
	s.hold(3, 20, 8, "workload=chat namespace=ml run=1 team=a", "state=running service=true")
	s.hold(-5, 0, 8, "workload=chat namespace=ml run=0 team=a", "state=completed")
	// Its end is recorded in the range.
	s.during(0, 1, float64(afterHours(-5).Unix()), run.MetricStart, "workload=chat namespace=ml run=0 team=a")
	raised := billing.Prices{{From: monday, PerHour: 3}, {PerHour: 1}}
	h := s.handler(billing.Settings{Currency: "EUR", Prices: raised}, afterHours(500))

	for _, c := range []struct{ name, params, want string }{
		{"latest start first", "", "queued chat resumed long"},
		{"ascending", "order=asc", "long resumed chat queued"},
		{"second page", "limit=2&offset=1", "chat resumed"},
		{"beyond the last page", "offset=9", ""},
		{"whole duration", "sort=duration&limit=3", "long queued resumed"},
		{"peak after the range", "sort=gpus&limit=1", "long"},
		{"interruption before the range", "sort=interruptions&limit=1", "resumed"},
		{"unknown waits last", "sort=wait&order=asc&limit=1", "resumed"},
		{"services last", "sort=goodput&order=asc&limit=3", "resumed long queued"},
		{"whole cost", "sort=cost&limit=1", "long"},
		{"state after the range", "state=timeout", "long"},
		{"long wait in the queue", "state=completed", "queued resumed"},
		{"silent while running", "state=unknown", "chat"},
		{"earlier team", "team=a", "queued chat long"},
		{"user", "user=ann", "long"},
		{"identity", "namespace=ml&workload=chat&run=1", "chat"},
		{"namesake before the range", "workload=chat&run=0", ""},
		{"part of a name", "search=llama", "resumed"},
		{"part of a workload", "search=eue", "queued"},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, workloadsOf(fetchData[runs.Page](t, h, runsOnMonday+c.params)))
		})
	}
	t.Run("figures are for the whole run", func(t *testing.T) {
		long := fetchData[runs.Page](t, h, runsOnMonday+"team=a&workload=long").Runs[0]
		require.Equal(t, "b", long.Team)
		require.Equal(t, 600+3*(30+270*16.0), long.Cost)
	})
	t.Run("a wait that is known in part", func(t *testing.T) {
		queued := fetchData[runs.Page](t, h, runsOnMonday+"workload=queued").Runs[0]
		require.Equal(t, 120.0, queued.WaitSeconds)
		require.True(t, queued.WaitIsLowerBound)
	})
	t.Run("fields", func(t *testing.T) {
		require.JSONEq(t, `{"total": 4, "currency": "EUR", "notes": [], "runs": [{
			"cluster": "", "namespace": "", "workload": "resumed", "run": "", "name": "Llama-7B", "queue": "", "team": "b",
			"user": "", "state": "completed", "service": false, "start": "2026-03-27T22:00:00Z",
			"end": "2026-03-30T12:00:00Z", "durationSeconds": 223200, "waitSeconds": 60, "gpus": 2, "interruptions": 1,
			"failures": ["f1", "f2"], "gpuHours": 9, "phases": {"starting": 0, "productive": 8, "checkpointing": null,
			"redone": null, "slowed": 0, "unfinished": 0, "idle": 1, "stalled": 0, "blocked": 0, "open": 0},
			"goodput": 0.8888888888888888, "upperBoundReason": "no_global_step",
			"goodputIsUpperBound": true, "countsSteps": false, "countsCheckpoints": false, "cost": 16}]}`,
			string(*fetchData[json.RawMessage](t, h, runsOnMonday+"offset=2&limit=1")))
	})
	t.Run("table", func(t *testing.T) {
		const params = onMonday + "table=runs&price=2&offset=1&limit=2"
		require.Equal(t, map[string]float64{"chat": 272, "resumed": 16}, sums(t, s.export(params), "cost", "workload"))
		require.Contains(t, s.get("/?format=text&"+params, http.StatusOK), "Showing 2 of 4 rows, from --offset=1.")
	})
	t.Run("goodput of a user comes from the series of runs", func(t *testing.T) {
		ann := labels.MustNewMatcher(labels.MatchEqual, "user", "ann")
		require.Equal(t, 1.0, fetchData[Report](t, h, "/?"+onMonday, ann).figure("goodput"))
	})
	for _, name := range []string{"sort", "order", "offset", "limit"} {
		t.Run("invalid "+name, func(t *testing.T) {
			require.Contains(t, s.get(runsOnMonday+name+"=-1", http.StatusBadRequest), name+" must be")
		})
	}
}

func TestTooManyRunsToName(t *testing.T) {
	const maxNamed = 5000 // As in package runs.
	s := newStore(t)
	for i := range maxNamed + 1 {
		s.hold(5, 6, float64(1+i), fmt.Sprint("workload=", i), "state=completed")
	}
	s.hold(-20, 1, 1000, "workload=early", "state=completed")
	s.hold(23, 33, 1000, "workload=late", "state=completed")
	page := fetchData[runs.Page](t, s.handler(billing.Settings{}, afterHours(48)), runsOnMonday+"sort=cost&price=1")
	require.Equal(t, maxNamed+3, page.Total)
	require.Len(t, page.Runs, 50)
	require.Regexp(t, "^early late 5000 4999 ", workloadsOf(page))
}

func TestRunsExplainWhatTheyLack(t *testing.T) {
	s := newStore(t)
	s.book(0, 5, 1, "state=busy cluster=upgraded workload=w")
	s.during(3, 5, 3600, run.TeamSeconds, "cluster=upgraded phase=productive")
	s.book(0, 5, 1, "state=busy cluster=anonymous")
	h := s.handler(billing.Settings{}, afterHours(24))
	require.Empty(t, fetchData[runs.Page](t, h, runsOnMonday+"cluster=anonymous").Notes)

	h.source.EvaluationGaps = func(context.Context, string) ([]block.TimeRange, error) {
		return []block.TimeRange{{From: afterHours(8).UnixMilli(), To: afterHours(9).UnixMilli()}}, nil
	}
	notes := fetchData[runs.Page](t, h, runsOnMonday+"cluster=upgraded").Notes
	require.Len(t, notes, 2)
	require.Contains(t, notes[0], "backfill --gpu --replace --start=2026-03-30T00:00:00Z --end=2026-03-30T03:00:00Z")
	require.Contains(t, notes[1], "from 2026-03-30 08:00 on are provisional")
	require.Contains(t, fetchData[Report](t, h, "/?cluster=upgraded").Notes, notes[0])
}

// A job runs for four hours. After the first, a second site appears, and the job's own gets the name east.
func TestRunWhoseClusterGetsAName(t *testing.T) {
	s := newStore(t)
	s.hold(1, 2, 1, "team=ml workload=7", "state=running")
	const named = "team=ml workload=7 cluster=east began_unnamed=true"
	s.hold(2, 5, 1, named, "state=running")
	s.hold(2, 3, 1, "team=bio workload=7 cluster=west", "state=running")
	s.during(1, 2, 3600, run.MetricOpenSeconds, "team=ml workload=7 state=busy")
	s.during(2, 5, 0, run.MetricOpenSeconds, named+" state=busy")
	h := s.handler(billing.Settings{Prices: billing.Prices{{Cluster: "east", PerHour: 10}, {PerHour: 1}}}, afterHours(30))
	for _, filter := range []string{"team=ml", "cluster=east"} {
		page := fetchData[runs.Page](t, h, runsOnMonday+filter)
		require.Len(t, page.Runs, 1, filter)
		r := page.Runs[0]
		require.Equal(t, []any{"east", 4.0, 31.0}, []any{r.Cluster, r.GPUHours, r.Cost}, filter)
	}
	require.Len(t, fetchData[runs.Page](t, h, runsOnMonday).Runs, 2)
}
