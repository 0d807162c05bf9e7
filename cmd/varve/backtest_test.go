package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/rules/backtest"
)

const backtestFile = `groups:
- name: alerts
  rules:
  - {alert: Hot, expr: "node:hot > 0", for: 10m}
  - {alert: Never, expr: hot < 0}
- name: recording
  rules:
  - {record: "node:hot", expr: "count by (node) (hot)"}
`

func TestBacktestReport(t *testing.T) {
	t.Parallel()
	credentials := fmt.Sprintf("- {name: a, tenants: [%s], scopes: [read], matchers: '{node=\"a\"}', token_sha256: %x}",
		modelTenant, sha256.Sum256([]byte("token")))
	s := newSimulation(t, 0, "--auth.credentials-file="+writeConfig(t, credentials), "--auth.anonymous-scopes=read")
	at := func(hour float64) time.Time { return pastDay(0).Add(time.Duration(hour * float64(time.Hour))) }
	// Node b is hot across midnight, c for too short a time to fire, and d until the end of the backtest.
	s.importSeries(
		pastSeries{`hot{node="a"}`, at(1), at(2)}, pastSeries{`hot{node="b"}`, at(23.5), at(24.5)},
		pastSeries{`hot{node="c"}`, at(5), at(5.05)}, pastSeries{`hot{node="d"}`, at(47), at(48)})
	// pastDay(0) is 2100-01-18.
	incidents := writeConfig(t, `start,end,node
2100-01-18T01:30:00Z,,a
2100-01-18T05:00:00Z,2100-01-18T06:00:00Z,c
2100-01-18T23:35:00Z,,b
2099-01-01T00:00:00Z,,d
`)
	writes := s.bucket.writes.Load()
	out, err := s.replay("backtest", backtestFile, at(0), at(48), "--incidents="+incidents)
	require.NoError(t, err)
	// An hour of samples fires from minute 10 until minute 64, when the last sample leaves the lookback: 54 minutes.
	// Node d is the false alarm, because its incident is outside the range.
	// Three firings in two days are 10.5 a week.
	require.Equal(t, `Backtest from 2100-01-18 00:00 to 2100-01-20 00:00 UTC

Hot
  2100-01-18 01:10  54m           {node="a"}
  2100-01-18 23:40  54m           {node="b"}
  2100-01-19 23:10  50m, ongoing  {node="d"}

ALERT  FIRINGS  PER WEEK  TIME FIRING  HITS  FALSE ALARMS
Hot    3        10.5      2h38m        2     1
Never  0        0.0       0s           0     0

Firings: 3, or 10.5 notifications a week before Alertmanager groups them.

INCIDENT          LABELS      FIRST ALERT  LEAD TIME
2100-01-18 01:30  {node="a"}  Hot          20m before
2100-01-18 05:00  {node="c"}  missed       -
2100-01-18 23:35  {node="b"}  Hot          5m after

Incidents in the time range: 2 found, 1 missed. False alarms: 1.
`, out)
	require.Equal(t, writes, s.bucket.writes.Load())
	require.Empty(t, s.values("node:hot or ALERTS", at(1.5)))

	// A token's matchers apply to plain queries, and to those that also read results from memory.
	token := "--token-file=" + writeConfig(t, "token")
	for _, rule := range []string{
		`{alert: A, expr: hot}`,
		`{record: r, expr: vector(1)}, {alert: A, expr: hot and on () r}`,
	} {
		out, err := s.replay("backtest", "groups: [{name: g, rules: ["+rule+"]}]", at(0), at(48), "--format=json", token)
		require.NoError(t, err)
		var report backtest.Report
		require.NoError(t, json.Unmarshal([]byte(out), &report))
		require.Len(t, report.Alerts[0].Firings, 1, rule)
		require.Equal(t, `{alertname="A", node="a"}`, report.Alerts[0].Firings[0].Labels.String())
	}
	// While node a fires, the template looks 23 hours ahead, where only node b is hot. The token must not see it.
	leak := `{alert: A, expr: hot, labels: {other: '{{ range query "hot offset -23h" }}leak{{ end }}'}}`
	out, err = s.replay("backtest", "groups: [{name: g, rules: ["+leak+"]}]", at(0), at(48), "--format=json", token)
	require.NoError(t, err)
	require.NotContains(t, out, "leak")
	const loop = `{alert: A, expr: hot, labels: {l: '{{ range 1000000000000 }}{{ end }}'}}`
	_, err = s.replay("backtest", "groups: [{name: g, rules: ["+loop+"]}]", at(0), at(48), token)
	require.ErrorContains(t, err, `label "l": template exceeds the limit`)
	// A backfill needs the admin scope, and the token has only read.
	_, err = s.replay("backfill", backtestFile, at(0), at(48), token)
	require.ErrorContains(t, err, "403")
}

