package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"
	"go.opentelemetry.io/collector/pdata/pmetric/pmetricotlp"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// site is one tenant of a server, with a fixed present.
type site struct {
	*testing.T
	server *server
	tenant string
	now    time.Time
}

func newSite(t *testing.T, s *server) site {
	tenant := t.Name()[strings.LastIndex(t.Name(), "/")+1:]
	return site{T: t, server: s, tenant: tenant, now: time.Now().Truncate(time.Second)}
}

// otlpSender sends a counter every 30 seconds, in a request of its own.
type otlpSender struct {
	resource     map[string]any // Besides the service's name and instance.
	scopes       map[string]float64
	version      string
	metric, unit string
	from, to     time.Duration // Relative to the present.
}

func (s site) export(sender otlpSender) {
	for at := sender.from; at <= sender.to; at += 30 * time.Second {
		md := pmetric.NewMetrics()
		rm := md.ResourceMetrics().AppendEmpty()
		require.NoError(s, rm.Resource().Attributes().FromRaw(sender.resource))
		rm.Resource().Attributes().PutStr("service.name", "api")
		rm.Resource().Attributes().PutStr("service.instance.id", "i-1")
		for name, perSecond := range sender.scopes {
			sm := rm.ScopeMetrics().AppendEmpty()
			sm.Scope().SetName(name)
			sm.Scope().SetVersion(sender.version)
			sm.SetSchemaUrl(sender.version)
			m := sm.Metrics().AppendEmpty()
			m.SetName(sender.metric)
			m.SetUnit(sender.unit)
			m.SetEmptySum().SetIsMonotonic(true)
			m.Sum().SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
			p := m.Sum().DataPoints().AppendEmpty()
			p.SetTimestamp(pcommon.NewTimestampFromTime(s.now.Add(at)))
			p.SetDoubleValue(perSecond * (time.Hour + at).Seconds())
		}
		body, err := pmetricotlp.NewExportRequestFromMetrics(md).MarshalJSON()
		require.NoError(s, err)
		code, text := s.server.requestWith(s.T, http.MethodPost, "/otlp/v1/metrics", string(body),
			"Content-Type", "application/json", "X-Scope-OrgID", s.tenant)
		require.Equal(s, http.StatusOK, code, text)
	}
}

// calls returns a sender of the counter calls, with some resource attributes as pairs of names and values.
func calls(perSecond float64, from, to time.Duration, attributes ...string) otlpSender {
	resource := map[string]any{}
	for i := 0; i < len(attributes); i += 2 {
		resource[attributes[i]] = attributes[i+1]
	}
	scopes := map[string]float64{"app": perSecond}
	return otlpSender{resource: resource, scopes: scopes, metric: "calls", from: from, to: to}
}

// scrape sends a sample of a series every 30 seconds, by remote write.
func (s site) scrape(from, to time.Duration, name string, pairs ...string) {
	encoder := remotewrite.NewEncoder(remotewrite.Protocol1)
	encoder.Series(series.AppendLabels(nil, labels.FromStrings(append(pairs, "__name__", name)...)))
	for at := from; at <= to; at += 30 * time.Second {
		encoder.Sample(0, s.now.Add(at).UnixMilli(), 1)
	}
	code, text := s.server.requestWith(s.T, http.MethodPost, "/api/v1/write", string(encoder.Snappy()),
		"Content-Type", "application/x-protobuf", "Content-Encoding", "snappy", "X-Scope-OrgID", s.tenant)
	require.Equal(s, http.StatusNoContent, code, text)
}

func (s site) get(path string, data any) {
	code, text := s.server.requestWith(s.T, http.MethodGet, "/api/v1/"+path, "", "X-Scope-OrgID", s.tenant)
	require.Equal(s, http.StatusOK, code, text)
	require.NoError(s, json.Unmarshal([]byte(text), &struct{ Data any }{data}))
}

// requireValue checks the only result of a query at the present.
func (s site) requireValue(want float64, expr string) {
	s.Helper()
	var data struct{ Result []struct{ Value [2]any } }
	s.get(fmt.Sprintf("query?time=%d&query=%s", s.now.Unix(), url.QueryEscape(expr)), &data)
	require.Len(s, data.Result, 1, expr)
	got, err := strconv.ParseFloat(data.Result[0].Value[1].(string), 64)
	require.NoError(s, err)
	require.InDelta(s, want, got, 1e-6, expr)
}

