package gpu_test

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// stairs returns a function that begins with a value, and then changes at pairs of a minute and a value.
// For example, stairs(4, 5, 1, 25, 4) is 4 at first, 1 from minute 5, and 4 again from minute 25.
func stairs(first float64, changes ...float64) func(int) float64 {
	return func(m int) float64 {
		v := first
		for pair := range slices.Chunk(changes, 2) {
			if float64(m) >= pair[0] {
				v = pair[1]
			}
		}
		return v
	}
}

func perMinute(v float64) func(int) float64 { return func(m int) float64 { return v * float64(m) } }

// addBusyGPU adds a GPU of cluster c and rack r1. Node nN has the address 10.0.0.N.
func addBusyGPU(db memDB, node, index int, owner string, to int) {
	ls := fmt.Sprintf(`UUID="GPU-%d%d", cluster="c", rack="r1", Hostname="n%[1]d", instance="10.0.0.%[1]d:9400", `+
		`gpu="%[2]d", %s`, node, index, owner)
	addWorking(db, ls, 0, to)
	db.Constant("DCGM_FI_DEV_GPU_UTIL{"+ls+"}", 0, to, 90)
}

// addObservations adds a classic histogram that gets n observations of a value each minute.
func addObservations(db memDB, name, ls string, to int, n, v float64) {
	db.Scrape(name+"_sum{"+ls+"}", 0, to, 1, perMinute(n*v))
	db.Scrape(name+"_count{"+ls+"}", 0, to, 1, perMinute(n))
}

