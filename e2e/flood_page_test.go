package e2e

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// labelFlood describes the series of a runaway label. Each metric gets that many for each replica.
type labelFlood struct {
	metrics []string
	series  int
	gpus    int    // It affects the first GPUs. With 0, it is an application's.
	label   string // The default is "pod".
	padding int    // Further bytes in each value.
	first   int    // The number of the first value.
	isPair  bool
	evicted bool // A first flood lies in a local block.
	flags   []string
}

const floodFleet = 16 // The least number of GPUs.

var floodGPUMetrics = []string{
	"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_FB_USED",
	"DCGM_FI_DEV_XID_ERRORS",
}

// A store with 512 MiB and default flags gets a flood that the model cannot read whole. Then the GPU 9 falls off
// the bus, which dcgm-exporter reports in a new series.
func TestXIDPagesDuringFlood(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	utilization := floodGPUMetrics[:1]
	const beyondMemory = 700_000 // Series of one metric.
	limited := []string{"--limits.max-global-series-per-tenant=50000"}
	for name, f := range map[string]labelFlood{
		"one GPU":                   {metrics: utilization, series: beyondMemory, gpus: 1},
		"all GPUs":                  {metrics: utilization, series: beyondMemory, gpus: floodFleet},
		"all GPUs of a large fleet": {metrics: utilization, series: beyondMemory, gpus: 128},
		"the metric of the fault":   {metrics: floodGPUMetrics[4:], series: beyondMemory, gpus: floodFleet},
		"a scheduler's metric":      {metrics: []string{"kube_pod_labels"}, series: beyondMemory},
		"an application's metric":   {metrics: []string{"vllm:num_requests_running"}, series: beyondMemory},
		"after an eviction":         {metrics: utilization, series: beyondMemory, gpus: floodFleet, evicted: true},
		"one GPU with max_series":   {metrics: floodGPUMetrics, series: 40_000, gpus: 1, flags: limited},
		"all metrics of an HA pair": {metrics: floodGPUMetrics, series: 100_000, gpus: floodFleet, isPair: true},
		"long values":               {metrics: floodGPUMetrics, series: 150_000, gpus: 1, label: "namespace", padding: 1900},
		"the ID of a GPU":           {metrics: floodGPUMetrics, series: 200_000, gpus: 1, label: "UUID"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			flags := append(f.flags, "--gpu.model", "--memory.limit=512MiB", "--web.enable-admin-api")
			s := startVarve(t, t.TempDir(), flags...)
			// scrapeUntil sends the fleet and the flood every 30 seconds.
			var next, failedAt time.Time
			scrapeUntil := func(condition string, holds func() bool) {
				waitFor(t, condition, func() bool {
					if time.Now().After(next) {
						next = time.Now().Add(30 * time.Second)
						f.sendFleet(s, !failedAt.IsZero())
						f.send(s)
					}
					return holds()
				})
			}
			// The model must know the GPUs before the flood, and have read the flood before the fault.
			f.sendFleet(s, false)
			if f.evicted {
				time.Sleep(time.Until(time.Now().Truncate(time.Minute).Add(time.Minute + time.Second)))
				f.send(s)
				require.Equal(t, http.StatusOK, postStatus(s.url+"/ingester/flush"))
				f.first += f.series
			}
			floodStart := time.Now().Truncate(time.Minute).Add(time.Minute)
			time.Sleep(time.Until(floodStart.Add(time.Second)))
			sign := "varve:gpu_model_failed_reads"
			if len(f.flags) > 0 { // What max_series admits fits into a read, but is too much for one GPU.
				sign = "varve:gpu_model_skipped_series"
			}
			scrapeUntil("the model has read the flood", func() bool {
				query := sign + " and on () varve:gpu_model_timestamp_seconds > "
				resp := s.get("/api/v1/query", url.Values{"query": {fmt.Sprint(query, floodStart.Unix())}})
				return resp.Status == "success" && len(resp.result(t)) > 0 // A step may hold all memory of queries.
			})

			failedAt = time.Now()
			f.sendFleet(s, true)
			var firingSince time.Time
			scrapeUntil("XID 79 pages", func() bool {
				firingSince = s.firingSince("GPULost")
				return !firingSince.IsZero()
			})
			requireTimelyPage(t, failedAt, firingSince)
		})
	}
}

