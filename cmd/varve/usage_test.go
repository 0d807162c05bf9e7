package main

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/relabel"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/usage"
)

func (s *simulation) usageReport(args ...string) (report usage.Report) {
	s.t.Helper()
	out, err := s.client(append([]string{"usage", "--format=json", "--top=0"}, args...)...)
	require.NoError(s.t, err)
	require.NoError(s.t, json.Unmarshal([]byte(out), &report))
	return report
}

// sendMetrics sends a recent series of each metric, whose job has the same name.
func (s *simulation) sendMetrics(names ...string) {
	for _, name := range names {
		s.mustSend(s.now.Add(-time.Minute), s.now, 1, "__name__", name, "job", name)
	}
}

// writeUsageRules adds a group of the default tenant to a rules directory.
func writeUsageRules(t *testing.T, dir, rules string) {
	require.NoError(t, os.MkdirAll(filepath.Join(dir, tenant.Default), 0o777))
	file := "groups:\n- name: g\n  interval: 1y\n  rules:" + rules
	require.NoError(t, os.WriteFile(filepath.Join(dir, tenant.Default, "rules.yml"), []byte(file), 0o666))
}

func TestUsageLookback(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.sendMetrics("a")
	past := s.now.Add(-3 * day)
	s.mustSend(past.Add(-time.Minute), past, 1, "__name__", "a", "job", "old")
	code, body := s.server.send(t, http.MethodGet, "/api/v1/query?query="+url.QueryEscape(`{job="old"}`))
	require.Equal(t, http.StatusOK, code, body)

	for _, tc := range []struct {
		name, params string
		code         int
		want         string
		isRead       bool
	}{
		{"all of history", "", http.StatusOK, `"name":"a"`, true},
		{"reaches the series", "lookback=4d", http.StatusOK, "in the last 4d", true},
		{"ends before the series", "lookback=2d", http.StatusOK, "in the last 2d", false},
		{"with a proposal", "lookback=2d&unused_for=1s", http.StatusBadRequest, "omit lookback", false},
		{"invalid", "lookback=0", http.StatusBadRequest, "lookback must be a positive duration", false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			code, body := s.server.send(t, http.MethodGet, "/api/v1/status/usage?"+tc.params)
			require.Equal(t, tc.code, code, body)
			require.Contains(t, body, tc.want)
			require.Equal(t, tc.isRead, strings.Contains(body, "lastRead"), body)
		})
	}
}

