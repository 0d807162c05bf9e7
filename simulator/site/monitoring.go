package site

import (
	"math/rand/v2"
	"slices"
)

// Monitoring describes how much the metrics show of a site, and in which shape. The zero value is a site of whole GPUs
// whose sources all work, apart from its operations.
type Monitoring struct {
	Release Release
	// MIG divides some GPUs of every other permanent node into instances, which run jobs of their own.
	MIG bool
	// LacksExporters leaves two permanent nodes without an exporter.
	LacksExporters bool
	// LacksStaleMarkers omits all stale markers, as an import does.
	LacksStaleMarkers bool
	// Outages silences each source about once a day, for up to three hours; see outages.
	Outages bool
}

// namesModels reports whether the scheduler names the model of each node, which matters if no exporter has.
func (m Monitoring) namesModels() bool { return m.LacksExporters || m.Outages }

// Release is a release of dcgm-exporter.
type Release string

// The releases whose pages differ.
const (
	// ReleaseBefore48 names a Slurm job on all MIG instances of its GPU.
	ReleaseBefore48 Release = ""
	// Release48 spells the label hostname in lower case.
	Release48 Release = "4.8"
	// Release49 stands for 4.10 too. It has new names and units, has an XID only after an error, and reports the power
	// of a divided GPU once, without an owner.
	Release49 Release = "4.9"
)

// The random streams of a seed, besides those of the history, the scrapes and the conventions.
const (
	streamOfMonitoring = 4 + iota
	streamOfSlurmMonitoring
	streamOfInstances
	streamOfOutages
)

func newRandom(seed, stream uint64) random { return random{rand.New(rand.NewPCG(seed, stream))} }

// DrawMonitoring returns random monitoring.
func DrawMonitoring(seed uint64, scheduler Scheduler) Monitoring {
	rng := newRandom(seed, streamOfMonitoring)
	if scheduler == Slurm {
		rng = newRandom(seed, streamOfSlurmMonitoring)
	}
	return Monitoring{
		Release: pick(rng, []Release{ReleaseBefore48, Release48, Release49}),
		MIG:     !rng.oneIn(3), LacksExporters: !rng.oneIn(3), LacksStaleMarkers: rng.oneIn(2), Outages: !rng.oneIn(4),
	}
}

// outages holds the times at which sources are silent. Those of exporters are in node.silent.
type outages struct {
	scheduler timeline // kube-state-metrics, or the exporter that serves Slurm's list, cannot be scraped.
	// In a partial outage it can, but kube_namespace_labels is gone, or job-info.sh has left its last list behind.
	partial  timeline
	replicas [Replicas]timeline // A Prometheus server is down. The other is then up.
}

// planOutages silences sources at random, whatever else is going on.
func (s *Site) planOutages() {
	rng := newRandom(s.cfg.Seed, streamOfOutages)
	permanent := s.nodes[:s.cfg.Nodes]
	if s.cfg.LacksExporters {
		for _, i := range rng.Perm(len(permanent))[:min(2, len(permanent))] {
			permanent[i].lacksExporter = true
		}
	}
	if !s.cfg.Outages {
		return
	}
	plan := func(add func(from, to int64)) {
		for t := s.span.From + rng.between(hour, 24*hour); t < s.span.To-4*hour; t += rng.between(4*hour, 44*hour) {
			add(t, t+rng.between(minute, pick(rng, []int64{20 * minute, 3 * hour})))
		}
	}
	plan(func(from, to int64) { s.outages.scheduler.add(from, to, "") })
	plan(func(from, to int64) { s.outages.partial.add(from, to, "") })
	plan(func(from, to int64) { s.outages.replicas[rng.IntN(Replicas)].add(from, to, "") })
	plan(func(from, to int64) { pick(rng, permanent).silent.add(from, to, "") })
	plan(func(from, to int64) {
		for _, n := range s.nodes {
			n.silent.add(from, to, "")
		}
	})
}

// during returns the entries that overlap a span.
func (tl timeline) during(s Span) timeline {
	return slices.DeleteFunc(slices.Clone(tl), func(e timelineEntry) bool { return !e.Overlaps(s) })
}
