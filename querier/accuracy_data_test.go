package querier_test

import (
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"

	simulated "github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/series"
)

// The time range of the accuracy test's data.
const monthStart, monthEnd = midnight, midnight + 30*24*hour

// newMonthHead returns a head with a month of data from four simulated GPUs, two training and two serving inference,
// scraped every 15 s. It omits simulated metrics that do not occur in the PromQL text queries.
func newMonthHead(t *testing.T, queries string) *tsdb.Head {
	opts := tsdb.DefaultHeadOptions()
	opts.ChunkDirRoot, opts.ChunkRange, opts.IsolationDisabled = t.TempDir(), 1000*hour, true
	opts.EnableSTStorage.Store(true)
	opts.FloatChunkEncoding.Store(uint32(chunkenc.EncXOR2))
	head, err := tsdb.NewHead(nil, nil, nil, nil, opts, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { head.Close() })
	sink := &scrapeAppender{t: t, queries: queries, refs: map[string]storage.SeriesRef{}}
	scrapers, auxiliary := gpuScrapers(t), auxiliarySeries()
	for at := monthStart; at < monthEnd; at += 24 * hour {
		sink.app = head.AppenderV2(t.Context())
		for _, s := range scrapers {
			for s.At() < at+24*hour {
				s.Scrape(sink)
			}
		}
		for _, s := range auxiliary {
			s.appendDay(t, sink.app, at)
		}
		appendHistograms(t, sink.app, at)
		if err := sink.app.Commit(); err != nil {
			t.Fatal(err)
		}
	}
	return head
}

func gpuScrapers(t *testing.T) (all []*simulated.Scraper) {
	cfg := simulated.DefaultConfig()
	cfg.Profile, cfg.Nodes, cfg.GPUsPerNode, cfg.Inference, cfg.Liquid = simulated.H100Full, 2, 2, 0.5, 1
	cfg.Video, cfg.MIG, cfg.TimeSlicing, cfg.Training, cfg.VLLM = 0, 0, 0, false, false
	cfg.Failures, cfg.PowerCaps, cfg.Garbage = 30, true, 0
	for _, name := range strings.Fields(`ECC_DBE_AGG_TOTAL FB_FREE FB_USED GPU_TEMP GPU_UTIL MEMORY_TEMP
		NVLINK_REPLAY_ERROR_COUNT_TOTAL POWER_USAGE POWER_VIOLATION ROW_REMAP_FAILURE THERMAL_VIOLATION
		TOTAL_ENERGY_CONSUMPTION UNCORRECTABLE_REMAPPED_ROWS XID_ERRORS`) {
		cfg.Metrics = append(cfg.Metrics, "DCGM_FI_DEV_"+name)
	}
	cfg.Metrics = append(cfg.Metrics, "DCGM_FI_PROF_PIPE_TENSOR_ACTIVE")
	f, err := simulated.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	for i := range f.Targets() {
		all = append(all, f.NewScraper(&f.Targets()[i], 0, monthStart))
	}
	return all
}

// scrapeAppender writes simulated scrapes to a TSDB appender.
type scrapeAppender struct {
	t       *testing.T
	queries string
	app     storage.AppenderV2
	refs    map[string]storage.SeriesRef // 0 if no query uses the series
}

// Sample implements simulated.Appender.
func (s *scrapeAppender) Sample(ls series.LabelBytes, _, t int64, v float64) {
	ref, known := s.refs[string(ls)]
	if known {
		if ref > 0 {
			appendTo(s.t, s.app, ref, labels.EmptyLabels(), 0, t, v)
		}
		return
	}
	b := labels.NewScratchBuilder(30)
	set := labels.NewBuilder(ls.Labels(&b)).Del("prometheus", "prometheus_replica").Labels()
	if strings.Contains(s.queries, set.Get(model.MetricNameLabel)) {
		ref = appendTo(s.t, s.app, ref, set, 0, t, v)
	}
	s.refs[string(ls)] = ref
}

func (*scrapeAppender) Histogram(series.LabelBytes, int64, int64, *histogram.Histogram) {}
func (*scrapeAppender) Exemplar(series.LabelBytes, int64, float64)                      {}

func appendTo(
	t *testing.T, app storage.AppenderV2, ref storage.SeriesRef, ls labels.Labels, start, at int64, v float64,
) storage.SeriesRef {
	ref, err := app.Append(ref, ls, start, at, v, nil, nil, storage.AppendV2Options{})
	if err != nil {
		t.Fatal(err)
	}
	return ref
}

// curve is a synthetic series with one sample per minute and a start timestamp. Its value is a function of the days
// since monthStart; NaN means no sample.
type curve struct {
	labels labels.Labels
	value  func(days float64) float64
	ref    storage.SeriesRef
}

