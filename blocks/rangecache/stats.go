package rangecache

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

func (o *object) countRequest() {
	o.stats.BucketRequests.Add(1)
	o.reader.metrics.requests.Inc()
}

func (o *object) countFetched(bytes int) {
	o.stats.BucketBytes.Add(int64(bytes))
	o.reader.metrics.bytes.Add(float64(bytes))
}

func (o *object) countCached(bytes int) {
	o.stats.CacheBytes.Add(int64(bytes))
	o.reader.metrics.cacheBytes.Add(float64(bytes))
}

type metrics struct{ requests, failures, bytes, cacheBytes, corruptions, writeFailures prometheus.Counter }

func newMetrics(reg prometheus.Registerer) *metrics {
	counter := func(name, help string) prometheus.Counter {
		return promauto.With(reg).NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	return &metrics{
		requests: counter("varve_range_cache_fetches_total",
			"Total number of range requests to the bucket, including file reads from a filesystem bucket."),
		failures: counter("varve_range_cache_fetch_failures_total",
			"Total number of range requests that failed or stalled. Most are retried."),
		bytes: counter("varve_range_cache_fetched_bytes_total",
			"Total bytes fetched from the bucket by range requests."),
		cacheBytes: counter("varve_range_cache_hit_bytes_total",
			"Total bytes served from the range cache."),
		corruptions: counter("varve_range_cache_corruptions_total",
			"Total number of corrupt segments found in the range cache."),
		writeFailures: counter("varve_range_cache_write_failures_total",
			"Total number of segments that could not be written to the range cache."),
	}
}
