package main

import (
	"errors"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/simulator/fleet"
)

// fleetFlags configure the simulated fleet. The same flags yield the same fleet in every command.
type fleetFlags struct {
	Seed         uint64 `default:"1" help:"Random seed."`
	Clusters     int    `default:"1" help:"Number of clusters."`
	Nodes        int    `default:"10" help:"Total number of nodes."`
	GPUs         int    `default:"8" name:"gpus-per-node" help:"GPUs per node."`
	NodesPerRack int    `default:"4" help:"Nodes per rack."`
	Convention   string `default:"mixed" enum:"mixed,operator,operator-honor,standalone,slurm,amd,nvidia-smi" help:"GPU exporter and its labels: ${enum}."`
	Profile      string `default:"default-25" enum:"default-25,extended,h100-147" help:"Metrics per GPU: ${enum}."`

	Interval time.Duration `default:"15s" help:"Scrape interval."`
	Collect  time.Duration `default:"30s" help:"Exporter collection interval. Values repeat between collections."`

	ExporterVersion string `default:"4.8.3" enum:"1.7,4.8.2,4.8.3,4.9.0" help:"dcgm-exporter version, which determines names and units: ${enum}."`

	Inference float64 `default:"0.3" help:"Fraction of nodes that serve inference. Unassigned nodes run training jobs."`

	MIG          float64  `default:"0.05" name:"mig" help:"Fraction of nodes with Multi-Instance GPU (MIG) partitions."`
	Failures     float64  `default:"1" help:"Failure rate multiplier; 1 is 4 failures per 1,000 node-days."`
	Inject       []string `placeholder:"KIND[=XID]@START[/DURATION]:TARGET" help:"Inject a failure, such as off_the_bus@-2h/30m:node-00003/2. TARGET is a node, NODE/GPU, a rack such as r0001, or all. Without a duration, the failure stays. Kinds: ${failures}."`
	NoIdleJobs   bool     `help:"Omit the notebooks that hold GPUs without using them."`
	WastefulTeam string   `placeholder:"TEAM" help:"Team, such as robotics, that leaves its GPUs idle in 60% of its jobs."`
	Churn        float64  `default:"1" help:"Job churn multiplier; 1 is about 3 label changes per GPU-day."`
	Rollouts     float64  `default:"1" help:"Rate multiplier of exporter restarts, board swaps and replacements. 0 also stops driver rollouts."`
	Garbage      float64  `default:"1e-6" help:"Fraction of GPU_UTIL samples that are out of range."`
	OnlyGPUs     bool     `name:"only-gpus" help:"Omit the training, vLLM and cooling targets."`
	HostSeries   int      `default:"0" help:"node_exporter-like series per node."`
	Kubernetes   bool     `help:"Add the series of kube-state-metrics and cAdvisor for each node and its pods."`
	InfiniBand   bool     `name:"infiniband" help:"Add the state and errors of InfiniBand ports. Injecting port_flap implies it."`

	KubePrometheus bool `help:"Add all that kube-prometheus scrapes of a node, about 11,600 series. It implies --kubernetes and --infiniband."`
}

func (f *fleetFlags) build(now time.Time) (*fleet.Fleet, error) {
	defaults := fleet.DefaultConfig()
	cfg := fleet.Config{
		Seed:            f.Seed,
		Clusters:        f.Clusters,
		Nodes:           f.Nodes,
		GPUsPerNode:     f.GPUs,
		NodesPerRack:    f.NodesPerRack,
		Convention:      fleet.Convention(f.Convention),
		Exporter:        fleet.Version(f.ExporterVersion),
		Profile:         fleet.Profile(f.Profile),
		ScrapeInterval:  f.Interval,
		CollectInterval: f.Collect,
		Inference:       f.Inference,
		MIG:             f.MIG,
		Video:           defaults.Video,
		TimeSlicing:     defaults.TimeSlicing,
		Liquid:          defaults.Liquid,
		Failures:        f.Failures,
		Churn:           f.Churn,
		Rollouts:        f.Rollouts,
		Garbage:         f.Garbage,
		NoIdleJobs:      f.NoIdleJobs,
		WastefulTeam:    f.WastefulTeam,
		InfiniBand:      f.InfiniBand,
		Kubelet:         f.Kubernetes,
		KubePrometheus:  f.KubePrometheus,
		Cooling:         !f.OnlyGPUs,
		Training:        !f.OnlyGPUs,
		VLLM:            !f.OnlyGPUs,
		TargetSeries:    true,
		HostSeries:      f.HostSeries,
	}
	for _, s := range f.Inject {
		in, err := parseInjection(s, now)
		if err != nil {
			return nil, fmt.Errorf("--inject=%s: %w", s, err)
		}
		cfg.Inject = append(cfg.Inject, in)
		if in.Kind == "port_flap" {
			cfg.InfiniBand = true
		}
	}
	return fleet.New(cfg)
}

// parseInjection parses KIND[=XID]@START[/DURATION]:TARGET.
func parseInjection(s string, now time.Time) (in fleet.Injection, err error) {
	kind, rest, _ := strings.Cut(s, "@")
	colon := strings.LastIndexByte(rest, ':') // START may contain colons.
	if colon < 0 {
		return in, errors.New("want KIND[=XID]@START[/DURATION]:TARGET")
	}
	kind, xid, hasXID := strings.Cut(kind, "=")
	in.Kind = kind
	in.Target = rest[colon+1:]
	if hasXID {
		if in.XID, err = strconv.Atoi(xid); err != nil {
			return in, fmt.Errorf("parse XID: %w", err)
		}
	}

	start, duration, _ := strings.Cut(rest[:colon], "/")
	at, err := cliutil.ParseTime(start, now, 0)
	in.Start = time.UnixMilli(at)
	if err != nil || duration == "" {
		return in, err
	}
	d, err := model.ParseDuration(duration)
	in.Duration = time.Duration(d)
	return in, err
}

// checkURL rejects non-loopback URLs unless allowRemote is set, because the load can overwhelm a production system.
func checkURL(raw string, allowRemote bool) error {
	u, err := url.Parse(raw)
	if err != nil || u.Host == "" || (u.Scheme != "http" && u.Scheme != "https") {
		return fmt.Errorf("invalid URL %q: must be http://host:port/path", raw)
	}
	return checkHost(u.Hostname(), allowRemote)
}

func checkHost(host string, allowRemote bool) error {
	if allowRemote || auth.IsLoopback(host) {
		return nil
	}
	return fmt.Errorf("host %q is not a loopback address; use --allow-remote to allow it", host)
}
