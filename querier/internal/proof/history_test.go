package proof_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/querier/internal/queriertest"
)

const (
	second = int64(1000)
	minute = 60 * second // also the scrape interval, so a sample's index is its minute since start
	start  = queriertest.Base

	firstMinute = 45 // Earlier samples would only make the tests slower.
	numCopies   = 3  // the replication factor
)

// The metrics of each GPU. Only mixedMetric has histograms and start timestamps, which take another evaluator.
const (
	floatMetric = "work_total"
	mixedMetric = "mixed_total"
	upMetric    = "up"
)

// sample is a scrape of one series, and what becomes of it on the way to each of the three copies.
type sample struct {
	st, t       int64
	v           float64
	isHistogram bool
	unsent      bool // No one has it, not even the single process.
	fates       [numCopies]fate
	minority    float64 // The value of the copy whose fate is outvoted.
}

type fate uint8

const (
	punctual fate = iota
	late          // It arrives after all punctual samples.
	repeated      // It arrives punctually, and again late.
	missed
	outvoted
)

type timeSeries struct {
	labels  labels.Labels
	samples []sample
}

// site is where an incident happens: in one metric of one node, at one minute.
type site struct {
	metric  string
	a, b    []sample   // the HA replicas of the first GPU
	nextA   []sample   // replica a of the second GPU
	all     [][]sample // every series
	i       int        // the minute
	x, y, z int        // the copies, in random order
}

// incident changes the samples of a node. Each node has at most one, so that no difference between the ingesters can
// hide that another was overlooked. It must leave each sample on two copies.
type incident struct {
	name  string
	apply func(site)
}

var healthy = incident{"none", func(site) {}}

// sharedIncidents leave all copies with the same samples, but give HA deduplication something to decide.
var sharedIncidents = []incident{
	{"gap in a", func(s site) { s.a[s.i].unsent = true }},
	{"gap in b", func(s site) { s.b[s.i].unsent = true }},
	{"gaps in both", func(s site) {
		s.a[s.i].unsent = true
		s.b[s.i-4].unsent = true
	}},
	{"a is stale once", func(s site) { s.a[s.i].v = staleMarker() }},
	{"a is zero once", func(s site) { s.a[s.i].v = 0 }}, // a gap in up, and a reset elsewhere
	{"a lags", func(s site) { withhold(s.a[s.i:]) }},
	{"a begins late", func(s site) { withhold(s.a[:s.i]) }},
	{"series ends", endSeries},
	{"histograms", useHistograms},
	{"late on one", func(s site) { s.a[s.i].fates[s.x] = late }},
	{"repeated on one", func(s site) { s.a[s.i].fates[s.x] = repeated }},
}

// losses keep some samples from a copy. One that lacks a sample of replica a would select b for the whole hour, so the
// loss shows even in queries that do not cover its minute.
var losses = []incident{
	{"one misses a sample of a", func(s site) { s.a[s.i].fates[s.x] = missed }},
	{"one misses a sample of b", func(s site) { s.b[s.i].fates[s.x] = missed }},
	{"one misses what fills a gap in a", func(s site) {
		s.a[s.i].unsent = true
		s.b[s.i].fates[s.x] = missed
	}},
	{"each misses another sample of the same value", func(s site) {
		for offset, loser := range []int{s.x, s.y, s.z} {
			s.a[s.i-offset].v = s.a[s.i].v
			s.a[s.i-offset].fates[loser] = missed
		}
	}},
	{"two miss the same sample of different GPUs", func(s site) {
		copy(s.nextA, s.a)
		s.a[s.i].fates[s.x] = missed
		s.nextA[s.i].fates[s.y] = missed
	}},
	{"two miss the same sample of different metrics", func(s site) {
		loser := s.x
		if s.metric == upMetric {
			loser = s.y
		}
		for i := range s.a {
			s.a[i].v = 1 // Only their names tell the metrics apart.
		}
		s.a[s.i].fates[loser] = missed
	}},
	{"one misses the same sample of two GPUs", func(s site) { // These would cancel out in an XOR.
		s.a[s.i].fates[s.x] = missed
		copy(s.nextA, s.a)
	}},
	{"one misses a late sample", func(s site) {
		s.a[s.i].fates = [numCopies]fate{late, late, late}
		s.a[s.i].fates[s.x] = missed
	}},
	{"one misses the stale markers", func(s site) {
		endSeries(s)
		s.a[s.i].fates[s.x] = missed
		s.b[s.i].fates[s.x] = missed
	}},
	{"one misses a histogram", func(s site) {
		useHistograms(s)
		s.a[s.i].fates[s.x] = missed
	}},
}

// outages need not be tried at different minutes.
var outages = []incident{
	{"only b exists", func(s site) {
		withhold(s.a)
		s.b[s.i].v = staleMarker()
	}},
	{"one misses the newest samples", func(s site) { miss(s.x, s.a[s.i:], s.b[s.i:]) }},
	{"one misses replica a", func(s site) { miss(s.x, s.a) }},
	{"one misses a GPU", func(s site) { miss(s.x, s.a, s.b) }},
	{"one misses the node", func(s site) { miss(s.x, s.all...) }},
}