// requireTimelyPage allows one step of delay. Without a flood, the alert fires at the first step after the sample.
func requireTimelyPage(t *testing.T, failedAt, firingSince time.Time) {
	firstStep := failedAt.Truncate(time.Minute).Add(time.Minute)
	require.WithinRange(t, firingSince, firstStep, firstStep.Add(time.Minute))
}

// One queue sends the GPUs and an application, whose pods churn. The GPU 9 falls off the bus as soon as full memory has
// stopped that queue.
func TestXIDPagesBehindRetries(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	app := func(n int) labelFlood { return labelFlood{metrics: []string{"app_requests_total"}, series: n} }
	for name, c := range map[string]struct {
		own    labelFlood
		others []labelFlood // Each is a tenant's. The second takes the reserve of small tenants.
	}{
		"an application": {own: app(700_000)},
		"other tenants":  {own: app(180_000), others: []labelFlood{app(500_000), app(150_000)}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := startVarve(t, t.TempDir(), "--gpu.model", "--memory.limit=512MiB")
			c.own.sendFleet(s, false)
			// A fault late in a minute leaves the least time until the step that must see it.
			time.Sleep(time.Until(time.Now().Add(30 * time.Second).Truncate(time.Minute).Add(30 * time.Second)))

			var senders sync.WaitGroup
			t.Cleanup(senders.Wait)
			q := &retryingQueue{scrapes: make(chan iter.Seq[[]byte], 100)}
			senders.Go(func() { q.run(t.Context(), s) })
			var next, failedAt, firingSince time.Time
			scrapeUntil := func(condition string, holds func() bool) {
				waitFor(t, condition, func() bool {
					if now := time.Now(); now.After(next) {
						next = now.Add(30 * time.Second)
						c.own.first += 2000
						q.scrapes <- slices.Values([][]byte{c.own.fleet(now, !failedAt.IsZero())})
						q.scrapes <- c.own.requests(now)
						senders.Go(func() {
							for i, other := range c.others {
								other.send(s.withTenant(fmt.Sprint("other-", i)))
							}
						})
					}
					return holds()
				})
			}
			scrapeUntil("full memory stops the queue", q.foundMemoryFull.Load)

			failedAt = time.Now()
			q.scrapes <- slices.Values([][]byte{c.own.fleet(failedAt, true)})
			scrapeUntil("XID 79 pages", func() bool {
				firingSince = s.firingSince("GPULost")
				return !firingSince.IsZero()
			})
			t.Logf("failed at %s, firing since %s", failedAt, firingSince)
			require.True(t, q.wasReleased.Load(), "the queue must have moved on because its retries were cut short")
			requireTimelyPage(t, failedAt, firingSince)
			require.Positive(t, metricValue(t, s, `varve_discarded_samples_total{reason="memory_full"}`))
		})
	}
}

// retryingQueue sends requests as a queue of Prometheus does: in order, and each until its status is below 500.
type retryingQueue struct {
	scrapes         chan iter.Seq[[]byte]
	foundMemoryFull atomic.Bool
	wasReleased     atomic.Bool // A request got 400 for the sake of GPU alerts.
}

func (q *retryingQueue) run(ctx context.Context, s *server) {
	for {
		select {
		case <-ctx.Done():
			return
		case requests := <-q.scrapes:
			for body := range requests {
				q.deliver(ctx, s, body)
			}
		}
	}
}

func (q *retryingQueue) deliver(ctx context.Context, s *server, body []byte) {
	for backoff := 30 * time.Millisecond; ctx.Err() == nil; backoff = min(2*backoff, 5*time.Second) {
		code, text := s.post(remotewrite.Protocol1, body)
		if code == http.StatusBadRequest && strings.Contains(text, "would delay the tenant's GPU alerts") {
			q.wasReleased.Store(true)
		}
		if code > 0 && code < http.StatusInternalServerError {
			return
		}
		if strings.Contains(text, "memory is full") {
			q.foundMemoryFull.Store(true)
		}
		time.Sleep(backoff)
	}
}