func TestUsageCountsReadsByAnyRoute(t *testing.T) {
	t.Parallel()
	s := newSimulationWithTokens(t)
	const all = "a b1 b2 target_info up x" // The doctor asks for up by name.
	s.sendMetrics(strings.Fields(all)...)
	s.mustSend(s.now.Add(-time.Minute), s.now, 1, "__name__", "b2", "team", "a")
	past := s.now.Add(-3 * day)
	s.mustSend(past.Add(-time.Minute), past, 1, "__name__", "b1", "job", "old")

	get := func(path, value string, header ...string) func() {
		return func() {
			code, body := s.server.send(t, http.MethodGet, path+url.QueryEscape(value), header...)
			require.Equal(t, http.StatusOK, code, body)
		}
	}
	query := func(expr string, header ...string) func() { return get("/api/v1/query?query=", expr, header...) }
	remoteRead := func(kind prompb.ReadRequest_ResponseType) func() {
		return func() {
			body, err := (&prompb.ReadRequest{
				AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{kind},
				Queries:               []*prompb.Query{{Matchers: []*prompb.LabelMatcher{{Name: "__name__", Value: "a"}}}},
			}).Marshal()
			require.NoError(t, err)
			require.Equal(t, http.StatusOK, s.post("/api/v1/read", nil, snappy.Encode(nil, body)).Code)
		}
	}
	graph := panel{query: "sum(a)", span: time.Hour, step: time.Minute, end: s.now.Truncate(time.Hour).Add(-3 * time.Hour)}
	loadGraph := func() { s.load(graph) }
	both := tenant.Default + "|other"

	for _, tc := range []struct {
		name string
		read func()
		want string
	}{
		{"instant query", query(`a + max_over_time(rate(b1[5m] @ 0)[5m:])`), "a b1"},
		{"empty result", query(`a{job="none"}`), "a"},
		{"range query", loadGraph, "a"},
		{"cached result", func() { assert.Equal(t, 61, s.cachedSteps(loadGraph)) }, "a"},
		{"list of names", query(`{__name__=~"a|b2"}`), "a b2"},
		{"pattern", query(`{__name__=~"b.+", job="none"}`), "b1 b2"},
		{"negation", query(`{__name__!~"b.+", job!=""}`), "a target_info up x"},
		{"no name", query(`{job="b1"}`), "b1"},
		{"any name", query(`{__name__=~".+", job="b2"}`), "b2"},
		{"everything", query(`{__name__!=""}`), all},
		{"selector too long to keep", query(`{job=~"a|` + strings.Repeat("z", 5000) + `"}`), all},
		{"series that have ended", query(`{job="old"} offset 3d`), "b1"},
		{"restricted token", query(`count({__name__=~".+"})`, "Authorization", "Bearer team"), "b2"},
		{"alias", query(`y`), "x"},
		{"info function", query(`info(a)`), "a target_info"},
		{"several tenants", query(`a or b1{__tenant_id__="other"}`, tenant.Header, both), "a"},
		{"another tenant", query(`a`, tenant.Header, "other"), ""},
		{"remote read", remoteRead(prompb.ReadRequest_SAMPLES), "a"},
		{"streamed remote read", remoteRead(prompb.ReadRequest_STREAMED_XOR_CHUNKS), "a"},
		{"federation", get("/federate?match[]=", `{job=~"b.*"}`), "b1 b2"},
		{"exemplars", get("/api/v1/query_exemplars?query=", "a"), "a"},
		{"series", get("/api/v1/series?match[]=", "a"), "a"},
		{"label names", get("/api/v1/labels?match[]=", "a"), "a"},
		{"label values", get("/api/v1/label/job/values?match[]=", "a"), "a"},
		{"labels of a pattern", get("/api/v1/labels?match[]=", `{__name__=~"b.+"}`), "b1 b2"},
		{"labels of a job", get("/api/v1/labels?match[]=", `{job="a"}`), ""},
		{"series of a job", get("/api/v1/series?match[]=", `{job="a", __name__!="x"}`), ""},
		{"Grafana's previews", query(`a{__ignore_usage__=""} or b1`), "b1"},
		{"all series", get("/api/v1/series?match[]=", `{__name__=~".+"}`), ""},
		{"all label values", get("/api/v1/label/job/values", ""), ""},
		{"metric names", get("/api/v1/label/__name__/values?match[]=", "a"), ""},
		{"doctor", get("/api/v1/gpu/doctor", ""), ""},
		{"usage", get("/api/v1/status/usage", ""), ""},
		{"opting out", get("/api/v1/query?record_read=false&query=", "a"), ""},
	} {
		s.setTime(s.now.Add(time.Second))
		tc.read()
		var read []string
		for _, m := range s.usageReport().Metrics {
			if m.LastRead.Unix() == s.now.Unix() {
				read = append(read, m.Name)
			}
		}
		assert.ElementsMatch(t, strings.Fields(tc.want), read, tc.name)
	}
}

