package fleet

import (
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// Profile names a set of metrics that every GPU exposes.
type Profile string

const (
	// Default25 is the default metric set of dcgm-exporter 4.8: 25 series per GPU.
	Default25 Profile = "default-25"
	// Extended adds 14 metrics, such as throttled time and ECC errors.
	Extended Profile = "extended"
	// H100Full is the full metric set of an H100: 147 series per GPU.
	H100Full Profile = "h100-147"
)

// Version is a dcgm-exporter release. It determines metric names, units and label names.
type Version string

const (
	// v17 uses dcgm_* names and the uuid label, and has only default metrics.
	v17 Version = "1.7"
	// v482 uses the Hostname label.
	v482 Version = "4.8.2"
	// v483 renames Hostname to hostname, but only under the Mixed convention.
	v483 Version = "4.8.3"
	// v490 renames the driver label and deprecated fields, changing some units.
	v490 Version = "4.9.0"
)

var versions = []Version{v17, v482, v483, v490}

// Config describes a fleet. Equal configurations always produce identical samples.
type Config struct {
	Seed         uint64
	Clusters     int // nodes are divided evenly among clusters
	Nodes        int // total across clusters
	GPUsPerNode  int
	NodesPerRack int        // 0 means 4
	Convention   Convention // exporter and labels; empty means Mixed
	Profile      Profile
	Metrics      []string // subset of the profile, by pre-4.9 name; empty selects all

	// ScrapeInterval is how often Prometheus scrapes, and CollectInterval how often the exporter reads the hardware.
	// Values repeat between collections.
	ScrapeInterval  time.Duration
	CollectInterval time.Duration

	Exporter Version

	// Fractions from 0 to 1. Nodes not assigned to inference, video or MIG run training jobs.
	Inference   float64
	Video       float64
	MIG         float64 // fraction of nodes with Multi-Instance GPU partitions; they also serve inference
	TimeSlicing float64 // fraction of inference nodes whose GPUs are shared by several pods
	Liquid      float64 // fraction of racks that are liquid-cooled

	// Event rate multipliers: 0 disables the event and 1 matches the rates reported for production fleets.
	Failures float64
	Churn    float64 // job and pod turnover
	Rollouts float64 // exporter restarts, board swaps and replacements; unless 0, drivers are upgraded quarterly

	// Inject adds failures at fixed times. Random failures that would overlap them on a node are dropped.
	Inject []Injection
	// SlurmJobs adds jobs at fixed times.
	SlurmJobs []SlurmJob

	// NoIdleJobs removes the notebooks, 5% of all jobs, that hold GPUs without using them.
	NoIdleJobs bool
	// WastefulTeam names a team, such as "robotics", that leaves its GPUs idle in 60% of its jobs.
	WastefulTeam string

	// Demand, if set, leaves GPUs free while it is low, and queues the part of it that no job meets.
	Demand *Demand

	// PowerCaps lowers the power limit of all GPUs once a week, for 2 to 12 hours.
	PowerCaps bool

	Garbage  float64 // fraction of GPU_UTIL samples that are out of range
	NoJitter bool    // disable scrape timestamp jitter

	// Targets other than dcgm-exporter.
	Cooling    bool // one coolant distribution unit (CDU) per liquid-cooled rack
	Training   bool // metrics of each training process (rank)
	VLLM       bool // vLLM engines on inference nodes
	HostSeries int  // node_exporter-like series per node; 0 for none
	// InfiniBand adds the state and errors of the ports among the host series, of which there are then at least 40.
	InfiniBand bool
	// Kubelet adds the cAdvisor and kube-state-metrics series of each node and its pods.
	Kubelet bool
	// KubePrometheus adds all that kube-prometheus scrapes of a node: about 11,600 series of node-exporter, cAdvisor and
	// kube-state-metrics. They include those of InfiniBand and Kubelet. HostSeries must be 0.
	KubePrometheus bool
	// RunMetrics adds the global step to Training, and the pods of Jobs that have ended to Kubelet.
	RunMetrics bool

	// TargetSeries adds up, which Prometheus generates for each scrape.
	TargetSeries bool
}

// DefaultConfig returns the configuration of a small training and inference fleet.
func DefaultConfig() Config {
	return Config{
		Seed: 1, Clusters: 1, Nodes: 10, GPUsPerNode: 8, Profile: Default25,
		ScrapeInterval: 15 * time.Second, CollectInterval: 30 * time.Second,
		Exporter:  v483,
		Inference: 0.3, Video: 0.05, MIG: 0.05, TimeSlicing: 0.05, Liquid: 0.5,
		Failures: 1, Churn: 1, Rollouts: 1, Garbage: 1e-6,
		Cooling: true, Training: true, VLLM: true, TargetSeries: true,
	}
}

// maxNodes is limited by the address and node name formats.
const maxNodes = 200_000

func invalid(format string, args ...any) error {
	return series.Errorf(series.Invalid, "fleet configuration: "+format, args...)
}

func (c *Config) validate() error {
	switch {
	case c.Nodes < 1 || c.Nodes > maxNodes:
		return invalid("invalid node count %d: must be 1 to %d", c.Nodes, maxNodes)
	case c.Clusters < 1 || c.Clusters > c.Nodes || c.Clusters > 200:
		return invalid("invalid cluster count %d: must be 1 to 200 and at most the node count (%d)", c.Clusters, c.Nodes)
	case c.GPUsPerNode < 1 || c.GPUsPerNode > 16:
		return invalid("invalid GPUs per node %d: must be 1 to 16", c.GPUsPerNode)
	case c.NodesPerRack < 0:
		return invalid("invalid nodes per rack %d: must not be negative", c.NodesPerRack)
	case !slices.Contains(conventions, c.Convention):
		return invalid("invalid convention %q: must be one of %q", c.Convention, conventions)
	case c.Convention != Mixed && c.Exporter == v17:
		return invalid("convention %q excludes exporter %s", c.Convention, v17)
	case !c.Convention.isDCGM() && (len(c.Metrics) > 0 || c.Exporter == v490):
		return invalid("convention %q excludes the options of dcgm-exporter", c.Convention)
	case c.WastefulTeam != "" && !slices.Contains(teams[:], c.WastefulTeam):
		return invalid("invalid wasteful team %q: must be one of %q", c.WastefulTeam, teams)
	case c.Profile != Default25 && c.Profile != Extended && c.Profile != H100Full:
		return invalid("invalid profile %q: must be %q, %q or %q", c.Profile, Default25, Extended, H100Full)
	case !slices.Contains(versions, c.Exporter):
		return invalid("invalid exporter version %q: must be one of %q", c.Exporter, versions)
	case c.ScrapeInterval < time.Second || c.ScrapeInterval > time.Hour:
		return invalid("invalid scrape interval %v: must be 1s to 1h", c.ScrapeInterval)
	case c.CollectInterval < 100*time.Millisecond || c.CollectInterval > time.Hour:
		return invalid("invalid collect interval %v: must be 100ms to 1h", c.CollectInterval)
	case c.Churn < 0 || c.Failures < 0:
		return invalid("invalid churn or failure multiplier (%v, %v): must not be negative", c.Churn, c.Failures)
	case c.KubePrometheus && c.HostSeries != 0:
		return invalid("kube-prometheus has its own node-exporter, and excludes a host series count")
	case c.HostSeries < 0 || c.HostSeries > 100_000:
		return invalid("invalid host series count %d: must be 0 to 100000", c.HostSeries)
	}
	fractions := []struct {
		name  string
		value float64
	}{
		{"inference", c.Inference}, {"video", c.Video}, {"mig", c.MIG}, {"time slicing", c.TimeSlicing},
		{"liquid", c.Liquid}, {"garbage", c.Garbage},
		{"inference + video + mig", c.Inference + c.Video + c.MIG},
	}
	for _, s := range fractions {
		if !(s.value >= 0 && s.value <= 1) { // The negation also rejects NaN.
			return invalid("invalid %s fraction %v: must be 0 to 1", s.name, s.value)
		}
	}
	return nil
}