func TestWorkloadSignals(t *testing.T) {
	t.Parallel()
	const end = 12
	db := memDB{}
	const chatA, chatB = `namespace="ml", pod="chat-7d9f8b6c5d-x2x4z"`, `namespace="ml", pod="chat-7d9f8b6c5d-b5b7k"`
	addBusyGPU(db, 1, 0, chatA, end)
	addBusyGPU(db, 1, 1, chatB, end)
	addBusyGPU(db, 2, 0, `hpc_job="41"`, end)
	addBusyGPU(db, 2, 1, `hpc_job="42"`, end)
	addBusyGPU(db, 3, 0, `namespace="lab", pod="llama-worker-0"`, end)
	db.Constant(`slurm_job_info{job_id="41", account="bio", user="ann"}`, 0, end, 1)
	db.Constant(`kube_pod_labels{namespace="lab", pod="llama-worker-0", label_team="nlp"}`, 0, end, 1)

	for _, ls := range []string{`engine="0", job="a"`, `engine="0", job="b"`, `engine="1", job="a"`} {
		db.Scrape("vllm:generation_tokens_total{"+chatA+", "+ls+"}", 0, end, 1, perMinute(6000))
	}
	db.Scrape("vllm:generation_tokens_total{"+chatB+"}", 0, end, 1, perMinute(600))
	addObservations(db, "vllm:time_to_first_token_seconds", chatA, end, 90, 1)
	addObservations(db, "vllm:time_to_first_token_seconds", chatB, end, 10, 11)
	addObservations(db, "vllm:e2e_request_latency_seconds", chatA, end, 90, 8)
	addObservations(db, "vllm:e2e_request_latency_seconds", chatB, end, 10, math.NaN())
	db.Constant("vllm:kv_cache_usage_perc{"+chatA+"}", 0, end, 0.5)
	db.Constant("vllm:gpu_cache_usage_perc{"+chatB+"}", 0, end, 0.75)
	db.Constant("vllm:num_requests_waiting{"+chatA+"}", 0, end, 3)
	db.Constant(`vllm:num_requests_waiting{kubernetes_namespace="ml", kubernetes_pod_name="chat-7d9f8b6c5d-b5b7k"}`,
		0, end, 4)
	db.Constant(`vllm:num_requests_waiting{namespace="cpu", pod="small-0", node="n3"}`, 0, end, 9)

	db.Constant(`train_loss{slurm_job_id="41", rank="0"}`, 0, end, 2)
	db.Scrape(`train_loss{slurm_job_id="41", rank="1"}`, 0, end, 1, stairs(4, 3, math.NaN(), 6, 4))
	db.Constant(`train_loss{instance="10.0.0.2:9600", gpu="1"}`, 0, end, 5)
	db.Constant(`train_tokens_per_second{node="n2"}`, 0, end, 7) // The node has two jobs.
	db.Constant(`megatron_training_loss{namespace="lab", pod="llama-launcher"}`, 0, end, 6)
	addObservations(db, "megatron_training_step_duration_ms_milliseconds", `host_name="n3.example.org"`, end, 20, 3000)
	db.Scrape(`train_checkpoint_duration_seconds_sum{node="n3"}`, 0, end, 1, stairs(0, 4, 80))
	db.Scrape(`train_checkpoint_duration_seconds_count{node="n3"}`, 0, end, 1, stairs(0, 4, 1))
	native := promql.Series{Metric: labels.FromStrings("__name__", "train_step_seconds", "hpc_job", "42")}
	for m := range end + 1 {
		n := 10 * float64(m)
		h := &histogram.FloatHistogram{Count: n, ZeroCount: n, Sum: 6 * n}
		native.Histograms = append(native.Histograms, promql.HPoint{T: minute(m), H: h})
	}
	db.Insert(native)

	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(end))
	// For chat, 210 is 100 tokens a second for each of two engines, one of them scraped twice, and 10 for chatB. Its time
	// to the first token is weighted: (90*1 + 10*11) / 100. The loss of job 41 is the mean of its ranks.
	// The cache ratio is the maximum over the replicas, and the waiting requests are their sum. The request time omits
	// the NaN of chatB.
	assert.InDeltaMapValues(t, map[string]float64{
		"varve:workload_tokens_per_second/chat":   210,
		"varve:workload_first_token_seconds/chat": 2,
		"varve:workload_request_seconds/chat":     8,
		"varve:workload_kv_cache_ratio/chat":      0.75,
		"varve:workload_waiting_requests/chat":    7,
		"varve:workload_replicas/chat":            2,
		"varve:workload_loss/41":                  3,
		"varve:workload_loss/42":                  5,
		"varve:workload_step_seconds/42":          6,
		"varve:workload_loss/llama":               6,
		"varve:workload_step_seconds/llama":       3,
	}, o.By(minute(end), `{__name__=~"varve:workload_.*"}`, "__name__", "workload"), 1e-9)
	assert.Empty(t, o.At(minute(end),
		`{__name__=~"varve:workload_.*"} unless ignoring (model, state) varve:ledger_workload_seconds`))
	// Two series match no workload: train_tokens_per_second is ambiguous, and the pod small-0 has no GPU.
	assert.Equal(t, map[string]float64{"training": 1, "vllm": 1}, o.By(minute(end), signal.MetricUnmatched, "source"))
	assert.Equal(t, "4-4", o.Spans("varve:workload_checkpoint_seconds == 80"))
	// While rank 1 reports NaN, the loss is that of rank 0.
	assert.Equal(t, "3-5", o.Spans(`varve:workload_loss{team="bio"} == 2 and varve:workload_loss_not_finite`))
	assert.Equal(t, "WorkloadLossNotFinite:info=1", o.Alerts())
}

func TestSignalsEndWithTheirWorkload(t *testing.T) {
	t.Parallel()
	db := memDB{}
	addWorking(db, `UUID="GPU-1", Hostname="n1", hpc_job="1"`, 0, 7)
	addWorking(db, `UUID="GPU-1", Hostname="n1", hpc_job="2"`, 8, 15)
	addObservations(db, "train_step_seconds", `node="n1"`, 7, 10, 6)
	db.Constant(`train_loss{node="n1", slurm_job_id="1"}`, 0, 15, 2) // As a gateway would keep it.
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(15))
	assert.Equal(t, "1-7", o.Spans("varve:workload_step_seconds"))
	assert.Equal(t, "0-7", o.Spans("varve:workload_loss"))
}

