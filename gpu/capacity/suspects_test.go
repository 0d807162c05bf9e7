package capacity

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu"
)

func TestSuspects(t *testing.T) {
	s, now := newStore(t), monday.AddDate(0, 0, 7)
	fail := func(from, to int, node, index string) {
		id := fmt.Sprintf("node=%s uuid=%[1]s%s", node, index)
		s.during(from, from+1, 1, gpu.LedgerFailures, id+" reason=xid")
		s.book(from, to, 1, id+" state=unhealthy")
	}
	silence := func(from, to int, share float64, id string) {
		s.book(from, to, share, id+" state=unknown")
		s.during(from, to, 1, faultMetric, id+" reason=missing")
	}
	fail(-600, -590, "healed", "0") // Before the 28 days.
	fail(0, 50, "twice", "0")
	fail(30, 32, "twice", "1")
	for i := range 4 { // They fail around a full hour, and then the node is repaired.
		fail(5+i%2, 9, "together", fmt.Sprint(i))
	}
	silence(9, 12, 1, "node=together uuid=together7")
	fail(5, 6, "blocking", "0")
	s.book(5, 7, 7, "state=blocked workload=w node=innocent failed_node=blocking failed_uuid=blocking0")
	silence(20, 22, 1, "node=down uuid=down0")
	for _, minutes := range []time.Duration{40, 50} { // The monitoring fails for a third of one of those hours.
		s.add(monday.Add(21*time.Hour+minutes*time.Minute), 1, faultMetric, "node", "down", "uuid", "down0",
			"reason", "missing")
	}
	s.during(21, 22, 2, "varve:cluster_silent_nodes", "")
	silence(22, 23, 1, "node=down uuid=down0")
	s.during(3, 5, 2, "varve:port_link_downs", "node=flapping")
	s.during(3, 6, 1, "ALERTS", "node=slow alertname=GPUNodeSlow alertstate=firing")
	s.add(now, 1, "ALERTS", "node", "hot", "alertname", "GPUTemperatureHigh", "alertstate", "firing")
	s.add(now, 1, faultMetric, "node", "together", "reason", "xid", "xid", "79")

	// None of these is evidence.
	silence(20, 21, 0.2, "node=rebooted uuid=rebooted0")
	s.book(20, 21, 0.2, "state=blocked workload=w failed_node=unscraped")
	silence(20, 30, 1, "cluster=dark node=unmonitored uuid=unmonitored0")
	s.during(20, 30, 2, "varve:cluster_silent_nodes", "cluster=dark")
	s.add(now, 1, faultMetric, "cluster", "dark", "node", "unmonitored", "uuid", "unmonitored0", "reason", "missing")
	s.add(now, 2, "varve:cluster_silent_nodes", "cluster", "dark")
	s.book(0, 50, 1, "node=unmeasured uuid=unmeasured0 state=unknown")
	s.add(now, 1, "ALERTS", "node", "misused", "alertname", "GPUApplicationError", "alertstate", "firing",
		"severity", "info")

	suspects, err := FindSuspects(t.Context(), s.query, Request{AsOf: now})
	require.NoError(t, err)
	var got []string
	for _, n := range suspects.Nodes {
		got = append(got,
			fmt.Sprintln(n.Node, len(n.Episodes), n.BlockedGPUHours, n.LinkFlaps, n.SlowHours, n.Faults, n.Alerts))
	}
	require.Equal(t, `twice 2 0 0 0 [] []
blocking 1 14 0 0 [] []
together 1 0 0 0 [xid 79] []
down 1 0 0 0 [] []
flapping 0 0 4 0 [] []
slow 0 0 0 3 [] []
hot 0 0 0 0 [] [GPUTemperatureHigh]
`, strings.Join(got, ""))

	var text strings.Builder
	require.NoError(t, suspects.WriteText(&text))
	require.Regexp(t, `4 +down +1 .* 2026-03-30 20:00, node not reporting`, text.String())

	// Automation depends on these names.
	require.JSONEq(t, `{"status": "success", "data": {
		"start": "2026-02-15T00:00:00Z", "end": "2026-03-15T00:00:00Z",
		"notes": ["The ledger covers only 0.0 of the 28 days."], "nodes": [{
			"rank": 1, "cluster": "", "node": "healed", "blockedGpuHours": 0, "linkFlaps": 0, "slowHours": 0,
			"episodes": [{"start": "2026-03-05T00:00:00Z", "end": "2026-03-05T10:00:00Z", "reasons": "xid"}],
			"faults": [], "alerts": []}]}}`, s.get(SuspectsPath+"?end=2026-03-15", http.StatusOK))
}

// TestSuspectsOfRealFaults measures the figures in docs/guides/capacity.md. Each kind of fault of a node stands for one
// of its GPUs. The data has no jobs, so ties go by name.
func TestSuspectsOfRealFaults(t *testing.T) {
	if testing.Short() {
		t.Skip("it ranks a year of faults 42 times")
	}
	t.Parallel()
	all, err := realdata.Faults()
	require.NoError(t, err)
	const fleetSize, top, hour = 400, 10, int64(time.Hour / time.Millisecond)
	s, starts := newStore(t), map[string][]int64{}
	for i, raw := range all {
		node := raw.Labels.Get("node")
		id := labels.NewBuilder(labels.FromStrings("node", node, "uuid", fmt.Sprint(i)))
		failures := promql.Series{Metric: id.Set("__name__", gpu.LedgerFailures).Labels()}
		down := promql.Series{Metric: id.Set("__name__", gpu.LedgerGPUSeconds).Set("state", gpu.Unhealthy).Labels()}
		for k := 0; k < len(raw.Times); k += 2 {
			from, to := raw.Times[k], raw.Times[k+1]
			starts[node] = append(starts[node], from)
			failures.Floats = append(failures.Floats, promql.FPoint{T: from, F: 1})
			for ; from < to; from = (from/hour + 1) * hour {
				end := min(to, (from/hour+1)*hour)
				down.Floats = append(down.Floats, promql.FPoint{T: end, F: float64(end-from) / 1000})
			}
		}
		require.NoError(t, s.append(t.Context(), promql.Matrix{failures, down}))
	}

	listed, failed := map[string]int{}, map[string]int{}
	first, last, _ := realdata.Bounds(all)
	week, window := 7*24*hour, suspectWindow.Milliseconds()
	for at := first/hour*hour + window; at+window <= last; at += week {
		suspects, err := FindSuspects(t.Context(), s.query, Request{AsOf: time.UnixMilli(at).UTC()})
		require.NoError(t, err)
		fails := map[string]int{}
		for node, times := range starts {
			for _, start := range times {
				if start > at && start <= at+window {
					fails[node] = 1
				}
			}
		}
		count := func(group string, nodes, failures int) {
			listed[group] += nodes
			failed[group] += failures
		}
		count("all", fleetSize, len(fails))
		count("none", fleetSize, len(fails))
		for _, n := range suspects.Nodes {
			count("none", -1, -fails[n.Node])
			count([]string{1: "one", 2: "several"}[min(2, len(n.Episodes))], 1, fails[n.Node])
			if n.Rank <= top {
				count("top", 1, fails[n.Node])
			}
		}
	}
	percent := map[string]float64{}
	for group, n := range listed {
		percent[group] = 100 * float64(failed[group]) / float64(n)
	}
	want := map[string]float64{"top": 27, "several": 26, "one": 15, "none": 8, "all": 9}
	require.InDeltaMapValues(t, want, percent, 0.5)
}