// conflicts give one copy values that the other two outvote.
var conflicts = []incident{
	{"another value", func(s site) { outvote(s.x, &s.a[s.i], s.a[s.i].v+1) }},
	{"a stale marker", func(s site) { outvote(s.x, &s.a[s.i], staleMarker()) }},
	{"swapped between timestamps", func(s site) { swapValues(s.x, &s.a[s.i], &s.a[s.i-1]) }},
	{"swapped between GPUs", func(s site) { swapValues(s.x, &s.a[s.i], &s.nextA[s.i]) }},
	{"swapped between HA replicas", func(s site) {
		for i := range s.b {
			s.b[i].t = s.a[i].t
		}
		swapValues(s.x, &s.a[s.i], &s.b[s.i])
	}},
	{"whole HA replicas swapped", func(s site) {
		for i := range s.b {
			s.b[i].t = s.a[i].t
			swapValues(s.x, &s.a[i], &s.b[i])
		}
	}},
}

func staleMarker() float64 { return math.Float64frombits(value.StaleNaN) }

func withhold(samples []sample) {
	for i := range samples {
		samples[i].unsent = true
	}
}

func miss(loser int, series ...[]sample) {
	for _, samples := range series {
		for i := range samples {
			samples[i].fates[loser] = missed
		}
	}
}

func endSeries(s site) {
	for _, samples := range [][]sample{s.a, s.b} {
		samples[s.i].v = staleMarker()
		withhold(samples[s.i+1:])
	}
}

// useHistograms turns the floats of a series into histograms, from shortly before the incident.
func useHistograms(s site) {
	if s.metric != mixedMetric {
		return
	}
	for i := s.i - 4; i < len(s.a); i++ {
		s.a[i].isHistogram = true
		s.b[i].isHistogram = true
	}
}

func outvote(loser int, s *sample, v float64) {
	s.fates[loser] = outvoted
	s.minority = v
}

func swapValues(loser int, p, q *sample) {
	outvote(loser, p, q.v)
	outvote(loser, q, p.v)
}

// history is what an HA pair has scraped from a fleet.
type history struct {
	rng          *rand.Rand
	minutes      int // its length
	nodeLabel    string
	replicaLabel string
	padding      int // the length of a label that makes series large

	nodes  int
	series []timeSeries
}

func newHistory(seed uint64, minutes int) *history {
	rng := rand.New(rand.NewPCG(seed, uint64(minutes)))
	return &history{rng: rng, minutes: minutes, nodeLabel: "node", replicaLabel: "prometheus_replica"}
}

func (h *history) now() int64 { return start + int64(h.minutes)*minute }

// recentMinute is within the range of an instant query, and has samples after it.
func (h *history) recentMinute() int { return h.minutes - 3 }

// addHealthyNodes adds enough series for a scan to compare checksums.
func (h *history) addHealthyNodes() {
	for range 70 {
		h.addNode(healthy, 0)
	}
}

// addFleet adds nodes with every incident but conflicts. Any two copies agree on most of them.
func (h *history) addFleet() {
	for range 8 {
		h.addNode(healthy, 0)
	}
	thisHour := h.minutes / 60 * 60
	minutes := []int{
		h.recentMinute(),
		thisHour,                      // the first sample of this hour
		thisHour - 1 - h.rng.IntN(50), // the previous hour
		thisHour - 61 - h.rng.IntN(8), // the end of the hour before that
	}
	for _, at := range minutes {
		for _, inc := range sharedIncidents {
			h.addNode(inc, at)
		}
		for _, inc := range losses {
			h.addNode(inc, at)
		}
	}
	for _, inc := range outages {
		h.addNode(inc, h.recentMinute())
	}
}

// addNode adds a node with an incident at the given minute. Its labels name both, for the sake of failure messages.
func (h *history) addNode(inc incident, at int) {
	h.nodes++
	copies := h.rng.Perm(numCopies)
	offsets := map[string]int64{"a": h.rng.Int64N(minute), "b": h.rng.Int64N(minute)}
	if h.nodes%4 == 0 {
		offsets["a"] = 0 // Some samples are exactly on the hour.
	}
	for _, metric := range []string{floatMetric, mixedMetric, upMetric} {
		var all [][]sample
		for gpu := range 2 {
			for _, replica := range []string{"a", "b"} {
				ls := queriertest.Labels(
					"__name__", metric, "cluster", "c", h.nodeLabel, fmt.Sprint("n", h.nodes), "gpu", fmt.Sprint(gpu),
					"incident", inc.name, "minute", fmt.Sprint(at), h.replicaLabel, replica,
					"padding", strings.Repeat("x", 1+h.padding),
				)
				samples := h.scrape(metric, offsets[replica])
				h.series = append(h.series, timeSeries{labels: ls, samples: samples})
				all = append(all, samples)
			}
		}
		inc.apply(site{
			metric: metric, a: all[0], b: all[1], nextA: all[2], all: all,
			i: at, x: copies[0], y: copies[1], z: copies[2],
		})
	}
}

// scrape returns flawless samples. Their values are integers, so that sums do not depend on the order of the series.
func (h *history) scrape(metric string, offset int64) []sample {
	samples := make([]sample, h.minutes)
	for i := range samples {
		s := &samples[i]
		elapsed := int64(i)*minute + offset
		s.t = start + elapsed
		s.unsent = i < firstMinute
		s.v = float64(elapsed + h.rng.Int64N(second))
		switch metric {
		case upMetric:
			s.v = 1
		case mixedMetric:
			// The counter restarts every seven minutes, which only its start timestamp reveals.
			s.st = s.t - int64(i%7)*minute - second
		}
	}
	return samples
}