func TestSignalsOfTheSimulator(t *testing.T) {
	t.Parallel()
	for _, convention := range []fleet.Convention{fleet.Operator, fleet.Slurm} {
		cfg := quietFleet(convention, 8, 2)
		cfg.HostSeries = 50
		f, db := scrapeFleet(t, cfg, minute(10))
		for i := range f.Targets() {
			if target := &f.Targets()[i]; target.Kind != fleet.NodeTarget {
				for s := f.NewScraper(target, 0, minute(0)); s.At() <= minute(10); {
					s.Scrape(db)
				}
			}
		}
		o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(10))
		found := o.By(minute(10), `{__name__=~"varve:(workload|coolant|port|gpu_model_unm).*"}`, "__name__")
		t.Log(convention, found)
		assert.Contains(t, found, "varve:workload_step_seconds", convention)
		assert.Contains(t, found, "varve:workload_loss", convention)
		assert.Contains(t, found, "varve:workload_waiting_requests", convention)
		assert.Empty(t, o.At(minute(10),
			`{__name__=~"varve:workload_.*"} unless ignoring (model, state) varve:ledger_workload_seconds`))
		assert.Empty(t, o.Firings)
	}
}

const portEnd = 45

// addPort adds a metric of a device of node n1, whose exporter has nothing but an address that no GPU has.
func addPort(db memDB, metric, device string, v func(int) float64) {
	db.Scrape(fmt.Sprintf(`node_infiniband_%s{instance="10.9.9.9:9100", device=%q, port="1"}`, metric, device),
		0, portEnd, 1, v)
}

// addReboot makes n1 boot 30 seconds before the given minute.
func addReboot(db memDB, at float64) {
	boot := source.Seconds(minute(0))
	db.Scrape(`node_boot_time_seconds{instance="10.9.9.9:9100"}`, 0, portEnd, 1, stairs(boot-86400, at, boot+60*at-30))
}

