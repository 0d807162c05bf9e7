package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// loadFlags describe the load of the run command.
type loadFlags struct {
	Profile fleet.Profile `enum:"default-25,extended,h100-147" default:"default-25" help:"Metrics per GPU: ${enum}."`

	HA bool `name:"ha" default:"true" negatable:"" help:"Send every series from both servers of an HA pair."`

	Duration time.Duration `default:"3h20m" help:"Time range of the samples. From 3h on, it includes a block cut."`
	Interval time.Duration `default:"30s" help:"Scrape interval."`
	Batch    int           `default:"2000" help:"Samples per request, rounded down to whole nodes."`
	Senders  int           `default:"4" help:"Concurrent write requests."`
	Tenants  int           `default:"1" help:"Number of tenants. Each receives the whole fleet."`

	UniqueLabels bool `help:"Add a label that differs by metric, so that no two series share a label set."`
	Histograms   bool `help:"Send native histograms instead of floats. Use it with --sets=histograms."`

	distinctNodes int // Raises templateNodes.
}

const (
	// podLifetime is how long a pod occupies a node. Its successor has other labels, which ends all series of the node.
	podLifetime = 6 * time.Hour
	// templateNodes are simulated. All other nodes repeat their values.
	templateNodes = 8
	nodesPerRack  = 4
)

// haPair holds the values of fleet.ReplicaLabel.
var haPair = []string{"prometheus-k8s-0", "prometheus-k8s-1"}

// load generates the scrapes of a fleet of any size. Labels and timestamps are functions of the node and the round (a
// scrape of all nodes), so it holds no state per series. It is safe for concurrent use.
type load struct {
	loadFlags
	nodes    int
	nodeSize int      // the GPUs that each node reports, at most gpusPerNode
	replicas []string // the values of fleet.ReplicaLabel
	start    int64    // of round 0, in Unix milliseconds
	metrics  []templateMetric
	hostname hostnameSpelling // for encodeHistory
	site     *sitePair        // If set, a stream sends its scrapes instead of the metrics. It serves only one stream.

	crashEvery time.Duration // If set, a scheduler reports on the nodes, and they crash in turn; see crashTime.
	missed     float64       // The share of the scrapes that fail, and so leave stale markers.
	renewal    int64         // If set, all nodes get another pod at this time, in Unix milliseconds.
}

// templateMetric holds the simulated values of a metric, by GPU and round.
type templateMetric struct {
	name   string
	label  series.LabelBytes // __name__
	unique series.LabelBytes // sorts after all other labels; empty without UniqueLabels
	values [][]float64
}

// newLoad returns a load that starts at a boundary of an ingester's 2h blocks: the last one that lets it end at least
// two intervals before now.
func newLoad(f loadFlags, gpus int, now time.Time) (*load, error) {
	if gpus < 1 || f.Senders < 1 || f.Interval < time.Second || f.Duration < f.Interval {
		return nil, errors.New("--gpus and --senders must be positive, --interval at least 1s, and --duration no shorter")
	}
	if f.Tenants < 1 {
		return nil, errors.New("--tenants must be positive")
	}
	l := &load{loadFlags: f, nodes: (gpus + gpusPerNode - 1) / gpusPerNode, replicas: haPair[:1]}
	l.nodeSize = gpusPerNode
	if f.HA {
		l.replicas = haPair
	}
	start := now.Add(-f.Duration - 2*f.Interval).Truncate(ingesterBlockDuration)
	l.start = start.UnixMilli()

	// Simulate the template nodes, whose values all other nodes repeat.
	cfg := plainFleet(max(templateNodes, f.distinctNodes), f.Interval)
	cfg.Profile = f.Profile
	cfg.Failures = 0
	cfg.Churn = 0
	cfg.Rollouts = 0
	cfg.TargetSeries = false
	set, err := scrape(cfg, 0, l.start, start.Add(f.Duration+f.Interval).UnixMilli())
	if err != nil {
		return nil, err
	}
	byMetric := map[string][][]float64{}
	for _, s := range set {
		name := s.Labels.Get(model.MetricNameLabel)
		// The load ends its series itself. A stale marker of the simulator would count as a missing sample.
		if values := slices.DeleteFunc(s.Values, value.IsStaleNaN); len(values) > 0 {
			byMetric[name] = append(byMetric[name], values)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byMetric)) {
		m := templateMetric{name: name, label: series.FromStrings(model.MetricNameLabel, name), values: byMetric[name]}
		if f.UniqueLabels {
			m.unique = series.FromStrings("sensor", fmt.Sprint(len(l.metrics)))
		}
		l.metrics = append(l.metrics, m)
	}
	return l, nil
}