// requireProblem checks that the Status API has one problem, which contains text, and that the doctor has it too. If
// text is empty, there must be none.
func (s site) requireProblem(text string) {
	s.Helper()
	var status struct {
		SenderProblems      []gpu.Problem
		SenderProblemsError string
	}
	s.get("status/tenant", &status)
	require.Empty(s, status.SenderProblemsError)
	if text == "" {
		require.Empty(s, status.SenderProblems)
		return
	}
	require.Len(s, status.SenderProblems, 1)
	require.Contains(s, fmt.Sprint(status.SenderProblems), text)
	var diagnosis gpu.Diagnosis
	s.get("gpu/doctor", &diagnosis)
	require.Contains(s, diagnosis.Problems, status.SenderProblems[0])
}

const longAgo = -15 * time.Minute

func TestOTLPNames(t *testing.T) {
	t.Parallel()
	limits := filepath.Join(t.TempDir(), "limits.yaml")
	require.NoError(t, os.WriteFile(limits, []byte(`
tenants:
  mimir: {otlp_translation_strategy: UnderscoreEscapingWithoutSuffixes}
  utf8: {otlp_translation_strategy: NoUTF8EscapingWithSuffixes}
  untranslated: {otlp_translation_strategy: NoTranslation}
`), 0o600))
	server, _ := startServer(t, "--storage.path="+t.TempDir(), "--limits.file="+limits,
		"--deduplication.tenant-replica-label=dotted=ha.replica", "--slots.cluster-labels=site",
		"--gpu.team-labels=cost_center", "--otlp.promote-resource-attributes=default,worker_id")
	server.waitReady(t, http.StatusOK, "")

	t.Run("scopes", func(t *testing.T) {
		s := newSite(t, server)
		sender := otlpSender{scopes: map[string]float64{"http": 1, "grpc": 10}, metric: "calls", version: "1"}
		sender.from, sender.to = longAgo, -2*time.Minute
		s.export(sender)
		sender.from, sender.to, sender.version = -90*time.Second, 0, "2"
		s.export(sender)
		s.requireValue(11, "sum(rate(calls_total[5m]))")
		s.requireValue(10, `rate(calls_total{otel_scope_name="grpc"}[5m])`)
		s.requireValue(2, "count(calls_total)")
	})
	t.Run("relayed-scrape", func(t *testing.T) {
		s := newSite(t, server)
		for i, scope := range []string{
			"", "otelcol/prometheusreceiver",
			"github.com/open-telemetry/opentelemetry-collector-contrib/receiver/prometheusreceiver",
		} {
			at := time.Duration(-i) * time.Minute
			s.export(otlpSender{scopes: map[string]float64{scope: 1}, metric: "calls", version: "1", from: at, to: at})
		}
		s.requireValue(3, "count_over_time(calls_total[5m])")
	})

	for _, c := range []struct{ tenant, metric, pod, replica string }{
		{tenant: "usual", metric: "job_cpu_time_seconds_total", pod: "k8s_pod_name", replica: "prometheus.replica"},
		{tenant: "dotted", metric: "job_cpu_time_seconds_total", pod: "k8s_pod_name", replica: "ha.replica"},
		{tenant: "mimir", metric: "job_cpu_time", pod: "k8s_pod_name", replica: "__replica__"},
		{tenant: "utf8", metric: "job.cpu.time_seconds_total", pod: "k8s.pod.name", replica: "prometheus_replica"},
		{tenant: "untranslated", metric: "job.cpu.time", pod: "k8s.pod.name", replica: "prometheus.replica"},
	} {
		t.Run(c.tenant, func(t *testing.T) {
			s := newSite(t, server)
			for _, replica := range []string{"a", "b"} {
				sender := calls(1, -6*time.Minute, 0, c.replica, replica, "k8s.pod.name", "p", "k8s.cluster.name", "c",
					"site", "s", "cost.center", "bio", "rack", "r", "node", "n", "label.user", "u", "worker.id", "w", "os", "x")
				sender.metric, sender.unit = "job.cpu.time", "s"
				s.export(sender)
			}
			selector := fmt.Sprintf(`{%q, %q="p", k8s_cluster_name="c", site="s", cost_center="bio", rack="r", node="n",
				label_user="u", worker_id="w", os=""}`, c.metric, c.pod)
			s.requireValue(1, "rate("+selector+"[5m])")
			s.requireValue(1, "count(target_info)")
			var data struct{ Result []any }
			s.get("query?dedup=false&query="+url.QueryEscape(selector), &data)
			require.Len(t, data.Result, 2, "each replica has its own series")
			s.requireProblem("")
		})
	}
}

