package main

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/promqltest"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
)

// incidents has 100 minutes of metrics. Each node has one GPU, whose labels replace its name in capitals.
const incidents = `
	# A job hangs after 40 minutes.
	DCGM_FI_DEV_GPU_UTIL{N1} 100x99
	train_step_total{namespace="ml", pod="hung"} 0+60x40 2400x58
	train_tokens_per_second{namespace="ml", pod="hung"} 5000x99

	# SGLang serves on a node that has all kinds of errors.
	DCGM_FI_DEV_GPU_UTIL{N2} 60x99
	DCGM_FI_PROF_NVLINK_TX_BYTES{N2} 700x99
	DCGM_FI_PROF_NVLINK_RX_BYTES{N2} 800x99
	sglang:num_running_reqs{namespace="web", pod="chat"} 12x99
	sglang:generation_tokens_total{namespace="web", pod="chat"} 0+6000x99
	DCGM_FI_DEV_ECC_SBE_VOL_TOTAL{N2} 0x89 3x9
	DCGM_FI_DEV_ECC_DBE_VOL_TOTAL{N2} 0x89 2x9
	DCGM_FI_DEV_CLOCKS_EVENT_REASONS{N2} 0x89 232x9
	DCGM_FI_DEV_NVLINK_COUNT_RX_ERRORS{N2} 0x89 4x9
	DCGM_FI_DEV_PCIE_REPLAY_COUNTER{N2} 0x89 5x9
	node_infiniband_symbol_error_total{node="n2", device="mlx5_0"} 0x97 6 6
	node_infiniband_link_downed_total{node="n2", device="mlx5_1"} 0x97 2 2
	node_infiniband_state_id{node="n2", device="mlx5_1"} 4x97 1 1

	# A GPU falls off the bus.
	DCGM_FI_DEV_GPU_UTIL{N3} 0x99
	DCGM_FI_DEV_XID_ERRORS{N3} 0x29 79x69

	# A GPU is repaired after 20 minutes.
	DCGM_FI_DEV_GPU_UTIL{N4} 0x99
	DCGM_FI_DEV_XID_ERRORS{N4} 0x9 48x19 0x69
	DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{N4} 1e9+6e6x29 6e6+6e6x69

	# Two hours of spend. The team web has no budget, and ml has moved to another department.
	varve:team_spend{team="ml", department="old", period="1970-01", unit="EUR"} 10
	varve:team_spend{team="ml", department="lab", period="1970-01", unit="EUR"} _x60 40
	varve:team_budget{team="ml", department="lab", period="1970-01", unit="EUR"} _x60 200
	varve:team_projected_spend{team="ml", department="lab", period="1970-01", unit="EUR"} _x60 250
	varve:team_projection_error{team="ml", department="lab", period="1970-01", unit="EUR"} _x60 7
	varve:team_spend{team="web", period="1970-01", unit="EUR"} _x60 5
	varve:department_spend{department="lab", period="1970", unit="GPU-hours"} _x60 30
	varve:department_budget{department="lab", period="1970", unit="GPU-hours"} _x60 1000`

// The model takes the time 0 for "never", so the incidents begin later.
const (
	firstMinute = 20000
	lastMinute  = firstMinute + 99
)

// recordIncidents runs the GPU model, and returns a function that queries its series.
func recordIncidents(t *testing.T) rules.QueryFunc {
	expand := strings.NewReplacer(
		"N1", `UUID="GPU-1", node="n1", gpu="0", namespace="ml", pod="hung"`,
		"N2", `UUID="GPU-2", node="n2", gpu="0", namespace="web", pod="chat"`,
		"N3", `UUID="GPU-3", node="n3", gpu="0"`,
		"N4", `UUID="GPU-4", node="n4", gpu="0"`,
		"} ", fmt.Sprintf("} _x%d ", firstMinute))
	// A comment would end the load command.
	input := regexp.MustCompile(`\s*#.*`).ReplaceAllString(incidents, "")
	storage := promqltest.LoadedStorage(t, "load 1m"+expand.Replace(input))
	engine := promqltest.NewTestEngineWithOpts(t, promql.EngineOpts{MaxSamples: 1e6, Timeout: time.Hour})
	query := func(ctx context.Context, q rules.Query) (promql.Matrix, error) { return q.Exec(ctx, engine, storage) }

	appender := storage.Appender(t.Context())
	write := func(_ context.Context, m promql.Matrix) error {
		for _, s := range m {
			for _, p := range s.Floats {
				if _, err := appender.Append(0, s.Metric, p.T, p.F); err != nil {
					return err
				}
			}
		}
		return nil
	}
	model, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	replay := rules.Replay{MinTime: firstMinute * 60_000, MaxTime: lastMinute * 60_000, Query: query, Append: write}
	model.Spec(nil, nil).AddTo(&replay)
	_, err = rules.Backtest(t.Context(), replay)
	require.NoError(t, err)
	require.NoError(t, appender.Commit())
	return query
}

// choices has the values of a dashboard's variables.
type choices map[string]string

