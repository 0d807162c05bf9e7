package store

import "github.com/prometheus/client_golang/prometheus"

type counters struct {
	syncFailures prometheus.Counter
	corruptions  prometheus.Counter
}

func newCounters(reg prometheus.Registerer) *counters {
	counter := func(name, help string) prometheus.Counter {
		c := prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
		if reg != nil {
			reg.MustRegister(c)
		}
		return c
	}
	return &counters{
		syncFailures: counter("varve_bucket_store_sync_failures_total", "Total number of failed block list syncs."),
		corruptions:  counter("varve_bucket_store_corruptions_total", "Total number of blocks quarantined after a query found corruption."),
	}
}

// collector computes gauges from the current snapshots at scrape time.
type collector struct{ s *Store }

var (
	loadedDesc = newDesc("varve_bucket_store_blocks_loaded",
		"Number of queryable raw blocks across all synced tenants.")
	unreadableDesc = newDesc("varve_bucket_store_blocks_unreadable", "Number of unreadable blocks that no other block covers.")
	syncAgeDesc    = newDesc("varve_bucket_store_sync_age_seconds", "Time since the last successful sync, for the stalest tenant.")
)

func newDesc(name, help string) *prometheus.Desc { return prometheus.NewDesc(name, help, nil, nil) }

func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{loadedDesc, unreadableDesc, syncAgeDesc} {
		ch <- d
	}
}

func (c *collector) Collect(ch chan<- prometheus.Metric) {
	s := c.s.syncer
	now := s.now()
	var loaded, unreadable int
	var age float64
	s.mu.Lock()
	for _, t := range s.tenants {
		// empty snapshots are only synced on demand
		if current := t.current.Load(); current != nil && !current.empty() {
			age = max(age, now.Sub(current.syncedAt).Seconds())
			loaded, unreadable = loaded+len(current.queryableRaw), unreadable+current.numUnreadable
		}
	}
	s.mu.Unlock()
	for d, v := range map[*prometheus.Desc]float64{
		loadedDesc: float64(loaded), unreadableDesc: float64(unreadable), syncAgeDesc: age,
	} {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v)
	}
}
