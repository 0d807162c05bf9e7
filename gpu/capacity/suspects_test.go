package capacity

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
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
	s.during(3, 6, 0.6, "varve:node_slow_clock_ratio", "node=slow")
	s.during(3, 6, 3600, ledger.RecordedSeconds, "")
	s.add(now, 1, "ALERTS", "node", "hot", "alertname", "GPUTemperatureHigh", "alertstate", "firing")
	s.add(now, 1, "varve:gpu_fault_timestamp_seconds", "node", "together", "reason", "xid", "xid", "79")

	// None of these is evidence: a silence without a record, a workload's failure, a silence of the whole cluster,
	// unknown time without a failure, and an alert of severity info.
	s.book(20, 21, 0.2, "node=rebooted state=unknown failure=20260330-200000-00000000")
	s.fail(20, 21, "source=operator")
	s.add(now, 1, "varve:gpu_fault_timestamp_seconds", "cluster", "dark", "node", "unmonitored",
		"uuid", "unmonitored0", "reason", "missing")
	s.add(now, 2, "varve:cluster_silent_nodes", "cluster", "dark")
	s.book(0, 50, 1, "node=unmeasured uuid=unmeasured0 state=unknown")
	s.add(now, 1, "ALERTS", "node", "misused", "alertname", "GPUApplicationError", "alertstate", "firing",
		"severity", "info")

	suspects, err := s.suspects(now)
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
	// ledger.RecordedSeconds before March 30.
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
	suspects, err := s.suspects(monday)
	require.NoError(t, err)
	require.Len(t, suspects.Nodes, 1)
	require.Equal(t, "alone", suspects.Nodes[0].Node)
}

func TestSuspectsCountSlowTime(t *testing.T) {
	const ofNode = `varve:node_slow_clock_ratio{node="n1", workload=%q}`
	const ofGPU = `varve:gpu_slow_clock_ratio{node="n1", uuid=%q}`
	for _, c := range []struct {
		name, series string
		slow         map[string]tally.Span
	}{
		{"three clock hours", ofNode, map[string]tally.Span{"a": minutes(55, 125)}},
		{"one job after another", ofNode, map[string]tally.Span{"a": minutes(55, 90), "b": minutes(90, 125)}},
		{"two GPUs at once", ofGPU, map[string]tally.Span{"a": minutes(55, 125), "b": minutes(55, 125)}},
		{"slow again without an alert", ofGPU, map[string]tally.Span{"a": minutes(55, 125), "b": minutes(250, 290)}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newStore(t)
			all := minutes(0, 300)
			s.expose(all, testStep.Seconds(), ledger.RecordedSeconds)
			s.expose(minutes(70, 135), 1, `ALERTS{node="n1", alertname="GPUNodeSlow", alertstate="firing"}`)
			for name, during := range c.slow {
				s.expose(during, 0.6, c.series, name)
			}
			suspects, err := s.suspects(all.End)
			require.NoError(t, err)
			require.InDelta(t, 70, 60*suspects.Nodes[0].SlowHours, 1e-9)
		})
	}
}