// gpus returns the size of each tenant's fleet.
func (l *load) gpus() int { return l.nodes * l.nodeSize }

// series returns the number of active series, which is also that of the samples in a round without stale markers.
func (l *load) series() int {
	if l.site != nil {
		return l.site.series
	}
	return l.seriesPerMetric() * len(l.metrics)
}

// seriesPerMetric returns the number of active series of one metric, in all tenants and HA replicas.
func (l *load) seriesPerMetric() int { return l.Tenants * l.gpus() * len(l.replicas) }

// rounds returns the number of rounds that start within d.
func (l *load) rounds(d time.Duration) int { return int((d + l.Interval - 1) / l.Interval) }

// roundStart returns a time in Unix milliseconds that is after all samples of earlier rounds, and before all others.
func (l *load) roundStart(round int) int64 { return l.start + int64(round)*l.Interval.Milliseconds() }

// dashboard covers up to an hour before a round.
func (l *load) dashboard(round int) dashboard {
	length := min(time.Hour, time.Duration(round)*l.Interval)
	return dashboard{end: time.UnixMilli(l.roundStart(round)), length: length, step: l.Interval, node: nodeName(0)}
}

// mix hashes its arguments, with the finalizer of SplitMix64.
func mix(values ...int) int64 {
	var h uint64
	for _, v := range values {
		h += uint64(v) + 0x9e3779b97f4a7c15
		h = (h ^ h>>30) * 0xbf58476d1ce4e5b9
		h = (h ^ h>>27) * 0x94d049bb133111eb
		h ^= h >> 31
	}
	return int64(h >> 1)
}

// scrapeTime returns the timestamp of a scrape. Each target has its own offset, and 1% of the scrapes are late.
func (l *load) scrapeTime(node, replica, round int) int64 {
	const maxJitter = 50
	// The offset leaves room for maxJitter (ms), so that even a late scrape lies strictly within its round.
	t := l.roundStart(round) + 1 + mix(node, replica)%(l.Interval.Milliseconds()-maxJitter-1)
	// One draw decides both whether the scrape is late (50 of 5,000 values) and by how much.
	if jitter := mix(node, replica, round) % (100 * maxJitter); jitter < maxJitter {
		t += jitter
	}
	return t
}

// misses reports whether a scrape fails.
func (l *load) misses(node, replica, round int) bool {
	return l.missed > 0 && float64(mix(round, replica, node)) < l.missed*math.MaxInt64
}

// podAt numbers the pod that occupies a node at t, in Unix milliseconds.
func podAt(node int, t int64) int { return int((t - podStart(node, 0)) / podLifetime.Milliseconds()) }

// podStart returns the first time at which a pod occupies a node, in Unix milliseconds.
// Each node has its own phase, so that pods are not all replaced at once.
func podStart(node, pod int) int64 {
	return int64(pod)*podLifetime.Milliseconds() - mix(node)%podLifetime.Milliseconds()
}

func clusterName(node int) string { return fmt.Sprintf("gpu-eu-%02d", 1+node/nodesPerRack%3) }

func nodeName(node int) string { return fmt.Sprintf("%s-node-%05d", clusterName(node), node+1) }

// hostnameSpelling says which nodes have the label Hostname, and which its new name, hostname.
type hostnameSpelling string

const (
	oldHostname    hostnameSpelling = "old"   // The zero value means the same.
	bothHostnames  hostnameSpelling = "both"  // Every series has both labels.
	mixedHostnames hostnameSpelling = "mixed" // The first node has the new name, and all others the old one.
)

// values returns a node's values of Hostname and hostname. That of an absent label is empty.
func (h hostnameSpelling) values(node int) (oldLabel, newLabel string) {
	name := nodeName(node)
	switch {
	case h == bothHostnames:
		return name, name
	case h == mixedHostnames && node == 0:
		return "", name
	}
	return name, ""
}

// namespaces are those of the teams that run pods.
var namespaces = [...]string{
	"research-llm", "speech", "recsys", "search", "vision", "ads", "alignment", "biology", "codegen", "evaluation",
	"forecasting", "fraud", "inference", "maps", "moderation", "platform", "robotics", "simulation", "translation",
	"video",
}

// gpuLabels holds the labels of a GPU that sort before and after __name__.
type gpuLabels struct {
	before, after series.LabelBytes
	hostname      hostnameSpelling
	teams         int // how many namespaces have pods; 0 means defaultTeams
}

const defaultTeams = 5