func TestOTLPTranslationIsValidated(t *testing.T) {
	limits := filepath.Join(t.TempDir(), "limits.yaml")
	require.NoError(t, os.WriteFile(limits, []byte("defaults:\n  otlp_translation_strategy: none\n"), 0o600))
	_, err := execute(t, "config", "check", "--limits.file="+limits)
	require.ErrorContains(t, err, "line 2: otlp_translation_strategy: expected one of [UnderscoreEscapingWithSuffixes")
	_, err = execute(t, "config", "check", "--otlp.translation-strategy=none")
	require.ErrorContains(t, err, "--otlp.translation-strategy: expected one of")
}

func TestOTLPSendersThatShareAnInstance(t *testing.T) {
	t.Parallel()
	server, _ := startServer(t, "--storage.path="+t.TempDir())
	server.waitReady(t, http.StatusOK, "")
	const minute = time.Minute
	for _, c := range []struct {
		name    string
		senders []otlpSender
		want    string
	}{
		{name: "two-workers", want: "differ in worker_id.", senders: []otlpSender{
			calls(1, longAgo, 0, "worker.id", "1"), calls(10, longAgo-7*time.Second, 0, "worker.id", "2"),
		}},
		{name: "two-new-workers", want: "differ in worker_id.", senders: []otlpSender{
			calls(1, -2*minute, 0, "worker.id", "1"), calls(10, -2*minute-7*time.Second, 0, "worker.id", "2"),
		}},
		{name: "two-workers-and-a-restart", want: "differ in process_pid.", senders: []otlpSender{
			calls(1, longAgo, -4*minute, "process.pid", "1"), calls(1, -3*minute, 0, "process.pid", "2"),
			calls(10, longAgo-7*time.Second, 0, "process.pid", "3"),
		}},
		{name: "two-workers-behind-a-pair", want: "differ in worker_id.", senders: []otlpSender{
			calls(1, longAgo, 0, "worker.id", "1", "prometheus_replica", "a"),
			calls(1, longAgo-7*time.Second, 0, "worker.id", "2", "prometheus_replica", "a"),
			calls(1, longAgo, 0, "worker.id", "1", "prometheus_replica", "b"),
		}},
		{name: "restart", senders: []otlpSender{
			calls(1, longAgo, -2*minute, "process.pid", "1"), calls(1, -90*time.Second, 0, "process.pid", "2"),
		}},
		{name: "rollout", senders: []otlpSender{
			calls(1, longAgo, 0, "service.version", "1"), calls(1, -3*minute, 0, "service.version", "2"),
		}},
		{name: "rollback", senders: []otlpSender{
			calls(1, longAgo, -9*minute, "service.version", "1"), calls(1, -8*minute, -2*minute, "service.version", "2"),
			calls(1, -minute, 0, "service.version", "1"),
		}},
		{name: "corrected", senders: []otlpSender{
			calls(1, longAgo, 0, "worker.id", "1"), calls(10, longAgo-7*time.Second, -6*minute, "worker.id", "2"),
		}},
		{name: "pair", senders: []otlpSender{
			calls(1, longAgo, 0, "prometheus_replica", "a", "host.id", "1"),
			calls(1, longAgo, 0, "prometheus_replica", "b", "host.id", "2"),
		}},
		{name: "two-pods", senders: []otlpSender{
			calls(1, longAgo, 0, "k8s.pod.name", "a", "process.pid", "1"),
			calls(1, longAgo, 0, "k8s.pod.name", "b", "process.pid", "2"),
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSite(t, server)
			for _, sender := range c.senders {
				s.export(sender)
			}
			s.requireProblem(c.want)
		})
	}
	t.Run("scraped-at-two-sites", func(t *testing.T) {
		s := newSite(t, server)
		for _, name := range []string{"eu", "us"} {
			s.scrape(longAgo, 0, "target_info", "job", "api", "instance", "i-1", "site", name)
			s.scrape(longAgo, 0, "calls_total", "job", "api", "instance", "i-1", "site", name)
		}
		s.scrape(longAgo, 0, "instance:calls:sum", "job", "api", "instance", "i-1")
		s.requireProblem("")
	})
}

