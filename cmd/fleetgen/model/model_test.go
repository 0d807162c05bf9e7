package model

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/simulator/demo"
)

// The jobs of the incidents have the same names on any day.
const (
	hung           = "llm-7b-pretrain-8brwh"
	blocked        = "llm-7b-pretrain-fvvjs"
	blockedEarlier = "diffusion-xl-pretrain-bpv8c"
	slow           = "diffusion-xl-pretrain-tgjh7" // The README and the demo name it.
	undisturbed    = "48211"
	interrupted    = "48230"
)

// TestDemo checks that each incident in the last three days of the demo gives its state and alerts, and nothing else
// does.
func TestDemo(t *testing.T) {
	start := time.Date(2026, 11, 2, 4, 0, 0, 0, time.UTC)
	scenario := demo.Scenario{Start: start}
	// The demo's history ends at start, at which all queries are evaluated.
	// Past returns three periods, oldest first. The test omits the oldest, and keeps the last three days of the next.
	periods := append(scenario.Past()[1:], scenario.Recent())
	periods[0].From = periods[0].To.Add(-72 * time.Hour)
	results, err := build.NewHead(t.TempDir())
	require.NoError(t, err)
	defer results.Close()
	collect := func(ctx context.Context, m promql.Matrix) error { return build.Append(ctx, results, m) }
	record := func(ctx context.Context, p demo.Phase, stored storage.Queryable, store demo.Store) error {
		return Record(ctx, p, stored, func(ctx context.Context, m promql.Matrix) error {
			return errors.Join(collect(ctx, m), store(ctx, m))
		})
	}
	require.NoError(t, demo.WriteAll(t.Context(), objstore.NewInMemBucket(), "demo", periods, record))
	checkStory(t, storage.QueryableFunc(func(mint, maxt int64) (storage.Querier, error) {
		return tsdb.NewBlockQuerier(tsdb.NewRangeHead(results, mint, maxt), mint, maxt)
	}), start)
}

func checkStory(t *testing.T, stored storage.Queryable, start time.Time) {
	q, err := querier.New(querier.DefaultConfig(), querier.Options{})
	require.NoError(t, err)
	// by returns the result of an expression by the values of some labels.
	// A key has the non-empty values, separated by spaces, and without the cluster's prefix of node names.
	by := func(expr string, names ...string) map[string]float64 {
		m, err := rules.Query{Expr: expr, Steps: rules.At(start.UnixMilli())}.Exec(t.Context(), q.Engine(), stored)
		require.NoError(t, err)
		result := map[string]float64{}
		for _, s := range m {
			var values []string
			for _, name := range names {
				values = append(values, strings.TrimPrefix(s.Metric.Get(name), "gpu-eu-01-"))
			}
			result[strings.Join(strings.Fields(strings.Join(values, " ")), " ")] += s.Floats[0].F
		}
		return result
	}
	// The simulator also has idle jobs, and some whose loss diverges.
	alerts := by(`count_over_time(ALERTS{alertname!~"GPUAllocatedButIdle|WorkloadLossNotFinite"}[4d])`,
		"alertname", "node", "workload")
	assert.ElementsMatch(t, []string{
		"GPUWorkloadStalled " + hung, "GPUWorkloadBlocked " + blocked, "GPUWorkloadBlocked " + blockedEarlier,
		"GPULost node-00006", "GPUNodeSlow node-00004 " + slow, "PortLinkDowned node-00001", "PortFlapping node-00001",
		"GPUStraggler node-00007 moe-8x22b-pretrain-srpdj", "GPURackCoolingFailure", "CoolantFlowLow",
		"WorkloadSlowedDown " + slow, "GPUNeedsReset node-00008", "GPUUncorrectableMemoryErrors node-00008",
	}, slices.Collect(maps.Keys(alerts)))
	assert.Empty(t, by(`ALERTS{alertname="GPUNodeSlow"}`), "the node has recovered")
	assert.Empty(t, by(`ALERTS unless ignoring (alertstate) ALERTS_FOR_STATE`, "alertname"), "each has its start")
	// GPUWorkloadStalled, GPUWorkloadBlocked and PortFlapping are still active.
	assert.Len(t, by(`ALERTS{alertname=~"GPUWorkload.*|PortFlapping"}`, "alertname"), 3)
	assert.Empty(t, by(`count_over_time(ALERTS{alertname="GPUAllocatedButIdle", team!~"robotics|notebooks"}[4d])`))

	// Each value is GPUs times minutes.
	// In demo.Scenario, a job of 16 GPUs has hung for 70 minutes, and one GPU has blocked its 15 peers for 95. Earlier
	// it did so for 14 hours. A memory error blocked a Slurm job for the six minutes until it was requeued.
	// The tolerance of 16 is one minute of such a job.
	assert.InDeltaMapValues(t, map[string]float64{
		"stalled " + hung:                           16 * 70,
		"blocked " + blocked + " node-00006":        15 * 95,
		"blocked " + blockedEarlier + " node-00006": 15 * 14 * 60,
		"blocked " + interrupted + " node-00008":    7 * 6,
	}, by(`sum_over_time(varve:ledger_gpu_seconds{state=~"stalled|blocked"}[4d]) / 60`,
		"state", "workload", "failed_node"), 16)

	// node-00004 was slow from 100 to 30 minutes before the start, and held its job to 60% of the pace (fleet.slowPace).
	for metric, want := range map[string]float64{"step_seconds": 1 / 0.6, "tokens_per_second": 0.6} {
		ratio := by(fmt.Sprintf(`varve:workload_%s offset 1h / varve:workload_%[1]s offset 2h`, metric), "workload")
		assert.InEpsilon(t, want, ratio[slow], 0.1, metric)
	}
	// That costs 40% of 70 minutes on 16 GPUs, apart from the 6% in which the job saves.
	slowedHours := by(`sum_over_time(varve:run_seconds{phase="slowed"}[3h]) / 3600`, "workload")
	assert.InDelta(t, 7.0, slowedHours[slow], 0.5)
	assert.Contains(t, by(`count_over_time(varve:workload_checkpoint_seconds[1h])`, "workload"), slow)
	assert.Contains(t, by(`count_over_time(varve:workload_step_seconds[4d])`, "workload"), blockedEarlier)
	assert.NotEmpty(t, by(`varve:workload_first_token_seconds offset 2d`))

	assert.Empty(t, by(`sum_over_time(varve:ledger_exporter_only_seconds[4d])`), "the list of failures is reliable")
	assert.Empty(t, by(`sum_over_time(varve:ledger_unowned_seconds[3d] offset 4h)`), "a month closes without --force")

	checkRuns(t, by)
}