// set gives g the labels of dcgm-exporter on Kubernetes. If replica is empty, the label is omitted.
func (g *gpuLabels) set(gpu, pod int, replica string) {
	node := gpu / gpusPerNode
	index := gpu % gpusPerNode
	encode := func(dst series.LabelBytes, pairs ...string) series.LabelBytes {
		for pair := range slices.Chunk(pairs, 2) {
			if pair[1] != "" {
				dst = series.AppendLabel(dst, pair[0], pair[1])
			}
		}
		return dst
	}
	id := mix(gpu)
	workload := mix(node, pod)
	team := workload % int64(cmp.Or(g.teams, defaultTeams))
	oldLabel, newLabel := g.hostname.values(node)
	g.before = encode(g.before[:0], "DCGM_FI_DRIVER_VERSION", "570.86.15", "Hostname", oldLabel,
		"UUID", fmt.Sprintf("GPU-%08x-%04x-4c1d-9a3e-%012x", id>>32, id&0xffff, gpu))
	g.after = encode(g.after[:0], "cluster", clusterName(node), "container", "trainer",
		"device", fmt.Sprint("nvidia", index), "gpu", fmt.Sprint(index), "hostname", newLabel,
		"instance", fmt.Sprintf("10.%d.%d.%d:9400", 120+node>>16, node>>8&0xff, node&0xff), "job", "dcgm-exporter",
		"modelName", "NVIDIA H100 80GB HBM3", "namespace", namespaces[team],
		"node", nodeName(node), "pci_bus_id", fmt.Sprintf("00000000:%02X:00.0", 0x18+0x20*index),
		"pod", fmt.Sprintf("train-%010x-worker-0", workload>>23), fleet.ReplicaLabel, replica,
		"rack", fmt.Sprintf("r%04d", node/nodesPerRack))
}

// with appends the labels of one of the GPU's series to dst. name is the encoded __name__ label.
func (g *gpuLabels) with(dst, name series.LabelBytes) series.LabelBytes {
	dst = append(dst, g.before...)
	dst = append(dst, name...)
	return append(dst, g.after...)
}

// sender encodes the requests of a load.
type sender struct {
	*load
	enc     *remotewrite.Encoder
	gpus    [gpusPerNode]gpuLabels
	labels  series.LabelBytes
	times   []int64   // of the scrapes in a request
	buckets [20]int64 // of a histogram, each relative to the previous one
}

func (l *load) nodesPerRequest() int { return max(1, l.Batch/gpusPerNode/len(l.metrics)) }

func (l *load) requestsPerRound() int {
	if l.site != nil {
		return len(l.site.requests)
	}
	return len(l.replicas) * ((l.nodes + l.nodesPerRequest() - 1) / l.nodesPerRequest())
}

// roundSpan is the rounds from first to last, inclusive.
type roundSpan struct{ first, last int }

func oneRound(round int) roundSpan { return roundSpan{round, round} }

// request returns the ith request of some rounds. It is valid until the next call.
func (s *sender) request(rounds roundSpan, i int) []byte {
	if s.site != nil {
		return s.site.requests[i]
	}
	s.enc.Reset()
	replica := i % len(s.replicas)
	first := i / len(s.replicas) * s.nodesPerRequest()
	for node := first; node < min(first+s.nodesPerRequest(), s.nodes); node++ {
		s.encodeScrapes(node, replica, rounds)
	}
	return s.enc.Snappy()
}

// encodeScrapes adds a node's samples, and the stale markers of each pod that ends.
func (s *sender) encodeScrapes(node, replica int, rounds roundSpan) {
	if s.crashEvery > 0 {
		s.encodeReadiness(node, replica, rounds.last)
		if s.roundStart(rounds.last) >= s.crashTime(node) {
			return
		}
	}
	podIn := func(round int) int {
		t := s.roundStart(round)
		if s.renewal != 0 && t >= s.renewal {
			return -podAt(node, t) // No earlier pod has a negative number.
		}
		return podAt(node, t)
	}
	for first := rounds.first; first <= rounds.last; {
		pod, last := podIn(first), first
		for last < rounds.last && podIn(last+1) == pod {
			last++
		}
		s.encodePod(node, replica, roundSpan{first, last}, pod, false)
		if previous := podIn(first - 1); previous != pod && first > 0 {
			s.encodePod(node, replica, oneRound(first), previous, true)
		}
		first = last + 1
	}
}

