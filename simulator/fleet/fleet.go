// Package fleet simulates the metrics of a GPU fleet: GPU exporters, cooling units, training jobs and
// inference servers.
//
// Every value is a pure function of the seed, the hardware component and the time, so a simulation can start at any
// time and produce the same samples. Counters are integrated in closed form over the jobs since the driver was last
// loaded, and temperatures depend on the last few minutes of power draw. Only stale markers depend on earlier scrapes.
//
// Lookups such as driverAt and failureAt also return the span of time in which their result stays valid. A caller
// intersects the spans of all that it has looked up, and repeats the lookups only when time leaves that intersection.
//
// Each Target has a source, which computes its series in groups that share labels. A Scraper turns a source into
// samples, and a Page renders it as text. Times and durations are int64 milliseconds unless noted otherwise. The
// coefficients in the formulas only need to give realistic values, and the constants passed to randKey.child are
// arbitrary.
package fleet

import (
	"cmp"
	"fmt"
	"time"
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
	key     randKey
	nodes   []gpuNode
	racks   []*rack
	targets []Target
	metrics metricSet
	capture capture // nil without Config.KubePrometheus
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
	name    string
	cluster string
	rack    *rack

	key            randKey
	index          int // index in Fleet.nodes
	clusterIndex   int
	indexInCluster int
	role           role
	pool           nodePool
	timeSliced     bool          // several pods share each GPU
	failureProne   bool          // fails ten times as often as other nodes
	injected       []Failure     // INVARIANT: they do not overlap, reboots included
	injectedJobs   []injectedJob // INVARIANT: they do not overlap
	slurmJobs      []*SlurmJob
}

// nodePool is a range of nodes that share a job schedule, and that one job may span. Its size is a power of two.
type nodePool struct {
	key         randKey
	first, size int   // in terms of gpuNode.indexInCluster
	offset      int64 // phase of the schedule windows, in milliseconds
}

// rack is a group of nodes that share a coolant loop.
type rack struct {
	name    string
	cluster string
	region  string
	zone    string
	team    string // owner; jobs of any team may run on its nodes
	liquid  bool   // liquid-cooled

	key      randKey
	nodes    []*gpuNode
	injected []Failure // coolant losses
}

// New builds the fleet that cfg describes.
func New(cfg Config) (*Fleet, error) {
	cfg.Convention = cmp.Or(cfg.Convention, Mixed)
	if cfg.KubePrometheus {
		cfg.InfiniBand = true
	} else if cfg.InfiniBand {
		// Every ten host series include one port, and the fourth ten has the boot time; see hostSource.addSeries.
		cfg.HostSeries = max(cfg.HostSeries, 40)
	}
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	metrics, err := newMetricSet(cfg)
	if err != nil {
		return nil, err
	}
	f := &Fleet{cfg: cfg, key: randKey(0).child(cfg.Seed), metrics: metrics}
	if cfg.KubePrometheus {
		if f.capture, err = loadCapture(); err != nil {
			return nil, fmt.Errorf("load the captured node: %w", err)
		}
	}
	f.nodes = make([]gpuNode, 0, cfg.Nodes) // It must not move, because racks point into it.
	for c := range cfg.Clusters {
		n := cfg.Nodes / cfg.Clusters
		if c < cfg.Nodes%cfg.Clusters {
			n++
		}
		f.addCluster(c, n)
	}
	for _, j := range cfg.SlurmJobs {
		if err := f.addSlurmJob(&j); err != nil {
			return nil, invalid("run Slurm job %s on %q: %v", j.ID, j.Node, err)
		}
	}
	f.addTargets()
	for i, in := range cfg.Inject {
		if err := f.inject(in, f.key.child(8).child(uint64(i))); err != nil {
			return nil, invalid("inject %s into %q: %v", in.Kind, in.Target, err)
		}
	}
	return f, nil
}

// Config returns the fleet's configuration.
func (f *Fleet) Config() Config { return f.cfg }

func (f *Fleet) addCluster(cluster, numNodes int) {
	region := [...]string{"eu", "us", "ap"}[cluster%3]
	name := fmt.Sprintf("gpu-%s-%02d", region, cluster+1)
	clusterKey := f.key.child(1).child(uint64(cluster))
	roles := f.assignRoles(numNodes)
	perRack := cmp.Or(f.cfg.NodesPerRack, 4)
	for i := range numNodes {
		if i%perRack == 0 {
			number := i / perRack
			f.racks = append(f.racks, &rack{
				name:    fmt.Sprintf("%s-r%04d", name, number+1),
				cluster: name,
				region:  region,
				zone:    fmt.Sprintf("%s-%c", region, 'a'+rune(number/16%3)),
				team:    teams[clusterKey.child(6).child(uint64(number)).pick(len(teams))],
				liquid:  clusterKey.child(3).child(uint64(number)).uniform() < f.cfg.Liquid,
				key:     f.key.child(5).child(uint64(len(f.racks))),
			})
		}
		nodeKey := clusterKey.child(2).child(uint64(i))
		node := gpuNode{
			name:    fmt.Sprintf("%s-node-%05d", name, i+1),
			cluster: name,
			rack:    f.racks[len(f.racks)-1],
			key:     nodeKey, index: len(f.nodes), clusterIndex: cluster, indexInCluster: i,
			role:         roles[i],
			failureProne: nodeKey.child(1).uniform() < 0.05,
		}
		canTimeSlice := f.cfg.Convention == Mixed || f.cfg.Convention.isOperator()
		node.timeSliced = canTimeSlice && node.role == roleInference && nodeKey.child(2).uniform() < f.cfg.TimeSlicing
		f.nodes = append(f.nodes, node)
		node.rack.nodes = append(node.rack.nodes, &f.nodes[node.index])
	}
	f.assignPools(f.nodes[len(f.nodes)-numNodes:], clusterKey)
}

// assignPools splits each run of a cluster's nodes with the same role into pools. Their sizes are powers of two, so
// that the schedule can halve them: seven training nodes become pools of 4, 2 and 1.
func (f *Fleet) assignPools(nodes []gpuNode, clusterKey randKey) {
	const maxPoolGPUs = 4096
	for i := 0; i < len(nodes); {
		sameRole := 1
		for i+sameRole < len(nodes) && nodes[i+sameRole].role == nodes[i].role {
			sameRole++
		}
		size := 1
		for size*2 <= sameRole && size*2*f.cfg.GPUsPerNode <= maxPoolGPUs {
			size *= 2
		}
		k := clusterKey.child(4).child(uint64(i))
		pool := nodePool{key: k, first: i, size: size, offset: int64(k.child(1).uniform() * float64(scheduleWindow))}
		for j := range size {
			nodes[i+j].pool = pool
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
		return max(int(share*float64(n)+0.5), min(1, n/8)) // at least one node if the cluster has eight or more
	}

	// Roles are assigned from the last node backward. The nodes that remain have the zero value, roleTraining.
	roles := make([]role, n)
	remaining := n
	assign := func(r role, share float64) {
		for range min(count(share), remaining) {
			remaining--
			roles[remaining] = r
		}
	}
	assign(roleMIG, f.cfg.MIG)
	assign(roleVideo, f.cfg.Video)
	assign(roleInference, f.cfg.Inference)
	return roles
}