func (c *curve) appendDay(t *testing.T, app storage.AppenderV2, from int64) {
	for at := from; at < from+24*hour; at += minute {
		if v := c.value(float64(at-monthStart) / float64(24*hour)); !math.IsNaN(v) {
			c.ref = appendTo(t, app, c.ref, c.labels, monthStart-minute, at, v)
		}
	}
}

// auxiliarySeries returns the recording rule, Kubernetes and model metrics that the queries need besides the simulated
// GPUs.
func auxiliarySeries() (all []*curve) {
	add := func(value func(days float64) float64, name string, pairs ...string) {
		ls := labels.FromStrings(append([]string{model.MetricNameLabel, name, "cluster", "gpu-eu-01"}, pairs...)...)
		all = append(all, &curve{labels: ls, value: value})
	}
	dailyCycle := func(days float64) float64 { return (1 - math.Cos(2*math.Pi*days)) / 2 } // 0 at midnight, 1 at noon
	constant := func(v float64) func(float64) float64 { return func(float64) float64 { return v } }
	for i, le := range []string{"0.1", "0.25", "0.5", "1", "2.5", "+Inf"} {
		share := float64(i+1) / 6
		add(func(d float64) float64 { return math.Floor(4000 * d * share) }, "vllm:time_to_first_token_seconds_bucket",
			"model_name", "llama", "le", le)
		add(func(d float64) float64 { return math.Round(40 * min(1, share+dailyCycle(d)/3)) }, "namespace:gpu_util:bucket",
			"namespace", "speech", "le", []string{"5", "20", "50", "80", "100", "+Inf"}[i])
	}
	for i := range 3 {
		pod := []string{"namespace", "speech", "pod", fmt.Sprint("trainer-", i)}
		add(func(d float64) float64 { return math.Floor(1 + float64(i)*d/20) }, "kube_pod_container_resource_requests",
			append(pod, "resource", "nvidia_com_gpu")...)
		add(func(d float64) float64 { return math.Floor(math.Mod(d*7+float64(i), 2)) }, "kube_pod_status_phase",
			append(pod, "phase", "Pending")...)
		instance := []string{"UUID", "GPU-mig", "GPU_I_PROFILE", "1g.10gb", "GPU_I_ID", fmt.Sprint(i)}
		if i > 0 {
			instance = append(instance, "pod", "notebook")
		}
		add(func(d float64) float64 { return math.Round(dailyCycle(d)*1e6) / 1e6 },
			"DCGM_FI_PROF_GR_ENGINE_ACTIVE", instance...)
	}
	for i, node := range []string{"a", "b"} { // idle GPUs with full memory and frozen exporters
		gpu := []string{"node", node, "UUID", "GPU-" + node, "hpc_job", "7"}
		add(constant(0), "DCGM_FI_DEV_GPU_UTIL", gpu...)
		add(constant(40), "DCGM_FI_DEV_GPU_TEMP", gpu...)
		add(constant(70_000), "DCGM_FI_DEV_FB_USED", gpu...)
		add(constant(600-200*float64(i)), "DCGM_FI_DEV_POWER_USAGE", gpu...)
	}
	add(constant(16), "kube_node_status_allocatable", "resource", "nvidia_com_gpu", "node", "a")
	add(func(d float64) float64 { return 3 - math.Floor(d/20)/2 }, "gpu_model_hourly_cost_usd",
		"modelName", "NVIDIA H100 80GB HBM3")
	add(func(d float64) float64 { return max(0, math.Round(20*math.Sin(7*d))-18) }, "DCGM_EXP_XID_ERRORS_COUNT",
		"xid", "74")
	add(func(d float64) float64 {
		if math.Mod(d, 3) < 0.1 {
			return 1
		}
		return math.NaN()
	}, "job_node:gpu_straggler:bool", "node", "a")
	add(func(d float64) float64 { return math.Round(4 * dailyCycle(d)) }, "cluster:gpu_busy:count")
	add(func(d float64) float64 { return math.Floor(1e7 * math.Mod(d, 11)) }, "vllm:generation_tokens_total",
		"namespace", "speech")
	add(func(d float64) float64 { return math.Round(1000*min(1, dailyCycle(d)*1.04)) / 1000 }, "vllm:kv_cache_usage_perc",
		"model_name", "llama")
	add(func(d float64) float64 { return 6.1e7 * d }, "megatron_training_step_duration_ms_milliseconds_sum",
		"run", "llm")
	return all
}

// appendHistograms appends one day of a native histogram, sampled every five minutes.
func appendHistograms(t *testing.T, app storage.AppenderV2, from int64) {
	ls := labels.FromStrings(model.MetricNameLabel, "latency_seconds")
	for at := from; at < from+24*hour; at += 5 * minute {
		h := tsdbutil.GenerateTestHistogram((at - monthStart) / (5 * minute))
		if _, err := app.Append(0, ls, 0, at, 0, h, nil, storage.AppendV2Options{}); err != nil {
			t.Fatal(err)
		}
	}
}
