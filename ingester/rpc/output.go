package rpc

import (
	"errors"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
)

// errNoOutput means that a series must be sent as it is stored, which is always allowed.
var errNoOutput = errors.New("only the querier can merge these series")

// outputBuilder computes the source.Request.Output of one series at a time, as querier/merge would. It reuses its
// buffers.
type outputBuilder struct {
	req      *source.Request
	stored   []*source.Stored
	replicas []dedup.Replica
	floats   samples.Floats
	chunk    chunkenc.XOR2Chunk
}

// build takes all HA replicas of a series, and returns chunks in the memory of dst, which must be empty. They are valid
// until the next call. It may fail with errNoOutput.
func (b *outputBuilder) build(dst []replicas.Chunk, copies []source.Copy) ([]replicas.Chunk, error) {
	out := b.req.Output
	if len(copies) == 1 { // There is nothing to merge, so its chunks need no decoding.
		return loadChunks(dst, copies[0], out.Start, out.End)
	}
	if !out.Deduplicate {
		return nil, errNoOutput
	}
	metric := copies[0].Table.Get(copies[0].Row, model.MetricNameLabel)
	b.replicas = b.replicas[:0]
	for i, c := range copies {
		if isAlias := c.Table.Get(c.Row, model.MetricNameLabel) != metric; isAlias {
			return nil, errNoOutput
		}
		if i == len(b.stored) {
			b.stored = append(b.stored, &source.Stored{})
		}
		b.stored[i].Reset(c, b.req.Start, b.req.End)
		b.replicas = append(b.replicas, dedup.Replica{ID: c.Table.HAReplica(c.Row), Samples: b.stored[i]})
	}

	s := dedup.Series{Replicas: b.replicas, MinTime: out.Start, MaxTime: out.End, Now: out.Now, Up: metric == "up"}
	if out.End-out.Start >= minStoredRange {
		if i, ok := s.SelectedReplica(); ok {
			return loadChunks(dst, copies[i], out.Start, out.End)
		}
	}
	b.floats.Truncate(0)
	err := s.AppendFloats(&b.floats, out.Start, out.End, samples.All)
	if errors.Is(err, samples.ErrHistograms) || b.floats.Len() > maxOutputSamples {
		return nil, errNoOutput
	}
	if err != nil || b.floats.Len() == 0 {
		return dst, err
	}
	return append(dst, b.encode()), nil
}

// minStoredRange is the time, in ms, from which a replica's chunks are sent as they are. That saves encoding them, but
// those at the ends of the range have further samples.
const minStoredRange = 30 * 60 * 1000

// maxOutputSamples keeps a chunk below frameBytes, and its count within 16 bits. It covers two hours at one second.
const maxOutputSamples = 8192

func (b *outputBuilder) encode() replicas.Chunk {
	b.chunk.Reset(append(b.chunk.Bytes()[:0], 0, 0, 0)) // The header of an empty chunk.
	app, _ := b.chunk.Appender()                        // It cannot fail for an empty chunk.
	times := b.floats.Times
	for i, t := range times {
		app.Append(b.floats.StartAt(i), t, b.floats.At(i))
	}
	return replicas.Chunk{Samples: &b.chunk, MinTime: times[0], MaxTime: times[len(times)-1]}
}
