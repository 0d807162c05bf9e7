package capacity

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/tally"
)

func TestSuspects(t *testing.T) {
	s := newStore(t)
	now := monday.AddDate(0, 0, 7)
	// Times are in hours since monday, 2026-03-30. The third argument of book is a number of GPUs.
	healed := s.fail(-600, -590, "node=healed reason=xid") // Before the 28 days.
	s.fail(0, 10, "node=twice reason=xid")
	s.fail(12, 14, "node=twice reason=xid")
	s.fail(5, 12, "node=together reason=xid gpu=0", "node=together reason=xid gpu=1")
	s.book(5, 7, 7, "state=blocked workload=w node=innocent failed_node=blocking"+s.fail(5, 7, "node=blocking"))
	s.fail(20, 23, "node=down reason=fan")
	s.during(3, 5, 2, "varve:port_link_downs", "node=flapping")
	s.during(3, 6, 1, "ALERTS", "node=slow alertname=GPUNodeSlow alertstate=firing")
	s.add(now, 1, "ALERTS", "node", "hot", "alertname", "GPUTemperatureHigh", "alertstate", "firing")
	s.add(now, 1, faultMetric, "node", "together", "reason", "xid", "xid", "79")

	// None of these is evidence: a silence without a record, a workload's failure, a silence of the whole cluster,
	// unknown time without a failure, and an alert of severity info.
	s.book(20, 21, 0.2, "node=rebooted state=unknown failure=20260330-200000-00000000")
	s.fail(20, 21, "source=operator")
	s.add(now, 1, faultMetric, "cluster", "dark", "node", "unmonitored", "uuid", "unmonitored0", "reason", "missing")
	s.add(now, 2, "varve:cluster_silent_nodes", "cluster", "dark")
	s.book(0, 50, 1, "node=unmeasured uuid=unmeasured0 state=unknown")
	s.add(now, 1, "ALERTS", "node", "misused", "alertname", "GPUApplicationError", "alertstate", "firing",
		"severity", "info")

	suspects, err := FindSuspects(t.Context(), s.query, tally.Scope{AsOf: now})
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
	require.Regexp(t, `2 +down +1 .* 2026-03-30 20:00, fan`, text.String())

	// Automation depends on these names. Hour -600 is on March 5. The coverage is 0.0 because the test writes no
	// gpu.LedgerRecordedSeconds.
	require.JSONEq(t, `{"status": "success", "data": {
		"start": "2026-02-15T00:00:00Z", "end": "2026-03-15T00:00:00Z",
		"notes": ["The ledger covers only 0.0 of the 28 days."], "nodes": [{
			"rank": 1, "cluster": "", "node": "healed", "blockedGpuHours": 0, "linkFlaps": 0, "slowHours": 0,
			"episodes": [{"id": "`+strings.TrimPrefix(healed, " failure=")+`",
				"start": "2026-03-05T00:00:00Z", "end": "2026-03-05T10:00:00Z", "reasons": "xid"}],
			"faults": [], "alerts": []}]}}`, s.get(SuspectsPath+"?end=2026-03-15", http.StatusOK))
}

func TestLinkErrorsOfAWholeRackMakeNoSuspects(t *testing.T) {
	s := newStore(t)
	for node, rack := range map[string]string{"n1": "r1", "n2": "r1", "alone": "r2"} {
		s.add(monday, 1, "ALERTS", "rack", rack, "node", node, "alertname", "GPULinkErrors", "alertstate", "firing")
	}
	suspects, err := FindSuspects(t.Context(), s.query, tally.Scope{AsOf: monday})
	require.NoError(t, err)
	require.Len(t, suspects.Nodes, 1)
	require.Equal(t, "alone", suspects.Nodes[0].Node)
}
