package main

import (
	"cmp"
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/varvedb/varve/querier/api"
)

// version is set by the linker: -X main.version=1.2.3.
var version = ""

type versionCmd struct{}

func (versionCmd) Run(e env) error {
	_, err := fmt.Fprintln(e.stdout, versionText())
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

func versionText() string {
	b := buildInfo()
	return fmt.Sprintf("varve %s (revision %s, %s)", b.Version, cmp.Or(b.Revision, "unknown"), runtime.Version())
}
