package store

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

func (s *Store) registerMetrics(reg prometheus.Registerer) {
	factory := promauto.With(reg)
	s.failures = factory.NewCounter(prometheus.CounterOpts{
		Name: "varve_bucket_store_sync_failures_total",
		Help: "Total number of failed block list syncs.",
	})
	s.corruptions = factory.NewCounter(prometheus.CounterOpts{
		Name: "varve_bucket_store_corruptions_total",
		Help: "Total number of blocks marked as corrupt by a query.",
	})
	// gauge registers a gauge that is computed at scrape time from the tenants' cached block lists.
	gauge := func(name, help string, fold func(acc float64, list *blockList) float64) {
		factory.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() (acc float64) {
			s.mu.Lock()
			defer s.mu.Unlock()
			for _, t := range s.tenants {
				// Tenants without data are only synced on demand, so the age of their block lists is meaningless.
				if list := t.current.Load(); list != nil && !list.empty() {
					acc = fold(acc, list)
				}
			}
			return acc
		})
	}
	gauge("varve_bucket_store_blocks_loaded", "Number of queryable raw blocks across all synced tenants.",
		func(n float64, list *blockList) float64 { return n + float64(len(list.visible.Raw())) })
	gauge("varve_bucket_store_blocks_unreadable", "Number of unreadable blocks that no other block covers.",
		func(n float64, list *blockList) float64 {
			for _, p := range list.visible.All() {
				n += float64(len(p.Unreadable))
			}
			return n
		})
	gauge("varve_bucket_store_sync_age_seconds", "Time since the last successful sync, for the stalest tenant.",
		func(age float64, list *blockList) float64 { return max(age, s.opts.Now().Sub(list.syncedAt).Seconds()) })
}
