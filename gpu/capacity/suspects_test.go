package capacity

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
)

func TestSuspects(t *testing.T) {
	s := newStore(t)
	now := monday.AddDate(0, 0, 7)
	// Times are in hours since monday, 2026-03-30. The third argument of book is a number of GPUs.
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
	// A new fault joins the episode of its node only in the first two hours of that episode; see groupLosses. So
	// "twice" has two episodes although they overlap, and "together" has one, which its silence only extends.
	fail(0, 50, "twice", "0")
	fail(30, 32, "twice", "1")
	for i := range 4 { // They fail around a full hour, and then the node is repaired.
		fail(5+i%2, 9, "together", fmt.Sprint(i))
	}
	silence(9, 12, 1, "node=together uuid=together7")
	fail(5, 6, "blocking", "0")
	s.book(5, 7, 7, "state=blocked workload=w node=innocent failed_node=blocking failed_uuid=blocking0")
	silence(20, 22, 1, "node=down uuid=down0")
	// In hour 21, the GPU is missing at three samples, and the whole cluster is silent at one. That is less than half, so
	// readLosses still counts the hour, and "down" has one episode instead of two.
	for _, minutes := range []time.Duration{40, 50} {
		s.add(monday.Add(21*time.Hour+minutes*time.Minute), 1, faultMetric, "node", "down", "uuid", "down0",
			"reason", "missing")
	}
	s.during(21, 22, 2, "varve:cluster_silent_nodes", "")
	silence(22, 23, 1, "node=down uuid=down0")
	s.during(3, 5, 2, "varve:port_link_downs", "node=flapping")
	s.during(3, 6, 1, "ALERTS", "node=slow alertname=GPUNodeSlow alertstate=firing")
	s.add(now, 1, "ALERTS", "node", "hot", "alertname", "GPUTemperatureHigh", "alertstate", "firing")
	s.add(now, 1, faultMetric, "node", "together", "reason", "xid", "xid", "79")

	// None of these is evidence: a silence of 12 minutes (minSilence is 30), blocked time that names no failed GPU, a
	// silence of the whole cluster, unknown time without a missing GPU, and an alert of severity info.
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
	// Of the nodes with one episode, "down" failed last. "blocking" and "together" both failed in hour 5, but
	// "blocking" held up 7 GPUs for 2 hours. "flapping" had 2 flaps in each of 2 hours.
	require.Equal(t, `twice 2 0 0 0 [] []
down 1 0 0 0 [] []
blocking 1 14 0 0 [] []
together 1 0 0 0 [xid 79] []
flapping 0 0 4 0 [] []
slow 0 0 0 3 [] []
hot 0 0 0 0 [] [GPUTemperatureHigh]
`, strings.Join(got, ""))

	var text strings.Builder
	require.NoError(t, suspects.WriteText(&text))
	require.Regexp(t, `2 +down +1 .* 2026-03-30 20:00, node not reporting`, text.String())

	// Automation depends on these names. Hour -600 is on March 5. The coverage is 0.0 because the test writes no
	// gpu.LedgerRecordedSeconds.
	require.JSONEq(t, `{"status": "success", "data": {
		"start": "2026-02-15T00:00:00Z", "end": "2026-03-15T00:00:00Z",
		"notes": ["The ledger covers only 0.0 of the 28 days."], "nodes": [{
			"rank": 1, "cluster": "", "node": "healed", "blockedGpuHours": 0, "linkFlaps": 0, "slowHours": 0,
			"episodes": [{"start": "2026-03-05T00:00:00Z", "end": "2026-03-05T10:00:00Z", "reasons": "xid"}],
			"faults": [], "alerts": []}]}}`, s.get(SuspectsPath+"?end=2026-03-15", http.StatusOK))
}