func TestPorts(t *testing.T) {
	t.Parallel()
	const (
		state = "state_id" // 1 is down, 2 is initializing, and 4 is active.
		rate  = "rate_bytes_per_second"
		downs = "link_downed_total"
	)
	for _, c := range []struct {
		name                string
		setup               func(db memDB)
		alerts, expr, spans string // spans lists the minutes in which expr has a result. Empty means never.
	}{
		{
			name:   "one link-down",
			setup:  func(db memDB) { addPort(db, downs, "a", stairs(7, 20, 8)) },
			alerts: "PortLinkDowned:warning=1",
			expr:   "varve:port_link_downs == 1",
			spans:  "20-20",
		},
		{
			name: "flaps, one of them during a failed scrape",
			setup: func(db memDB) {
				const name = `node_infiniband_link_downed_total{instance="10.0.0.1:9100", device="a", port="1"}`
				db.Scrape(name, 0, 19, 1, stairs(0, 5, 1))
				db.Constant(name, 22, portEnd, 2)
			},
			alerts: "PortFlapping:critical=1 PortLinkDowned:warning=1",
			expr:   "varve:port_link_downs == 1",
			spans:  "5-5 22-22",
		},
		{
			name: "down, and back at half the rate",
			setup: func(db memDB) {
				addPort(db, state, "a", stairs(4, 5, 1, 25, 4))
				addPort(db, rate, "a", stairs(50e9, 5, 1.25e9, 25, 25e9, 40, 50e9))
			},
			alerts: "PortDown:critical=1 PortRateDegraded:warning=1",
			expr:   "varve:port_expected_rate_bytes_per_second == 50e9 unless varve:port_down",
			spans:  "25-39",
		},
		{
			name: "errors",
			setup: func(db memDB) {
				// PortFailing needs over 120 symbol errors, which only a reaches by portEnd. The receive errors of b stay below
				// the 10 a second of PortErrors.
				addPort(db, "symbol_error_total", "a", perMinute(3))
				addPort(db, "symbol_error_total", "b", perMinute(2))
				addPort(db, "symbol_error_total", "c", stairs(0, 3, math.NaN(), 4, math.Inf(1), 5, 0))
				addPort(db, "rnr_nak_retry_packets_received_total", "a", stairs(0, 9, 1))
				addPort(db, "port_errors_received_total", "b", perMinute(500))
			},
			alerts: "PortErrors:warning=1 PortFailing:critical=1",
			expr:   `varve:port_errors{kind="rnr_retry"}`,
			spans:  "9-9",
		},
		{
			name: "unused, newly used, excluded and waiting",
			setup: func(db memDB) {
				addPort(db, state, "unused", stairs(1))
				addPort(db, downs, "unused", stairs(3))
				addPort(db, "symbol_error_total", "unused", perMinute(100))
				addPort(db, state, "new", stairs(1, 9, 4))
				addPort(db, rate, "new", stairs(5e9, 9, 3e9))
				addPort(db, state, "mgmt0", stairs(4, 9, 1))
				addPort(db, downs, "mgmt0", perMinute(1))
				addPort(db, "port_transmit_wait_total", "a", perMinute(1e6))
			},
			expr: `{__name__=~"varve:port_.*"}`,
		},
		{
			name: "a reboot that swaps names",
			setup: func(db memDB) {
				// All changes fall within bootGrace (10m) of the boot, during which ports are ignored.
				addReboot(db, 15)
				addPort(db, state, "a", stairs(4, 15, 1))
				addPort(db, state, "b", stairs(1, 15, 2, 18, 4))
				addPort(db, rate, "c", stairs(50e9, 15, 3e9))
				addPort(db, downs, "b", stairs(5, 15, 0, 17, 2))
				addPort(db, "symbol_error_total", "b", stairs(0, 15, 900))
			},
			expr: `{__name__=~"varve:port_.*"}`,
		},
		{
			name: "a reboot ends a fault",
			setup: func(db memDB) {
				addReboot(db, 20)
				addPort(db, state, "a", stairs(4, 5, 1))
			},
			alerts: "PortDown:critical=1",
			expr:   "varve:port_down",
			spans:  "5-19",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			db := memDB{}
			addBusyGPU(db, 1, 0, "", portEnd)
			db.Constant(`node_uname_info{instance="10.9.9.9:9100", nodename="n1.example.org"}`, 0, portEnd, 1)
			c.setup(db)
			spec := modelSpec(t, gpu.DefaultConfig(), "{source: infiniband, excluded_devices: n1/mgmt.*}")
			o := gputest.Replay(t, spec, db, minute(0), minute(portEnd))
			assert.Equal(t, c.alerts, o.Alerts())
			assert.Equal(t, c.spans, o.Spans(c.expr))
			for _, f := range o.Firings {
				assert.Equal(t, `{cluster="c", device="a", node="n1", port="1", rack="r1"}`,
					rules.WithoutLabels(f.Labels, "alertname", "severity", "kind").String())
			}

			// Another ruler continues with the same results.
			const takeover = 16
			stored := maps.Clone(db)
			resumed := memDB{}
			stored.Insert(gputest.Filter(o.Recorded.Matrix(), func(p promql.FPoint) bool { return p.T < minute(takeover) })...)
			resumed.Insert(gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), stored.Query, takeover, portEnd)...)
			o.Recorded.DropStaleMarkers()
			ports := labels.MustNewMatcher(labels.MatchRegexp, "__name__", "varve:port_.*")
			want := gputest.Filter(o.Recorded.Matrix(ports), func(p promql.FPoint) bool { return p.T >= minute(takeover) })
			assert.Equal(t, want.String(), resumed.Matrix(ports).String())
		})
	}
}

