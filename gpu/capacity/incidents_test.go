package capacity

import (
	"fmt"
	"hash/crc32"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
)

// failAt records a failure of one minute, with pairs of label names and values. It returns the ID.
func (s *store) failAt(start time.Time, pairs ...string) string {
	id := fmt.Sprintf("%s-%08x", start.Format("20060102-150405"), crc32.ChecksumIEEE(fmt.Append(nil, pairs)))
	record := []string{failure.MetricRecords, "failure", id, "since", fmt.Sprint(start.Unix())}
	s.add(start, float64(start.Unix()+60), append(record, pairs...)...)
	return id
}

func TestIncidents(t *testing.T) {
	s := newStore(t)
	s.during(0, 12, 3600, ledger.RecordedSeconds, "")
	ids := map[string]string{}
	for _, f := range []struct {
		second                      time.Duration
		node, cluster, cause, model string
		lost                        float64
	}{
		{0, "first", "east", "power", "H100", 1},
		{10, "other-cause", "east", "fan", "H100", 5},
		{20, "other-cluster", "west", "power", "H100", 4},
		{60, "other-model", "east", "power", "A100", 3},
		{120, "last", "east", "power", "H100", 2},
		{121, "late", "east", "power", "H100", 7},
	} {
		start := monday.Add(f.second * time.Second)
		ids[f.node] = s.failAt(start, "node", f.node, "cluster", f.cluster, "cause", f.cause, "model", f.model)
		s.book(0, 1, f.lost, "state=unavailable model="+f.model+" failure="+ids[f.node])
	}
	report := s.report("", monday.Add(12*time.Hour))
	require.Equal(t, []string{
		"late | - | " + ids["late"],
		"first | 1 of 3 | " + ids["first"],
		"other-model | 2 of 3 | " + ids["first"],
		"last | 3 of 3 | " + ids["first"],
		"other-cause | - | " + ids["other-cause"],
		"other-cluster | - | " + ids["other-cluster"],
	}, report.lines("failures", "node part incident"))
	require.Equal(t, 3.0, report.figure("timeBetweenFailures"))
	require.Equal(t, []string{"A100 | 1 | 1 | 12", "H100 | 5 | 4 | 3"},
		report.lines("availability", "model nodeFailures incidents timeBetweenFailures"))
	for _, format := range []string{"text", "html"} {
		require.Regexp(t, "(?s)1 of 3.*2 of 3.*3 of 3", s.get("/?all=true&format="+format, http.StatusOK))
	}
}

func TestPowerCutIsOneIncident(t *testing.T) {
	const status = `slurm_node_status{node=%q, status=%q}`
	s := newStore(t)
	all := minutes(0, 121)
	s.expose(all, 0, freeGPU, "spared")
	s.expose(all, 1, status, "spared", "idle")
	for node := range strings.FieldsSeq("n1 n2 n3 n4 n5") {
		s.expose(minutes(0, 30), 0, freeGPU, node)
		s.expose(minutes(0, 35), 1, status, node, "idle")
		s.expose(minutes(35, 70), 1, status, node, "down*")
		s.expose(minutes(70, 121), 0, freeGPU, node)
		s.expose(minutes(70, 121), 1, status, node, "idle")
	}
	s.record(all.Start, all.End, testStep)

	report := s.report("", all.End)
	require.Equal(t, []string{"5 | 1 | 2"}, report.lines("causes", "nodeFailures incidents timeBetweenFailures"))
	suspects, err := s.suspects(all.End)
	require.NoError(t, err)
	require.Len(t, suspects.Nodes, 5)
}

// Each fault of the real log gets a record with its exact start. TestReplayOfRealFaults has steps of five minutes.
func TestIncidentsOfRealFaults(t *testing.T) {
	log, bounds := readFaultLog(t)
	s := newStore(t)
	for node, faults := range log {
		for _, f := range faults {
			s.failAt(f.Start, "node", node, "cause", f.cause)
		}
	}
	report := s.report("range=1y", bounds.End.Add(time.Hour))
	require.Equal(t, 584.0, report.figure("nodeFailures"))
	require.Equal(t, 507.0, report.figure("incidents"))
}
