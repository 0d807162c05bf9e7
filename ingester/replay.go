package ingester

import (
	"fmt"
	"sync/atomic"
)

// replay describes how a head is loaded, and tracks the progress. It is safe for concurrent use.
type replay struct {
	snapshot bool  // The head is loaded from a chunk snapshot instead of the WAL.
	series   int64 // An upper bound on the series to load.
	segments int64 // Of the WAL and WBL.

	seriesRead, seriesCreated, segmentsRead atomic.Int64

	failed atomic.Bool // TSDB has logged an error.
	newest int64       // The head's maximum time after the replay, in Unix ms. Set by restore.
}

// merged reports whether the logs had several references for a series.
func (r *replay) merged() bool { return r.seriesRead.Load() > r.seriesCreated.Load() }

func (r *replay) String() string {
	series := r.seriesCreated.Load()
	step, percent := "replaying WAL", 100*r.segmentsRead.Load()/max(r.segments, 1)
	if r.snapshot {
		step, percent = "loading snapshot", 100*series/max(r.series, 1)
	}
	return fmt.Sprintf("%s (%d%%, %d series)", step, min(percent, 99), series)
}
