package main

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/querier/api"
)

// version is set by the linker: -X main.version=1.2.3.
var version = ""

type versionCmd struct{}

func (versionCmd) Run(e cli.Env) error {
	_, err := fmt.Fprintln(e.Stdout, versionText())
	return err
}

func buildInfo() api.BuildInfo {
	b := api.BuildInfo{Version: version}
	if info, ok := debug.ReadBuildInfo(); ok {
		b.Version = cmp.Or(b.Version, info.Main.Version)
		for _, s := range info.Settings {
			switch s.Key {
			case "vcs.revision":
				b.Revision = s.Value
			case "vcs.time":
				b.BuildDate = s.Value
			}
		}
	}
	return b
}

func buildInfoMetric() prometheus.Collector {
	b := buildInfo()
	info := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "varve_build_info", Help: "Always 1. The labels describe the binary.",
	}, []string{"version", "revision"})
	info.WithLabelValues(b.Version, b.Revision).Set(1)
	return info
}

func roleMetric(roles gossip.Role) prometheus.Collector {
	gauge := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "varve_role", Help: "Always 1, for each role of the process.",
	}, []string{"role"})
	for role := range strings.SplitSeq(roles.String(), ",") {
		gauge.WithLabelValues(role).Set(1)
	}
	return gauge
}

func versionText() string {
	b := buildInfo()
	return fmt.Sprintf("varve %s (revision %s, %s)", b.Version, cmp.Or(b.Revision, "unknown"), runtime.Version())
}
