// Package site simulates the routine operations of a GPU cluster: upgrades, autoscaling, crashes and the like, under
// Kubernetes or Slurm. It knows who owes for each moment of each GPU, and which failures have really happened, so that
// tests can judge the GPU model by its metrics.
//
// Package fleet computes detailed hardware readings for any moment without state, so its jobs cannot react to what
// happens on a node. A Site has few readings, but a scheduler. New first plans what happens to each node
// (operations.go, reservations.go), and then places jobs around that (jobs.go). truth.go draws the balance. An HA pair
// (pair.go) scrapes the resulting metrics (metrics.go). With Config.Training, runs.go places the jobs instead, and
// runmetrics.go adds their metrics. conventions.go has the names by which the metrics know nodes, jobs and teams.
// monitoring.go and mig.go add gaps and MIG instances, and shown.go says what the metrics then show of each job.
//
// Times and durations are in milliseconds, and times count from the Unix epoch.
package site

import (
	"cmp"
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
	// ExporterOutages makes each ExporterRestart last ten times as long.
	ExporterOutages bool

	// Cluster numbers the sites of one fleet from 1, and gives each its own nodes. The history stays the same.
	Cluster int
	// Conventions and Monitoring cannot be combined with Training.
	Conventions
	Monitoring
	// TargetLabels adds team="sre" to the scheduler's series, and team="platform" to those of the exporters. The
	// history stays the same.
	TargetLabels bool
	// DRA makes every third node use Dynamic Resource Allocation, so that kube-state-metrics counts neither its GPUs nor
	// its pods' requests. It needs Kubernetes. The history stays the same.
	DRA bool
	// WithoutProlog omits the exporter's hpc_job labels. It needs Slurm. The history stays the same.
	WithoutProlog bool
	// WithoutSchedulerMetrics omits kube-state-metrics or job-info.sh. The history stays the same.
	WithoutSchedulerMetrics bool
}

const (
	second = int64(1000)
	minute = 60 * second
	hour   = 60 * minute

	gpusPerNode  = 4
	nodesPerRack = 3
	firstJobID   = 1000
	// jobIDsPerCluster keeps the IDs of clusters apart, unless they share names.
	jobIDsPerCluster = 1_000_000
)

// Span is a period that includes From and excludes To.
type Span struct{ From, To int64 }

func (s Span) contains(t int64) bool { return s.From <= t && t < s.To }

// Overlaps reports whether two spans have a moment in common.
func (s Span) Overlaps(o Span) bool { return s.From < o.To && o.From < s.To }

func (s Span) intersect(o Span) Span { return Span{max(s.From, o.From), min(s.To, o.To)} }

func (s Span) hours() float64 { return float64(max(0, s.To-s.From)) / float64(hour) }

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
	name, rack    string
	life          Span // In which the scheduler lists it.
	usesDRA       bool
	lacksExporter bool
	instances     []*instance
	reservedFor   *job // If set, it runs no other job.
	showsSpinning bool // Its exporter also reports memory activity and energy. It needs reservedFor.

	silent     timeline // Its exporter cannot be scraped.
	down       timeline // The scheduler reports it as not ready.
	closed     timeline // It is cordoned or drained. Only Slurm shows the reason.
	conditions timeline // Kubernetes shows a bad condition.
	taints     timeline

	xids [gpusPerNode][]xid
	lost [gpusPerNode][]Span // A failure has broken the GPU, or keeps it out of service.

	evictions []eviction
	jobs      [gpusPerNode][]*job // Sorted by time.
	leftovers [gpusPerNode][]leftover
}

// xid is an error of a GPU, for as long as the exporter shows it.
type xid struct {
	Span
	code int
}

// xidAt returns a GPU's XID, or 0.
func (n *node) xidAt(gpu int, t int64) int {
	for _, x := range n.xids[gpu] {
		if x.contains(t) {
			return x.code
		}
	}
	return 0
}

// Site is the complete history of a cluster. It is immutable.
type Site struct {
	cfg      Config
	span     Span
	nodes    []*node
	jobs     []*job // Sorted by their start.
	runs     []*run // Sorted by their submission.
	failures []*Failure
	outages  outages
	jobIDs   int // How many have been given out.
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
	if cfg.DRA && cfg.Scheduler != Kubernetes {
		return nil, fmt.Errorf("%s has no DRA", cfg.Scheduler)
	}
	if cfg.Training && cfg.Conventions != (Conventions{}) {
		return nil, fmt.Errorf("training runs have no conventions, but got %+v", cfg.Conventions)
	}
	if cfg.Training && cfg.Monitoring != (Monitoring{}) {
		return nil, fmt.Errorf("training runs have only the default monitoring, but got %+v", cfg.Monitoring)
	}
	for _, op := range cfg.Operations {
		if !slices.Contains(Operations(cfg.Scheduler), op) {
			return nil, fmt.Errorf("%s has no operation %q", cfg.Scheduler, op)
		}
	}

	s := &Site{cfg: cfg, span: Span{cfg.From.UnixMilli(), cfg.To.UnixMilli()}}
	for i := range cfg.Nodes {
		s.newNode(s.span).rack = fmt.Sprint("rack-", i/nodesPerRack+1)
	}
	rng := newRandom(cfg.Seed, 0)
	s.planOperations(rng)
	s.planOutages()
	if cfg.MIG {
		ofInstances := newRandom(cfg.Seed, streamOfInstances)
		s.divideGPUs(ofInstances)
		s.placeInstanceJobs(ofInstances)
	}
	if cfg.Training {
		s.placeRuns(rng)
	} else {
		s.placeJobs(rng)
	}
	slices.SortStableFunc(s.jobs, func(a, b *job) int { return cmp.Compare(a.From, b.From) })
	if cfg.SharesNames {
		s.numberJobsByTime()
	}
	s.addBlockedTime()
	return s, nil
}

func (s *Site) newNode(life Span) *node {
	number := len(s.nodes) + 1
	n := &node{name: s.unique(fmt.Sprint("node-", number)), life: life, usesDRA: s.cfg.DRA && number%3 == 0}
	s.nodes = append(s.nodes, n)
	return n
}

func (s *Site) nextJobID() int {
	s.jobIDs++
	return s.cfg.Cluster*jobIDsPerCluster + firstJobID + s.jobIDs - 1
}

type random struct{ *rand.Rand }

// between returns a number from low up to, but not including, high.
func (r random) between(low, high int64) int64 { return low + r.Int64N(high-low) }

func (r random) oneIn(n int) bool { return r.IntN(n) == 0 }

func pick[T any](r random, choices []T) T { return choices[r.IntN(len(choices))] }