func (c choices) get(name string) string {
	defaults := choices{"__range": "100m", "__interval": "5m"}
	return cmp.Or(c[name], defaults[name], ".*")
}

func queriesOf(t *testing.T, b *board, title string) (queries []prometheus.Dataquery) {
	d, err := b.Build()
	require.NoError(t, err)
	for _, p := range d.Panels {
		if p.Panel != nil && *p.Panel.Title == title {
			for _, target := range p.Panel.Targets {
				queries = append(queries, target.(prometheus.Dataquery))
			}
		}
	}
	require.NotEmpty(t, queries, "there is no panel %q", title)
	return queries
}

func TestPanelsOnIncidents(t *testing.T) {
	query := recordIncidents(t)
	// rows maps the values of a label to the result of each of a panel's queries, with "-" for none.
	type rows map[string]string
	oneGPU := choices{"node": "n2", "gpu": "0"}
	for _, c := range []struct {
		name         string
		board        *board
		panel, label string
		choices      choices
		want         rows
	}{
		// The columns are stalled, blocked, idle, busy, GPUs, utilization and power.
		{"a hung job is stalled", workloads(), "Workloads", "workload", nil,
			rows{"hung": "1 0 0 0 1 1 -", "chat": "0 0 0 1 1 0.6 -"}},
		{"its pause grows", workloads(), "Time since the last step", "workload", nil, rows{"hung": "3540"}},
		{"it has no throughput", workloads(), "Training throughput", "workload", nil, rows{}},

		// The columns are GPU-hours, goodput and the phases.
		{"only jobs have goodput", workloads(), "Goodput", "workload", nil,
			rows{"hung": "1.67 0.4 0.02 0.67 - - - - - 0.98 -"}},
		{"a range has only its own part of a hang", workloads(), "Goodput", "workload", choices{"__range": "30m"},
			rows{"hung": "0.5 0 - - - - - - - 0.5 -"}},
		{"goodput of teams", capacity(), "Goodput by team", "team", nil, rows{"ml": "1.67 0.4 0.02 0.67 - - - - - 0.98 -"}},

		// The columns are the projected share, budget, spent, remaining, projected and error.
		{"a team's budget", capacity(), "Budgets of teams", "team", nil, rows{"ml": "125 200 40 160 250 7"}},
		{"no projection", capacity(), "Budgets of departments", "department", nil, rows{"lab": "- 1000 30 970 - -"}},
		{"spent shares", capacity(), "Share of the budget spent", "unit", nil, rows{"GPU-hours": "3 -", "EUR": "- 20"}},

		{"SGLang's tokens", workloads(), "Generated tokens", "workload", nil, rows{"chat": "100"}},
		{"a team's own server", workloads(), "Running requests", "workload", choices{"team": "web"}, rows{"chat": "12"}},
		{"another team's server", workloads(), "Running requests", "workload", choices{"team": "ml"}, rows{}},
		{"another team's job", workloads(), "Time since the last step", "workload", choices{"team": "web"}, rows{}},

		{"a failed node's cause", node(), "Failed nodes", "cause", choices{"node": "n3"}, rows{"xid 79": "1"}},
		{"ongoing and repaired", fleet(), "Failed nodes", "node", nil, rows{"n3": "1", "n4": "0"}},
		{"time to repair", capacity(), "Failures by cause", "cause", nil, rows{"xid 79": "1 -", "xid 48": "1 1200"}},
		{"a repair that began earlier", capacity(), "Failures by cause", "cause", choices{"__range": "80m"},
			rows{"xid 79": "1 -", "xid 48": "1 -"}},

		{"ECC", fleet(), "ECC errors", "node", nil, rows{"n2": "2 3"}},
		{"throttling", node(), "Throttling", "gpu", oneGPU, rows{"0": "1 1 1"}},
		{"NVLink", node(), "NVLink errors", "gpu", oneGPU, rows{"0": "4"}},
		{"traffic", node(), "NVLink traffic", "", oneGPU, rows{"": "700 800"}},
		{"PCIe", node(), "PCIe replays", "gpu", oneGPU, rows{"0": "5"}},
		{"choosing a GPU hides no port", node(), "Fabric errors", "kind", oneGPU, rows{"symbol": "6"}},
		{"a port is down", fleet(), "Fabric links down", "device", nil, rows{"mlx5_1": "1 2"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			queries := queriesOf(t, c.board, c.panel)
			cells := map[string][]string{}
			for i, q := range queries {
				expr := os.Expand(q.Expr, c.choices.get)
				result, err := query(t.Context(), rules.Query{Expr: expr, Steps: rules.At(lastMinute * 60_000)})
				require.NoError(t, err, expr)
				for _, s := range result {
					row := s.Metric.Get(c.label)
					if cells[row] == nil {
						cells[row] = slices.Repeat([]string{"-"}, len(queries))
					}
					cells[row][i] = fmt.Sprint(math.Round(100*s.Floats[0].F) / 100)
				}
			}
			got := rows{}
			for row, values := range cells {
				got[row] = strings.Join(values, " ")
			}
			require.Equal(t, c.want, got)
		})
	}
}