// The node has two healthy ports, and reboots once. Its transmit wait grows.
func TestRealPortsAreSilent(t *testing.T) {
	t.Parallel()
	node, err := realdata.Load("node-10m")
	require.NoError(t, err)
	from, to, _ := realdata.Bounds(node)
	if testing.Short() { // Only the hours around the reboot.
		from = time.Date(2025, time.July, 3, 12, 0, 0, 0, time.UTC).UnixMilli()
		to = from + 6*time.Hour.Milliseconds()
	}
	db := realDB(realdata.Between(node, from, to))
	gpu := promql.Series{Metric: labels.FromStrings(
		"__name__", "DCGM_FI_DEV_GPU_TEMP", "UUID", "GPU-1", "Hostname", "node_6a5ebc855306")}
	for at := from; at <= to; at += 600_000 {
		gpu.Floats = append(gpu.Floats, promql.FPoint{T: at, F: float64(40 + len(gpu.Floats)%2)})
	}
	db.Insert(gpu)
	require.Len(t, db["node_infiniband_state_id"], 2)
	o := gputest.Replay(t, defaultSpec(t, 10*time.Minute), db, from, to)
	assert.Empty(t, o.Firings)
	assert.Empty(t, o.Recorded.Matrix(labels.MustNewMatcher(labels.MatchRegexp, "__name__", "varve:port_.*")))
}

func TestCoolant(t *testing.T) {
	t.Parallel()
	const end = 40
	db := memDB{}
	addBusyGPU(db, 1, 0, "", end)
	addWorking(db, `UUID="GPU-off", cluster="c", rack="off", Hostname="n9"`, 0, 29)
	flow := func(ls string, v func(int) float64) { db.Scrape("acme_flow_m3h{"+ls+"}", 0, end, 1, v) }
	// Only loop a fires CoolantFlowLow, by falling below 70% of its median. The spike of b does not move its median, the
	// spare loop never had 1 l/min, and the GPUs of the rack "off" go silent as its flow stops.
	flow(`cabinet="r1", loop="a"`, stairs(7.8, 30, 3.6))
	flow(`cabinet="r1", loop="b"`, stairs(7.8, 5, 1e6, 6, math.NaN(), 7, 7.8))
	flow(`cabinet="r1", loop="spare"`, stairs(0.01, 30, 0))
	flow(`cabinet="off"`, stairs(7.8, 30, 0))
	db.Scrape(`coolant_supply_temperature_celsius{rack="r1"}`, 0, end, 1, stairs(40, 30, 48))
	db.Scrape(`coolant_leak_detected{rack="r1", level="tray", node="n1"}`, 0, end, 1, stairs(0, 30, 1))
	db.Scrape(`coolant_leak_detected{rack="r1", level="rack"}`, 0, end, 1, stairs(0, 32, 1))
	const file = `
source: coolant
labels: {rack: [cabinet]}
fields:
  coolant_flow_liters_per_minute: [{metric: acme_flow_m3h, factor: 16.667}]`
	o := gputest.Replay(t, modelSpec(t, gpu.DefaultConfig(), file), db, minute(0), minute(end))
	assert.Equal(t, "CoolantFlowLow:critical=1 CoolantLeak:critical=1 CoolantSupplyTemperatureHigh:warning=1", o.Alerts())
	for _, f := range o.Firings {
		assert.Equal(t, "c/r1", f.Labels.Get("cluster")+"/"+f.Labels.Get("rack"))
	}
}

func TestSignalsDoNotBurdenTheModel(t *testing.T) {
	t.Parallel()
	db := memDB{}
	addBusyGPU(db, 1, 0, "", 5)
	var portQueries int
	query := func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
		if strings.Contains(q.Expr, "infiniband") {
			portQueries++
		}
		if strings.Contains(q.Expr, "train_loss") {
			return nil, series.Errorf(series.Invalid, "too many samples")
		}
		return db.Query(ctx, q)
	}
	o := gputest.Outcome{T: t, Recorded: memDB{}}
	o.Recorded.Insert(gputest.Record(t, gpu.NewRecorder(defaultSpec(t, time.Minute), gpu.Options{}), query, 5, 5)...)
	assert.Equal(t, map[string]float64{"training": 1}, o.By(minute(5), signal.MetricFailedReads, "source"))
	assert.Equal(t, 1, portQueries, "an absent source takes one query")
}