func (f labelFlood) replicas() []string {
	if f.isPair {
		return []string{"a", "b"}
	}
	return []string{""}
}

// addFloodSeries adds a sample of a GPU, or of an application if gpu is negative. changes has further labels.
func addFloodSeries(
	e *remotewrite.Encoder, metric string, gpu int, at time.Time, v float64, changes map[string]string,
) {
	ls := map[string]string{"__name__": metric}
	if gpu >= 0 {
		node := fmt.Sprint("n", gpu/8)
		ls = map[string]string{
			"__name__": metric, "UUID": fmt.Sprintf("GPU-%036x", 0xa00+gpu), "gpu": fmt.Sprint(gpu % 8), "Hostname": node,
			"instance": node + ":9400", "job": "dcgm", "namespace": "ml", "pod": fmt.Sprint("train-", gpu),
		}
	}
	maps.Copy(ls, changes)
	var pairs []string
	for name, value := range ls {
		if value != "" {
			pairs = append(pairs, name, value)
		}
	}
	e.Series(series.FromStrings(pairs...))
	e.Sample(0, at.UnixMilli(), v)
}

// floodReading returns a value that changes with time, and that is no fault.
func floodReading(metric string) float64 {
	if strings.Contains(metric, "XID") {
		return 0
	}
	return 40 + float64(time.Now().Unix()%200)/10
}

// sendFleet sends the series that the GPUs have without the flood. All must be stored.
func (f labelFlood) sendFleet(s *server, hasFailed bool) {
	code, text := s.post(remotewrite.Protocol1, f.fleet(time.Now(), hasFailed))
	require.Equal(s.t, http.StatusNoContent, code, text)
}

func (f labelFlood) fleet(at time.Time, hasFailed bool) []byte {
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	for _, replica := range f.replicas() {
		for gpu := range max(floodFleet, f.gpus) {
			for _, metric := range floodGPUMetrics {
				own := map[string]string{"prometheus_replica": replica}
				if hasFailed && gpu == 9 && strings.Contains(metric, "XID") {
					own["err_code"] = "79"
					addFloodSeries(e, metric, gpu, at, 79, own)
				} else {
					addFloodSeries(e, metric, gpu, at, floodReading(metric), own)
				}
			}
		}
	}
	return e.Snappy()
}

// send sends one scrape of the flood without retries.
func (f labelFlood) send(s *server) {
	for body := range f.requests(time.Now()) {
		s.post(remotewrite.Protocol1, body)
	}
}

// requests returns the requests of one scrape of the flood.
func (f labelFlood) requests(at time.Time) iter.Seq[[]byte] {
	const batch = 1000
	padding := strings.Repeat("x", f.padding)
	return func(yield func([]byte) bool) {
		for _, replica := range f.replicas() {
			for first := f.first; first < f.first+f.series; first += batch {
				e := remotewrite.NewEncoder(remotewrite.Protocol1)
				for i := first; i < first+batch; i++ {
					gpu := -1
					if f.gpus > 0 {
						gpu = i % f.gpus
					}
					changes := map[string]string{
						"prometheus_replica": replica, cmp.Or(f.label, "pod"): fmt.Sprintf("request-%08x%s", i, padding),
					}
					for _, metric := range f.metrics {
						addFloodSeries(e, metric, gpu, at, floodReading(metric), changes)
					}
				}
				if !yield(e.Snappy()) {
					return
				}
			}
		}
	}
}

// firingSince returns the step at which an alert became active, or the zero time unless it is firing.
func (s *server) firingSince(name string) time.Time {
	var data struct {
		Alerts []struct {
			Labels   map[string]string
			State    string
			ActiveAt time.Time
		}
	}
	mustUnmarshal(s.t, s.get("/api/v1/alerts", nil).Data, &data)
	for _, a := range data.Alerts {
		if a.Labels["alertname"] == name && a.State == "firing" {
			return a.ActiveAt
		}
	}
	return time.Time{}
}
