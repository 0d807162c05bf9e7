package ingester

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/series"
)

// The refused requests have no input of the GPU model, like most requests of a flood.
func TestFullMemoryHoldsBackGPUsBriefly(t *testing.T) {
	t.Parallel()
	gpu := metric("gpu_temp", "UUID", "1")
	restart := func(f *floodedIngester) { f.restart() }
	evict := func(f *floodedIngester) { f.emptyHead() }
	for name, c := range map[string]struct {
		existing   series.LabelBytes
		filledBy   string
		age        time.Duration
		before     func(*floodedIngester)
		elsewhere  bool // The distributor has seen GPUs.
		isRejected bool
	}{
		"its own flood":              {existing: gpu, filledBy: "a", isRejected: true},
		"another tenant's flood":     {existing: gpu, filledBy: "other", isRejected: true},
		"after a restart":            {existing: gpu, filledBy: "a", before: restart, isRejected: true},
		"after an eviction":          {existing: gpu, filledBy: "a", before: evict, isRejected: true},
		"GPUs on other ingesters":    {existing: metric("app"), filledBy: "other", elsewhere: true, isRejected: true},
		"a backlog":                  {existing: gpu, filledBy: "other", age: time.Hour},
		"an input that names no GPU": {existing: metric("gpu_up"), filledBy: "other"},
		"no input":                   {existing: metric("app", "UUID", "1"), filledBy: "other"},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFloodedIngester(t, floodMemoryLimit, 0)
			f.append("a", new(batch).floats(c.existing, f.sample(1)))
			if c.before != nil {
				c.before(f)
			}
			f.runaway(c.filledBy, "app", 1, 5000, f.sample(1))
			defer f.pauseEviction()()
			f.setHeap(floodMemoryLimit/100*81, floodMemoryLimit) // No reserve is left.

			churn := new(batch).floats(metric("new"), series.Sample{T: f.clock.now().Add(-c.age).UnixMilli()})
			churn.HasGPUs = c.elsewhere
			require.Equal(t, 1, f.append("a", churn).Shed)
			f.clock.advance(admit.MaxHold - time.Second)
			require.Equal(t, 1, f.append("a", churn).Shed)
			f.clock.advance(time.Second)
			res := f.append("a", churn)
			if !c.isRejected {
				require.Equal(t, 1, res.Shed)
				return
			}
			require.NoError(t, res.ShedErr)
			require.Equal(t, 1, res.Rejected.Count(series.ReasonMemoryFull))
			require.Contains(t, res.Rejected.First, "would delay the tenant's GPU alerts")
			require.True(t, f.report("gpu_xid", 79))
		})
	}
}