func checkRuns(t *testing.T, by func(expr string, names ...string) map[string]float64) {
	const last = `topk by (workload) (1, max_over_time(varve:run_info_timestamp_seconds{user="ada"}[4d])) > bool 0`
	assert.Equal(t, map[string]float64{
		undisturbed + " bio protein-finetune batch completed": 1, interrupted + " bio protein-finetune batch completed": 1,
	}, by(last, "workload", "team", "job_name", "job_queue", "state"))
	assert.Equal(t, map[string]float64{undisturbed: 4, interrupted: 3 + 18},
		by(`sum by (workload) (max_over_time(varve:run_attempt_wait_seconds{user="ada"}[4d])) / 60`, "workload"))

	once := map[string]float64{interrupted: 1}
	assert.Equal(t, once, by(`sum_over_time(varve:run_interruptions{user="ada"}[4d])`, "workload"))
	assert.Equal(t, once, by(`sum_over_time(varve:run_interruptions{user="ada", failure!=""}[4d])`, "workload"))
	redoneMinutes := by(`sum_over_time(varve:run_seconds{user="ada", phase="redone"}[4d]) / 8 / 60`, "workload")
	assert.InDeltaMapValues(t, map[string]float64{interrupted: 15}, redoneMinutes, 2)

	// Every training job that has ended has an outcome.
	const ended = `count_over_time(varve:run_info_timestamp_seconds{workload=~".*-pretrain-.*", state!="running"}[4d])`
	assert.ElementsMatch(t, []string{"completed", "failed"}, slices.Collect(maps.Keys(by(ended, "state"))))
	assert.Contains(t, by(ended, "workload", "state"), blockedEarlier+" failed")

	// The hung job began before the Recent period.
	for _, pods := range []string{hung, blockedEarlier} {
		waits := fmt.Sprintf(`max_over_time(varve:run_attempt_wait_seconds{workload=%q, user!=""}[4d]) > 0`, pods)
		assert.NotEmpty(t, by(waits), "%s has a user and a wait", pods)
		info := fmt.Sprintf(`count_over_time(varve:run_info_timestamp_seconds{workload=%q}[4d])`, pods)
		assert.Len(t, by(info, "run", "user"), 1, "%s is one run", pods)
	}
}