func TestUsageProposesOnlyUnusedMetrics(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	writeUsageRules(t, dir, `
  - {record: result, expr: 'input + {__name__=~"pattern_.+"} + {job="of_job", state="failed"}'}
  - alert: Rare
    expr: ruled_sum < 0
    annotations:
      a: '{{ printf "templated{%s}" "" | query }}'
      b: '{{ query "{__name__=~\"quoted_.+\"}" }}'`)
	s := newSimulation(t, 0, "--rules.dir="+dir)
	needed := map[string]string{
		"DCGM_FI_DEV_XID_ERRORS": "model", "node_network_receive_bytes_total": "pages",
		"input": "rule result", "pattern_a": "rule result", "of_job": "rule result", "result": "rule result",
		"ruled_sum": "rule Rare", "templated": "rule Rare", "quoted_a": "rule Rare",
	}
	unused := []string{"read_long_ago", "idle_bucket", "idle_sum", "idle_count", "a.b", "odd|.*\"\n\\é#: "}
	kept := []string{
		"aXb", "latency_bucket", "latency_count", "native_bucket", "ruled_count", "x", "x_count", "grown_sum",
	}
	for name := range needed {
		kept = append(kept, name)
	}
	s.sendMetrics(slices.Concat(unused, kept)...)
	s.result("read_long_ago", s.now)
	started := s.now

	s.setTime(started.Add(2 * time.Hour))
	s.restart()
	kept = append(kept, "newcomer", "grown_bucket")
	s.sendMetrics(slices.Concat(unused, kept)...)
	s.result("aXb or latency_bucket or native or y", s.now)
	s.restart()

	report := s.usageReport()
	require.Equal(t, started.Unix(), report.RecordedSince.Unix())
	for _, m := range report.Metrics {
		assert.Equal(t, needed[m.Name], strings.Join(m.NeededBy, ","), m.Name)
	}
	require.Equal(t, 3, s.usageReport("--unused-for=1h", "--metric=idle_sum").Total.Metrics, "a filter splits no family")
	require.Zero(t, s.usageReport("--unused-for=1h55m", "--metric=read_long_ago").Total, "a repeat may be unsaved")

	printed := func(format string) []byte {
		out, err := s.client("usage", "--unused-for=1h", "--top=1", "--format="+format)
		require.NoError(t, err)
		require.Contains(t, out, "Saves 6 of 25 active series")
		require.Contains(t, out, "Direct reads of the bucket are not counted")
		return []byte(out)
	}
	var remoteWrite map[string][]*relabel.Config
	require.NoError(t, yaml.Unmarshal(printed("prometheus"), &remoteWrite))
	limits, err := tenant.ParseLimits(printed("varve"), tenant.Limits{})
	require.NoError(t, err)
	for format, rules := range map[string][]*relabel.Config{
		"prometheus": remoteWrite["write_relabel_configs"], "varve": limits.For(tenant.Default).Relabeling.Rules,
	} {
		require.NoError(t, rules[0].Validate(model.UTF8Validation))
		isKept := func(name string) bool {
			return relabel.ProcessBuilder(labels.NewBuilder(labels.FromStrings("__name__", name)), rules...)
		}
		require.Equal(t, unused, slices.DeleteFunc(slices.Concat(unused, kept), isKept), format)
	}

	for flag, want := range map[string]string{
		"--unused-for=3h":   "3h is longer than the record of reads",
		"--unused-for=0":    "must be a positive duration",
		"--unused-for=soon": "must be a positive duration",
		"--metric=(":        "must be a regular expression",
		"--format=varve":    "need --unused-for",
	} {
		_, err := s.client("usage", flag)
		require.ErrorContains(t, err, want, flag)
	}
}

func TestUsageDoesNotCountTimeWithoutVarve(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.sendMetrics("read", "unread")
	s.result("other", s.now)
	s.setTime(s.now.Add(3 * time.Hour))
	s.result("read", s.now)

	s.restartAt(s.now.Add(40 * day))
	s.sendMetrics("read", "unread")
	proposed := s.usageReport("--unused-for=2h").Metrics
	require.Len(t, proposed, 1)
	require.Equal(t, "unread", proposed[0].Name)
	_, err := s.client("usage", "--unused-for=30d")
	require.ErrorContains(t, err, "ask for at most 3h")
}

func TestUsageSavesNothingOnEndedMetrics(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.sendMetrics("ended", "latency_bucket", "latency_count")
	s.usageReport() // Starts the record of reads.
	require.NoError(t, s.server.ingester.Flush(t.Context()))
	s.restartAt(s.now.Add(10 * time.Minute))
	s.sendMetrics("latency_count")
	require.Positive(t, s.usageReport("--metric=latency_bucket").Total.BytesPerDay)

	proposal := s.usageReport("--unused-for=1m")
	assert.Contains(t, proposal.Rules["prometheus"], `regex: "latency_bucket|latency_count"`)
	assert.Equal(t, s.usageReport("--metric=latency_count").Total.BytesPerDay, proposal.Total.BytesPerDay)
}

func TestUsageKeepsTheMetricsOfOwnSources(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name, owner string
		unused      []string
	}{
		{"the tenant's source", tenant.Default, []string{"acme_fan"}},
		{"another tenant's source", "other", []string{"acme_fan", "acme_temp", "acme_temp_old", "acme_up"}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			// The model is off, so that only the source file can protect a metric, and no read does.
			s := newSimulation(t, 0, "--no-gpu.model", "--rules.dir="+rulesDirWithSource(t, tc.owner),
				"--query.metric-aliases=acme_temp=acme_temp_old")
			s.sendMetrics("acme_fan", "acme_temp", "acme_temp_old", "acme_up")
			s.usageReport() // Starts the record of reads.
			s.setTime(s.now.Add(2 * time.Minute))

			var proposed []string
			for _, m := range s.usageReport("--unused-for=1m").Metrics {
				proposed = append(proposed, m.Name)
			}
			require.ElementsMatch(t, tc.unused, proposed)
		})
	}
}

