// Package fleet simulates the metrics of a GPU fleet: DCGM exporters, cooling units, training ranks and inference
// engines.
//
// Every value is a pure function of the seed, entity and time, so a simulation can start at any time and produce the
// same samples. Counters are integrated in closed form over the jobs since the last driver load (at most a quarter,
// with rollouts enabled), and temperatures depend on the last few minutes of power draw. Only staleness tracking
// depends on earlier scrapes.
package fleet

import (
	"fmt"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

var epoch = time.Date(2024, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli()

// Epoch returns the start of simulated time. There is no data before it.
func Epoch() time.Time { return time.UnixMilli(epoch).UTC() }

const (
	second = int64(1000)
	minute = 60 * second
	hour   = 60 * minute
	day    = 24 * hour
	week   = 7 * day
)

// Fleet is an immutable set of nodes and targets. It is safe for concurrent use; mutable state lives in Scraper and
// Page.
type Fleet struct {
	cfg     Config
	key     key
	nodes   []gpuNode
	racks   []rack
	targets []Target
	metrics metricSets
}

// role is a node's workload type.
type role uint8

const (
	roleTraining role = iota
	roleInference
	roleVideo
	roleMIG
)

func (r role) String() string {
	return [...]string{"training", "inference", "video", "mig"}[r]
}

// gpuNode is a GPU server.
type gpuNode struct {
	name      string
	cluster   string
	region    string
	rack      string
	zone      string
	partition string // workload type
	team      string // rack owner; jobs of any team may run on the node

	f            *Fleet
	key          key
	index        int // index in Fleet.nodes
	clusterIndex int
	local        int // index within the cluster
	rackIndex    int // index in Fleet.racks
	role         role
	pool         nodePool
	liquid       bool
	slicing      bool
	grace        bool // has Grace CPUs
	lemon        bool
}

// nodePool is a range of nodes that share a job schedule. Its size is a power of two.
type nodePool struct {
	key    key
	lo, n  int   // local indices
	offset int64 // phase of the schedule windows, in milliseconds
}

// rack is a group of nodes that share a coolant loop.
type rack struct {
	name    string
	cluster string
	region  string
	liquid  bool

	f     *Fleet
	key   key
	nodes []*gpuNode
}

// New builds the fleet that cfg describes.
func New(cfg Config) (*Fleet, error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	f := &Fleet{cfg: cfg, key: key(0).with(cfg.Seed)}
	f.metrics = newMetricSets(cfg)
	if n := len(cfg.Metrics); n > 0 && n != f.metrics.perGPU {
		return nil, series.Errorf(series.Invalid, "fleet configuration: profile %s has %d of the %d metrics %q",
			cfg.Profile, f.metrics.perGPU, n, cfg.Metrics)
	}
	f.nodes = make([]gpuNode, 0, cfg.Nodes)
	for c := range cfg.Clusters {
		n := cfg.Nodes / cfg.Clusters
		if c < cfg.Nodes%cfg.Clusters {
			n++
		}
		f.addCluster(c, n)
	}
	f.addRacks()
	f.addTargets()
	return f, nil
}

// Config returns the fleet's configuration.
func (f *Fleet) Config() Config { return f.cfg }

func (f *Fleet) addCluster(c, n int) {
	region := [...]string{"eu", "us", "ap"}[c%3]
	name := fmt.Sprintf("gpu-%s-%02d", region, c+1)
	ck := f.key.with(1).with(uint64(c))
	roles := f.assignRoles(n)
	const perRack = 4
	for i := range n {
		nk := ck.with(2).with(uint64(i))
		rackNumber := i / perRack
		node := gpuNode{
			name:    fmt.Sprintf("%s-node-%05d", name, i+1),
			cluster: name,
			region:  region,
			rack:    fmt.Sprintf("%s-r%04d", name, rackNumber+1),
			zone:    fmt.Sprintf("%s-%c", region, 'a'+rune(rackNumber/16%3)),
			team:    teams[ck.with(6).with(uint64(rackNumber)).pick(len(teams))],
			f:       f, key: nk, index: len(f.nodes), clusterIndex: c, local: i,
			role:   roles[i],
			liquid: ck.with(3).with(uint64(rackNumber)).unit() < f.cfg.Liquid,
			grace:  nk.with(3).unit() < f.cfg.Grace,
			lemon:  nk.with(1).unit() < 0.05,
		}
		node.slicing = node.role == roleInference && nk.with(2).unit() < f.cfg.TimeSlicing
		node.partition = node.role.String()
		f.nodes = append(f.nodes, node)
	}
	first := len(f.nodes) - n
	for i := 0; i < n; {
		// Split each run of nodes with the same role into pools of at most 4,096 GPUs.
		run := 1
		for i+run < n && roles[i+run] == roles[i] {
			run++
		}
		size := 1
		for size*2 <= run && size*2*f.cfg.GPUsPerNode <= 4096 {
			size *= 2
		}
		k := ck.with(4).with(uint64(i))
		b := nodePool{key: k, lo: i, n: size, offset: int64(k.with(1).unit() * float64(scheduleWindow))}
		for j := range size {
			f.nodes[first+i+j].pool = b
		}
		i += size
	}
}

// assignRoles assigns roles to n nodes in contiguous runs, so that multi-node jobs get adjacent nodes.
func (f *Fleet) assignRoles(n int) []role {
	count := func(share float64) int {
		if share == 0 {
			return 0
		}
		return max(int(share*float64(n)+0.5), min(1, n/8))
	}
	roles := make([]role, n)
	at := n
	for _, part := range []struct {
		r role
		n int
	}{{roleMIG, count(f.cfg.MIG)}, {roleVideo, count(f.cfg.Video)}, {roleInference, count(f.cfg.Inference)}} {
		for range part.n {
			if at > 0 {
				at--
				roles[at] = part.r
			}
		}
	}
	return roles
}

func (f *Fleet) addRacks() {
	index := map[string]int{}
	for i := range f.nodes {
		n := &f.nodes[i]
		at, ok := index[n.rack]
		if !ok {
			at = len(f.racks)
			index[n.rack] = at
			f.racks = append(f.racks, rack{name: n.rack, cluster: n.cluster, region: n.region, liquid: n.liquid, f: f,
				key: f.key.with(5).with(uint64(at))})
		}
		f.racks[at].nodes = append(f.racks[at].nodes, n)
		n.rackIndex = at
	}
}

func (f *Fleet) nodeRack(n *gpuNode) *rack { return &f.racks[n.rackIndex] }
