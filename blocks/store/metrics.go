package store

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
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
	gauge := func(name, help string, value func() float64) {
		factory.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, value)
	}
	gauge("varve_bucket_store_blocks_loaded",
		"Number of raw blocks whose manifests are in memory: those of the last three days and of recent queries.",
		func() float64 { return s.countLoaded((*catalog.Period).Raw) })
	gauge("varve_bucket_store_blocks_unreadable", "Number of loaded blocks that are unreadable, and that no other covers.",
		func() float64 {
			return s.countLoaded(func(p *catalog.Period) []*block.Manifest { return p.Unreadable })
		})
	gauge("varve_bucket_store_sync_age_seconds", "Time since the last successful sync, for the stalest tenant.",
		func() (age float64) {
			for _, snap := range s.snapshots() {
				age = max(age, s.opts.Now().Sub(snap.syncedAt).Seconds())
			}
			return age
		})
}

// snapshots returns the current snapshots of the tenants that have data. The others are only synced on demand, so the
// age of their snapshots is meaningless.
func (s *Store) snapshots() (snapshots []*Snapshot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range s.tenants {
		if snap := t.current.Load(); snap != nil && !snap.empty() {
			snapshots = append(snapshots, snap)
		}
	}
	return snapshots
}

// countLoaded returns the number of distinct blocks that blocksOf returns for the periods in memory.
func (s *Store) countLoaded(blocksOf func(*catalog.Period) []*block.Manifest) float64 {
	lists := s.cache.lists()
	for _, snap := range s.snapshots() {
		lists = append(lists, snap.recent)
	}
	distinct := map[catalog.Ref]bool{}
	for _, list := range lists {
		for _, p := range list.visible.All() {
			for _, m := range blocksOf(p) {
				distinct[catalog.RefOf(m)] = true
			}
		}
	}
	return float64(len(distinct))
}