func TestUsageShowsCosts(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	for pod, end := range map[string]time.Time{"a": s.now, "b": s.now, "ended": s.now.Add(-10 * time.Minute)} {
		s.mustSend(end.Add(-time.Minute), end, 1, "__name__", "m", "job", "j", "pod", pod)
	}
	out, err := s.client("usage")
	require.NoError(t, err)
	require.Regexp(t, `(?s)\nm +2 +- +pod \(3\), job \(1\) +- .*recorded since.*Bytes per day are unknown`, out)
	require.Contains(t, out, "In all: 1 metric, 2 active series.")

	inspected := func(at time.Time) int64 {
		out, err := s.catalogCommand("inspect", "--metric=m", "--format=json", "--time="+at.Format(time.RFC3339))
		require.NoError(t, err)
		var rows []struct{ Bytes int64 }
		require.NoError(t, json.Unmarshal([]byte(out), &rows), out)
		require.Positive(t, rows[0].Bytes)
		return rows[0].Bytes
	}
	require.NoError(t, s.server.ingester.Flush(t.Context()))
	s.restart()
	require.InDelta(t, 12*inspected(s.now), s.usageReport().Total.BytesPerDay, 12, "a block of two hours")

	yesterday := s.now.Truncate(day).Add(-day)
	s.importSeries(pastSeries{"m", yesterday, yesterday.Add(day)})
	s.restart()
	require.InDelta(t, inspected(yesterday), s.usageReport().Total.BytesPerDay, 1, "a whole day")
}

func TestUsageCoversTheCluster(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	seed := listener.Addr().String()
	require.NoError(t, listener.Close())
	bucket := writeConfig(t, fmt.Sprintf("{type: FILESYSTEM, config: {directory: %q}}", t.TempDir()))
	start := func(args ...string) (*server, func()) {
		s, stop := startServer(t, append(args, "--storage.path="+t.TempDir(), "--objstore.config-file="+bucket,
			"--replication-factor=1", "--shutdown-delay=0s", "--gossip.fast", "--grpc.listen-address=127.0.0.1:0")...)
		s.waitReady(t, http.StatusOK, "ready")
		return s, stop
	}
	join := func(role string, args ...string) (*server, func()) {
		return start(append(args, "--node.name="+role, "--target="+role, "--gossip.listen-address=127.0.0.1:0",
			"--cluster.join="+seed)...)
	}
	first, _ := start("--node.name=first", "--target=distributor,ingester,querier", "--gossip.listen-address="+seed)
	p := &patient{at: time.Now(), encoder: remotewrite.NewEncoder(remotewrite.Protocol1)}
	for _, name := range []string{"acme_temp", "extended", "ignored", "queried", "ruled"} {
		p.add(name, 1, 0)
	}
	code, body := first.requestWith(t, http.MethodPost, "/api/v1/write", string(p.encoder.Snappy()))
	require.Equal(t, http.StatusNoContent, code, body)

	querier, scaleAway := join("querier")
	querier.waitResponse(t, "/api/v1/query?query=queried", `"__name__":"queried"`)
	querier.waitResponse(t, "/api/v1/status/usage", `"name":"ignored","activeSeries":1`)
	querier.waitResponse(t, "/api/v1/status/usage", "Rules may need more metrics")
	scaleAway()

	const proposal = "/api/v1/status/usage?unused_for=1ms"
	first.requireResponse(t, http.MethodGet, proposal, http.StatusServiceUnavailable, "no ruler is running")

	// Only the ruler has the files, so the querier must learn of the rule and of the source from it.
	dir := rulesDirWithSource(t, tenant.Default)
	writeUsageRules(t, dir, " [{alert: Rare, expr: ruled < 0}]")
	extension := filepath.Join(dir, tenant.Default, "extension.yml")
	require.NoError(t, os.Rename(writeAlertFile(t, "varve.gpu", "extended < 0"), extension))
	for _, modelFlag := range []string{"--gpu.model", "--no-gpu.model"} {
		_, stop := join("ruler", modelFlag, "--rules.dir="+dir)
		first.waitResponse(t, "/api/v1/status/usage?metric=acme_temp", `"neededBy":["model"]`)
		first.waitResponse(t, "/api/v1/status/usage", `"neededBy":["rule Rare"]`)
		first.waitResponse(t, proposal, `regex: \"ignored\"`)
		_, listed := first.send(t, http.MethodGet, "/api/v1/rules")
		require.NotContains(t, listed, `"inactive":true`, modelFlag)
		stop()
	}

	withBadFile, _ := join("ruler", "--rules.dir="+dir)
	require.NoError(t, os.WriteFile(extension, []byte("groups: ["), 0o666))
	require.Error(t, withBadFile.reloader.Reload(true))
	first.waitResponse(t, "/api/v1/status/usage", "extension.yml")
	first.requireResponse(t, http.MethodGet, proposal, http.StatusServiceUnavailable, "extension.yml")
}
