// Package site simulates the routine operations of a GPU cluster: upgrades, autoscaling, crashes and the like, under
// Kubernetes or Slurm. It knows who owes for each moment of each GPU, and which failures have really happened, so that
// tests can judge the GPU model by its metrics.
//
// Package fleet computes detailed hardware readings for any moment without state, so its jobs cannot react to what
// happens on a node. A Site has few readings, but a scheduler. New first plans what happens to each node
// (operations.go), and then places jobs around that (jobs.go). Scrape turns the result into samples (metrics.go).
// With Config.Training, runs.go places the jobs instead, and runmetrics.go adds their samples.
//
// Times and durations are in milliseconds, and times count from the Unix epoch.
package site

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// Scheduler determines the metrics of a site, and some of its operations.
type Scheduler string

// The schedulers.
const (
	Kubernetes Scheduler = "kubernetes"
	Slurm      Scheduler = "slurm"
)

// Config describes a site. Equal configurations give identical samples.
type Config struct {
	Seed      uint64
	Scheduler Scheduler
	Nodes     int // The permanent ones. Autoscaled and spot nodes come on top.
	From, To  time.Time
	// Operations are mixed at random, about eight a day. They must be among those of Operations(Scheduler).
	Operations []Operation
	// Training makes each job wait in a queue, start up, iterate, save checkpoints, sometimes hang, and resume after an
	// interruption. See Site.Runs. The operations stay the same.
	Training bool

	// WithoutProlog omits the exporter's hpc_job labels. It needs Slurm. The history stays the same.
	WithoutProlog bool
	// WithoutSchedulerMetrics omits kube-state-metrics or job-info.sh. The history stays the same.
	WithoutSchedulerMetrics bool
}

const (
	second = int64(1000)
	minute = 60 * second
	hour   = 60 * minute

	gpusPerNode = 4
	firstJobID  = 1000
)

// Span is a period that includes From and excludes To.
type Span struct{ From, To int64 }

func (s Span) contains(t int64) bool { return s.From <= t && t < s.To }

// Overlaps reports whether two spans have a moment in common.
func (s Span) Overlaps(o Span) bool { return s.From < o.To && o.From < s.To }

// timelineEntry is a span in which something is true of a node.
type timelineEntry struct {
	Span
	text string // A reason or the name of a condition, if there is one.
}

type timeline []timelineEntry

func (tl timeline) at(t int64) (_ timelineEntry, found bool) {
	for _, entry := range tl {
		if entry.contains(t) {
			return entry, true
		}
	}
	return timelineEntry{}, false
}

func (tl timeline) contain(t int64) bool {
	_, found := tl.at(t)
	return found
}

func (tl *timeline) add(from, to int64, text string) {
	*tl = append(*tl, timelineEntry{Span{from, to}, text})
}

// node is a server, and all that ever happens to it.
type node struct {
	name string
	life Span // In which the scheduler lists it.

	silent     timeline // Its exporter cannot be scraped.
	down       timeline // The scheduler reports it as not ready.
	closed     timeline // It is cordoned or drained. Only Slurm shows the reason.
	conditions timeline // Kubernetes shows a bad condition.
	taints     timeline
	offTheBus  timeline // GPU 0 has XID 79.

	evictions []eviction
	jobs      [gpusPerNode][]*job // Sorted by time.
	leftovers [gpusPerNode][]leftover
}

// Failure is a node's failure that a report must list.
type Failure struct {
	Span
	Node  string
	Cause Operation
}

// Site is the complete history of a cluster. It is immutable.
type Site struct {
	cfg      Config
	span     Span
	nodes    []*node
	jobs     []*job // Sorted by their start.
	runs     []*run // Sorted by their submission.
	failures []Failure
}

// New simulates a site. It fails if cfg is invalid.
func New(cfg Config) (*Site, error) {
	if cfg.Scheduler != Kubernetes && cfg.Scheduler != Slurm {
		return nil, fmt.Errorf("unknown scheduler %q", cfg.Scheduler)
	}
	if cfg.Nodes < 1 || !cfg.From.Before(cfg.To) {
		return nil, fmt.Errorf("site needs nodes and time, but has %d from %s to %s", cfg.Nodes, cfg.From, cfg.To)
	}
	if cfg.WithoutProlog && cfg.Scheduler != Slurm {
		return nil, fmt.Errorf("%s has no prolog to omit", cfg.Scheduler)
	}
	for _, op := range cfg.Operations {
		if !slices.Contains(Operations(cfg.Scheduler), op) {
			return nil, fmt.Errorf("%s has no operation %q", cfg.Scheduler, op)
		}
	}

	s := &Site{cfg: cfg, span: Span{cfg.From.UnixMilli(), cfg.To.UnixMilli()}}
	for i := range cfg.Nodes {
		s.nodes = append(s.nodes, &node{name: fmt.Sprint("node-", i+1), life: s.span})
	}
	rng := random{rand.New(rand.NewPCG(cfg.Seed, 0))}
	s.planOperations(rng)
	if cfg.Training {
		s.placeRuns(rng)
	} else {
		s.placeJobs(rng)
	}
	return s, nil
}

// Failures returns the true failures, in order. Each has ended by Config.To.
func (s *Site) Failures() []Failure { return slices.Clone(s.failures) }

// GPUHours returns what each team owes. A team pays for what it holds, unless a failure has stopped its job.
func (s *Site) GPUHours() map[string]float64 {
	hours := map[string]float64{}
	for _, j := range s.jobs {
		hours[j.team] += float64(j.numGPUs()) * float64(j.stoppedAt-j.From) / float64(hour)
	}
	return hours
}

type random struct{ *rand.Rand }

// between returns a number from low up to, but not including, high.
func (r random) between(low, high int64) int64 { return low + r.Int64N(high-low) }

func (r random) oneIn(n int) bool { return r.IntN(n) == 0 }

func pick[T any](r random, choices []T) T { return choices[r.IntN(len(choices))] }