// scrapeGPU sends a GPU's utilization and its target's up, with the labels of a Prometheus server.
func (s site) scrapeGPU(from, to time.Duration, uuid string, external ...string) {
	target := append([]string{"job", "dcgm", "instance", "n1:9400"}, external...)
	s.scrape(from, to, "up", target...)
	s.scrape(from, to, "DCGM_FI_DEV_GPU_UTIL", append(target, "UUID", uuid, "Hostname", "n1", "gpu", "0")...)
}

func TestStatusNamesUnmergedPairs(t *testing.T) {
	t.Parallel()
	server, _ := startServer(t, "--storage.path="+t.TempDir())
	server.waitReady(t, http.StatusOK, "")
	const flag = "--deduplication.replica-label=prometheus_replica,__replica__,"
	pair := func(s site, label string) {
		s.scrapeGPU(longAgo, 0, "GPU-1", label, "a")
		s.scrapeGPU(longAgo-7*time.Second, 0, "GPU-1", label, "b")
	}
	for _, c := range []struct {
		name, want string
		send       func(site)
	}{
		{name: "pair", want: flag + "replica,", send: func(s site) { pair(s, "replica") }},
		{name: "odd-label", want: `,__replica__,$(it'\''s)',`, send: func(s site) { pair(s, "$(it's)") }},
		{name: "known-pair", send: func(s site) { pair(s, "prometheus_replica") }},
		{name: "pair-in-one-of-many-clusters", want: flag + "replica,", send: func(s site) {
			for i := range 40 {
				s.scrapeGPU(-time.Minute, 0, fmt.Sprint("GPU-", i+2), "cluster", fmt.Sprint(i))
			}
			pair(s, "replica")
		}},
		{name: "two-clusters", send: func(s site) {
			s.scrapeGPU(longAgo, 0, "GPU-1", "site", "eu")
			s.scrapeGPU(longAgo, 0, "GPU-2", "site", "us")
		}},
		{name: "ray-serve", send: func(s site) {
			s.scrapeGPU(longAgo, 0, "GPU-1")
			for _, replica := range []string{"a", "b"} {
				s.scrape(longAgo, 0, "ray_serve_deployment_request_counter_total", "instance", "n1:8080", "replica", replica)
			}
		}},
		{name: "rollout-of-the-sender", send: func(s site) {
			s.scrapeGPU(longAgo, -4*time.Minute, "GPU-1", "agent", "a")
			s.scrapeGPU(-6*time.Minute, 0, "GPU-1", "agent", "b")
		}},
		{name: "containers-share-a-gpu", send: func(s site) {
			s.scrape(longAgo, 0, "up", "instance", "n1", "container", "exporter")
			for _, container := range []string{"a", "b"} {
				s.scrape(longAgo, 0, "DCGM_FI_DEV_GPU_UTIL", "instance", "n1", "UUID", "GPU-1", "container", container)
			}
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSite(t, server)
			c.send(s)
			s.requireProblem(c.want)
		})
	}
}

func TestUnmergedPairAlertsAndIsBilledOnce(t *testing.T) {
	t.Parallel()
	s := newSite(t, startGPUServer(t))
	for _, replica := range []string{"a", "b"} {
		s.scrapeGPU(longAgo, 0, "GPU-1", "replica", replica, "namespace", "ml", "pod", "train-0")
	}
	wait := func(expr string) { s.server.waitModel(t, expr, "X-Scope-OrgID", s.tenant) }
	wait(`ALERTS{alertname="HAPairNotDeduplicated", differing="replica",
		flag="--deduplication.replica-label=prometheus_replica,__replica__,replica"}`)
	s.requireValue(2, "count(DCGM_FI_DEV_GPU_UTIL)")
	wait("count(varve:gpu_info) == 1")
	wait("sum(varve:ledger_gpu_seconds) == scalar(varve:ledger_recorded_seconds)")
}
