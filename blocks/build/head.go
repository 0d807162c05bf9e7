package build

import (
	"errors"
	"math"

	"github.com/prometheus/prometheus/tsdb"
)

// NewHead returns a buffer for Input.TSDBBlocks, which keeps its full chunks in dir. The samples of each series must be
// appended in order, but any order among series is allowed. The caller must close it.
func NewHead(dir string) (*tsdb.Head, error) {
	opts := tsdb.DefaultHeadOptions()
	opts.ChunkDirRoot, opts.ChunkRange = dir, 1<<40
	opts.IsolationDisabled = true
	opts.SamplesPerChunk = 720
	opts.StripeSize = 256
	head, err := tsdb.NewHead(nil, nil, nil, nil, opts, nil)
	if err != nil {
		return nil, err
	}
	if err := head.Init(math.MinInt64); err != nil {
		return nil, errors.Join(err, head.Close())
	}
	return head, nil
}
