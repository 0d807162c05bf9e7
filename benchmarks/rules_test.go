package main

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
)

// If the built-in rules drift away from the rewriting, vmalert evaluates alerts without input and looks cheap.
func TestPlainRules(t *testing.T) {
	content, err := plainRules()
	require.NoError(t, err)
	groups, err := rules.Parse("plain.yml", content, gpu.DefaultConfig().Defaults)
	require.NoError(t, err)
	var unrecorded []string
	for _, r := range groups[0].Rules {
		for _, input := range r.Inputs {
			records := func(o *rules.Rule) bool { return o.Output != nil && o.Output.Overlaps(input) }
			if name := input[len(input)-1].Value; strings.Contains(name, ":") && !slices.ContainsFunc(groups[0].Rules, records) {
				unrecorded = append(unrecorded, name)
			}
		}
	}
	require.Subset(t, []string{ // These need the tracker's state.
		"varve:gpu_fault_timestamp_seconds", "varve:gpu_xid_timestamp_seconds", "varve:gpu_healthy",
	}, unrecorded)
}

func TestModelTemperatures(t *testing.T) {
	f := yearFlags{GPUs: simulatedGPUs, Interval: scrapeInterval, Seed: 1, Metrics: []string{checkedMetric}}
	from := time.Date(2026, 6, 1, 0, 0, 0, 0, time.UTC)
	tr := block.TimeRange{From: from.UnixMilli(), To: from.Add(time.Hour).UnixMilli()}
	set, err := f.generate(tr)
	require.NoError(t, err)
	recorded := modelTemperatures(set, tr)
	require.Len(t, recorded, simulatedGPUs)
	require.InEpsilon(t, 60*simulatedGPUs, countNonStale(recorded, modelTemperature), 0.03)
}