// encodePod adds a sample, or a stale marker, for each of the rounds to each series of a pod.
func (s *sender) encodePod(node, replica int, rounds roundSpan, pod int, stale bool) {
	for i := range s.nodeSize {
		s.gpus[i].set(node*gpusPerNode+i, pod, s.replicas[replica])
	}
	s.times = s.times[:0]
	for round := rounds.first; round <= rounds.last; round++ {
		s.times = append(s.times, s.scrapeTime(node, replica, round))
	}
	for metric, m := range s.metrics {
		for i := range s.nodeSize {
			s.labels = s.gpus[i].with(s.labels[:0], m.label)
			s.labels = append(s.labels, m.unique...)
			s.enc.Series(s.labels)
			gpu := node*gpusPerNode + i
			values := m.values[gpu%len(m.values)]
			for k, t := range s.times {
				round := rounds.first + k
				switch {
				case stale, s.misses(node, replica, round):
					s.enc.Sample(0, t, math.Float64frombits(value.StaleNaN))
				case s.Histograms:
					s.enc.Histogram(series.Histogram{T: t, H: s.histogram(gpu, metric, round)})
				default:
					s.enc.Sample(0, t, values[min(round, len(values)-1)])
				}
			}
		}
	}
}

// histogram returns a sample of a counter histogram. It is valid until the next call.
func (s *sender) histogram(gpu, metric, round int) *histogram.Histogram {
	h := &histogram.Histogram{
		Schema:          3,
		PositiveSpans:   []histogram.Span{{Length: uint32(len(s.buckets))}},
		PositiveBuckets: s.buckets[:],
	}
	var previous int64
	for i := range s.buckets {
		// The noise is less than a round's growth, so the count never decreases.
		growth := 1 + mix(gpu, metric, i)%32
		count := growth*int64(round+1) + mix(gpu, metric, i, round)%growth
		s.buckets[i] = count - previous
		previous = count
		h.Count += uint64(count)
	}
	const meanObservation = 2.4
	h.Sum = meanObservation * float64(h.Count)
	return h
}

// stream sends the rounds of a load to a store, as fast as that accepts them.
type stream struct {
	*load
	endpoints []endpoint // one per tenant
	senders   []*sender
	round     int           // the next one to send
	stride    int           // the most rounds in one request; a site needs 1
	scraping  time.Duration // spent on simulating a site, between the rounds

	mu     sync.Mutex
	writes attempts // A failed request is retried, which counts toward its latency.
}

// newStream returns a stream whose first tenant is that of e.
func (l *load) newStream(e endpoint) *stream {
	s := &stream{load: l, endpoints: []endpoint{e}, stride: 1}
	for i := 1; i < l.Tenants; i++ {
		name := fmt.Sprint(cmp.Or(e.tenant, "tenant"), "-", i)
		s.endpoints = append(s.endpoints, e.as(name))
	}
	for range l.Senders {
		s.senders = append(s.senders, &sender{load: l, enc: remotewrite.NewEncoder(e.protocol)})
	}
	return s
}

// sendUntil sends the rounds before end. Each is complete before the next begins, which keeps every series in order.
func (s *stream) sendUntil(ctx context.Context, end int) error {
	for s.round < end {
		rounds := roundSpan{s.round, min(s.round+s.stride, end) - 1}
		if s.site != nil {
			start := time.Now()
			s.site.scrape(s.round)
			s.scraping += time.Since(start)
		}
		requests := s.Tenants * s.requestsPerRound()
		var taken atomic.Int64
		group, ctx := errgroup.WithContext(ctx)
		for _, sender := range s.senders {
			group.Go(func() error {
				for {
					// Senders take the next request as they become free. Consecutive ones go to the tenants in turn.
					i := int(taken.Add(1)) - 1
					if i >= requests {
						return nil
					}
					req := sender.request(rounds, i/s.Tenants)
					if err := s.send(ctx, s.endpoints[i%s.Tenants], req); err != nil {
						return err
					}
				}
			})
		}
		if err := group.Wait(); err != nil {
			return err
		}
		s.round = rounds.last + 1
	}
	return nil
}

func (s *stream) send(ctx context.Context, e endpoint, req []byte) error {
	start := time.Now()
	retries, err := e.write(ctx, req)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writes.latencies = append(s.writes.latencies, time.Since(start))
	if retries > 0 {
		s.writes.failed++
	}
	return err
}

// missing returns how many of the samples of checkedMetric that were sent the store does not return.
func (s *stream) missing(ctx context.Context) (int, error) {
	missing := s.seriesPerMetric() * s.round
	for _, replica := range s.replicas {
		// Each replica is counted by its label, because Varve would otherwise deduplicate the pair.
		selector := fmt.Sprintf("%s{%s=%q}", checkedMetric, fleet.ReplicaLabel, replica)
		for _, e := range s.endpoints {
			n, err := e.countSamples(ctx, selector, s.start, s.roundStart(s.round))
			if err != nil {
				return 0, err
			}
			missing -= n
		}
	}
	return missing, nil
}