func TestBacktestWarnsOfSelectorsWithoutData(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{`hot{node="a"}`, pastDay(0).Add(time.Hour), pastDay(0).Add(2 * time.Hour)})
	file := writeConfig(t, `groups: [{name: g, rules: [
		{record: computed, expr: hot},
		{alert: Early, expr: computed + hot},
		{alert: Typos, expr: 'hto or hot{node="b"} or hto'}]}]`)
	var stderr strings.Builder
	env := cli.Env{Ctx: t.Context(), Stdout: io.Discard, Stderr: &stderr, Now: s.readClock}
	require.NoError(t, run(env, []string{
		"rules", "backtest", "--url=http://" + s.server.listener.Addr().String(),
		"--start=" + pastDay(0).Format(time.RFC3339), "--end=" + pastDay(1).Format(time.RFC3339), file,
	}))
	require.Equal(t, 2, strings.Count(stderr.String(), "Warning:"), stderr.String())
	require.Contains(t, stderr.String(), `{__name__="hto"} has no data in this time range (rule Typos)`)
	require.Contains(t, stderr.String(), `node="b"} has no data`)
}

func TestReplayRejectsBadInput(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	const alert = "groups: [{name: g, rules: [{alert: A, expr: %q}]}]"
	incidents := func(text string) []string { return []string{"--incidents=" + writeConfig(t, text)} }
	for _, c := range []struct {
		command, file string
		args          []string
		want          string
	}{
		{"backtest", "", nil, "expected a rule file"},
		{"backtest", "", []string{"--gpu"}, "--no-gpu.model"},
		{"backtest", ruleFile("r", "up"), nil, "no alerting rules"},
		{"backfill", fmt.Sprintf(alert, "up"), nil, "no recording rules"},
		{"backtest", fmt.Sprintf(alert, "up +"), nil, `1:45: group "g", rule 1, "A": could not parse expression`},
		{"backtest", backtestFile, []string{"--start=2200-01-01"}, "start must be before end"},
		{"backfill", backtestFile, []string{"--start=1970-01-02"}, "after the year 2000"},
		{"backfill", backtestFile, []string{"--end=soon"}, "--end"},
		{"backtest", backtestFile, incidents("node\na"), "expected a header"},
		{"backtest", backtestFile, incidents("start\n\nnoon"), "line 3: start must be a time"},
		{"backfill", ruleFile("r", `label_replace(vector(1), "a", "", "", "(")`), []string{"--replace"}, "01-18: evaluate"},
	} {
		_, err := s.replay(c.command, c.file, pastDay(0), pastDay(1), c.args...)
		require.ErrorContains(t, err, c.want)
	}
	status, body := s.server.request(t, http.MethodPost, "/api/v1/rules/backtest?start=NaN&end=1", backtestFile)
	require.Equal(t, http.StatusBadRequest, status, body)
	for _, name := range []string{"gpu", "replace", "dry_run"} {
		path := "/api/v1/rules/backfill?start=1e9&end=1e9&" + name + "=yes"
		status, body := s.server.request(t, http.MethodPost, path, ruleFile("r", "up"))
		require.Equal(t, http.StatusBadRequest, status, body)
		require.Contains(t, body, "must be true or false")
	}
}
