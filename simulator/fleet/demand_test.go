package fleet

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestDemand(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		c.Nodes = 50
		c.Clusters = 1
		c.Inference = 1
		c.Video = 0
		c.MIG = 0
		c.Failures = 0
		c.Demand = &Demand{At: time.UnixMilli(testTime), Level: 0.4, PerWeek: 0.1}
	})
	// The queue of pending pods is the last target; see addTargets.
	page := f.NewPage(&f.targets[len(f.targets)-1])
	// The demand for the 400 GPUs is 40% at first, and 90% five weeks later.
	for weeks, want := range map[int64]float64{0: 160, 5: 360} {
		at, allocated := testTime+weeks*week, 0.0
		for i := range f.nodes {
			for gpu := range f.cfg.GPUsPerNode {
				allocated += boolToFloat(f.jobAt(&f.nodes[i], gpu, at).holdsGPUs(at))
			}
		}
		var text bytes.Buffer
		require.NoError(t, page.Write(&text, at))
		queued := float64(gpusPerPendingPod * strings.Count(text.String(), `phase="Pending"`))
		// drawJobKind leaves 10% of an inference node's schedule without a job. The queue makes up for that.
		require.InEpsilon(t, 0.9*want, allocated, 0.25)
		require.InEpsilon(t, want, allocated+queued, 0.1)
	}
}
