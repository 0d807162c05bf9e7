// Package gputest runs the GPU model on series in memory, for tests. README.md describes the format of its cases.
package gputest

import (
	"fmt"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
)

// LastMinute is the last minute of a case that does not choose another.
const LastMinute = 110

// Main is the TestMain of a package that runs cases.
func Main(m *testing.M) {
	debug.SetGCPercent(400) // These tests allocate much and keep little.
	m.Run()
}

// RunCases runs the files below a directory, each as a subtest. They run in turn, so that -failfast ends them early.
func RunCases(t *testing.T, dir string) {
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	datadriven.Walk(t, dir, func(t *testing.T, file string) {
		datadriven.RunTest(t, file, func(t *testing.T, d *datadriven.TestData) string {
			require.Equal(t, "run", d.Cmd, d.Pos)
			c := &testCase{t: t, pos: d.Pos, last: LastMinute, db: DB{}}
			d.MaybeScanArgs(t, "minutes", &c.last)
			for line := range strings.Lines(strings.ReplaceAll(d.Input, "\n  ", " ")) {
				c.add(strings.Fields(line))
			}
			c.db.scrapeFrom(c.targets)
			return c.run(m)
		})
	})
}

func (c *testCase) run(m *gpu.Model) string {
	t := c.t
	end := Minute(c.last)
	spec := m.Spec(nil, c.sources).WithVerdicts(c.verdicts)
	o := Replay(t, spec, c.db, Minute(0), end)
	lines := slices.Concat(o.states(), o.failures(), o.Outages())
	if c.showsRuns {
		lines = append(lines, o.runs()...)
	}
	for _, expr := range c.shown {
		for _, s := range o.At(end, expr) {
			lines = append(lines, fmt.Sprint(s.Metric, " ", s.Floats[0].F))
		}
	}
	if alerts := o.Alerts(); alerts != "" {
		lines = append(lines, "alerts: "+alerts)
	}

	ofGPUs := ledger.GPUSeconds + `{uuid!=""}`
	assert.Empty(t, o.Spans("sum by (uuid) ("+ofGPUs+") != 60"), "%s: a GPU's time must add up", c.pos)
	assert.Empty(t, o.Spans(ledger.GPUSeconds+`{state="blocked"} unless on (failure) `+failure.MetricRecords),
		"%s: only an open failure may block", c.pos)
	o.checkRuns(c.pos)
	RequireSameAfterRestarts(t, spec, c.db, c.last, c.pos)
	if c.doctor != "" {
		d, err := m.Diagnose(t.Context(), c.db.Query, time.UnixMilli(end), gpu.Patient{Sources: spec.Sources})
		require.NoError(t, err)
		assert.Contains(t, fmt.Sprint(d.Problems, d.Alerts, d.Runs), c.doctor, c.pos)
	}
	return strings.Join(lines, "\n")
}
