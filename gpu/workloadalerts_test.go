package gpu_test

import (
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// A firing hardware alert is recorded once for each workload that holds the hardware, however many GPUs it has there.
func TestWorkloadAlerts(t *testing.T) {
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	for _, c := range []struct {
		name    string
		alert   string
		labels  []string
		pending bool
		want    map[string]float64 // Series by team.
	}{
		{
			name:  "a GPU concerns all who share it",
			alert: "GPULost", labels: []string{"node", "n+1", "uuid", "1"},
			want: map[string]float64{"a": 1, "b": 1},
		},
		{
			name:  "a port concerns its node",
			alert: "PortDown", labels: []string{"rack", "r", "node", "n+1"},
			want: map[string]float64{"a": 1, "b": 1, "c": 1},
		},
		{
			name:  "a leak concerns its rack",
			alert: "CoolantLeak", labels: []string{"rack", "r"},
			want: map[string]float64{"a": 1, "b": 1, "c": 1, "d": 1},
		},
		{
			name:  "pending alert",
			alert: "GPULost", labels: []string{"uuid", "1"}, pending: true,
		},
		{
			// It has the labels of its owner already.
			name:  "alert that names its workload",
			alert: "GPUNodeSlow", labels: []string{"node", "n+1", "workload", "job"},
		},
		{
			// The job that has failed may be another team's.
			name:  "error of an application",
			alert: "GPUApplicationError", labels: []string{"uuid", "1"},
		},
		{
			// Only built-in alerts are shared, because others could be about another team.
			name:  "tenant's own alert",
			alert: "Custom", labels: []string{"uuid", "1"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			db := memDB{}
			hold := func(at int, team, cluster, node, uuid string) {
				ls := labels.FromStrings("__name__", ledger.GPUSeconds, "cluster", cluster, "rack", "r", "node", node,
					"uuid", uuid, "team", team, "workload", "job")
				db.Sample(series.AppendLabels(nil, ls), minute(at), 60)
			}
			// The plus sign in the node's name must be escaped in the matcher that readHolders builds.
			// There is no lookback, so "earlier" holds nothing at minute 1, and no team does at minute 2.
			hold(0, "earlier", "east", "n+1", "1")
			hold(1, "a", "east", "n+1", "1")
			hold(1, "b", "east", "n+1", "1")
			hold(1, "c", "east", "n+1", "2")
			hold(1, "c", "east", "n+1", "3")
			hold(1, "d", "east", "n2", "4")
			hold(1, "elsewhere", "west", "n+1", "5")
			// The label "private" is not among sharedAlertLabels, so the results must lack it.
			alert := &rules.Alert{
				Labels: labels.FromStrings(append(c.labels, "alertname", c.alert, "cluster", "east", "private", "x")...),
			}
			if !c.pending {
				alert.FiredAt = minute(0)
			}
			states := []*rules.State{{Rule: &rules.Rule{Name: c.alert}, Alerts: map[uint64]*rules.Alert{0: alert}}}
			w := m.NewWorkloadAlerts()
			for _, at := range []int64{minute(1), minute(2)} {
				require.NoError(t, w.Record(t.Context(), db.Query, rules.StepsIn(at, at, time.Minute), states, db.Write))
			}
			o := gputest.Outcome{T: t, Recorded: db}
			if c.want == nil {
				require.Empty(t, o.At(minute(1), gpu.MetricWorkloadAlerts))
			} else {
				require.Equal(t, c.want, o.By(minute(1), gpu.MetricWorkloadAlerts+`{private=""}`, "team"))
			}
			require.Empty(t, o.At(minute(2), gpu.MetricWorkloadAlerts), "nobody holds the GPUs any more")
		})
	}
}
