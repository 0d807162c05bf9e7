package build

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/pkg/mapped"
)

// tsdbReader is the inputReader of a TSDB block. Its references are those of the block's index.
type tsdbReader struct {
	indexReader tsdb.IndexReader
	chunkReader tsdb.ChunkReader
	space       *mapped.Space
	omit        func(labels.Labels) bool // See Input.Omit.
	shard       *[]storage.SeriesRef     // The series to read, or nil for all.

	// These are set by listSeries.
	sets     []tsdbSet
	byMetric map[string][]tsdbMember

	builder labels.ScratchBuilder
	list    []labels.Label
	metas   []chunks.Meta
}

// tsdbSet is a label set of a TSDB block.
type tsdbSet struct {
	ref     uint64 // Any of its series.
	key     seriesKey
	inRange bool // One of its series has a chunk in the time range.
}

// tsdbMember is a series and its index into tsdbReader.sets.
type tsdbMember struct {
	ref uint64
	set uint32
}

// tsdbSeries is a series whose labels may not have been decoded.
type tsdbSeries struct {
	ref    uint64
	metric string // It may point into the memory-mapped index.
	set    []byte // Equal for series that differ only in the metric name, or empty if the index cannot tell.
}

func newTSDBReader(b tsdb.BlockReader, space *mapped.Space, omit func(labels.Labels) bool) (*tsdbReader, error) {
	ix, err := openIndex(b)
	if err != nil {
		return nil, err
	}
	data, err := b.Chunks()
	if err != nil {
		return nil, errors.Join(err, ix.Close())
	}
	return &tsdbReader{indexReader: ix, chunkReader: data, space: space, omit: omit}, nil
}

func (b *tsdbReader) close() error { return errors.Join(b.indexReader.Close(), b.chunkReader.Close()) }

// tsdbPartition holds the sorted series references of each shard of a TSDB block.
type tsdbPartition [][]storage.SeriesRef

// selectShard restricts b to a shard. It fills in the partition on first use, because a TSDB index has to be read in
// full to find the series of a shard.
func (b *tsdbReader) selectShard(ctx context.Context, shard encoding.Shard, partition *tsdbPartition) error {
	if shard.Count == 1 {
		return nil
	}
	if *partition == nil {
		refs := make(tsdbPartition, shard.Count)
		var hasher encoding.Hasher
		shards := mapped.NewMap[mapped.Text, uint32](b.space)
		defer shards.Clear()
		err := b.eachSeries(ctx, func(s tsdbSeries) error {
			i, err := oncePerSet(shards, s, func() (uint32, error) {
				ls, err := b.kept(nil, s.ref)
				return hasher.SliceID(ls).ShardIndex(shard.Count), err
			})
			refs[i] = append(refs[i], storage.SeriesRef(s.ref))
			return err
		})
		if err != nil {
			return err
		}
		*partition = refs
	}
	b.shard = &(*partition)[shard.Index]
	return nil
}

// listSeries reads the index once for all metrics, so that the labels of a GPU are decoded and hashed once too.
func (b *tsdbReader) listSeries(ctx context.Context, from, to int64) error {
	b.byMetric = map[string][]tsdbMember{}
	numbers := mapped.NewMap[mapped.Text, uint32](b.space)
	defer numbers.Clear()
	inRange := func(m chunks.Meta) bool { return m.MinTime < to && m.MaxTime >= from }
	return b.eachSeries(ctx, func(s tsdbSeries) error {
		set, err := oncePerSet(numbers, s, func() (uint32, error) {
			b.sets = mapped.Append(b.space, b.sets, tsdbSet{ref: s.ref})
			return uint32(len(b.sets) - 1), nil
		})
		if slices.ContainsFunc(b.metas, inRange) {
			b.sets[set].inRange = true
		}
		b.byMetric[s.metric] = mapped.Append(b.space, b.byMetric[s.metric], tsdbMember{ref: s.ref, set: set})
		return err
	})
}

func (b *tsdbReader) eachLabelSet(ctx context.Context, from, to int64, f labelSetFunc) error {
	if b.byMetric == nil {
		if err := b.listSeries(ctx, from, to); err != nil {
			return err
		}
	}
	return b.setKeys(ctx, true, f)
}

// prepare implements inputReader. Deduplication reads samples outside the time range too, so all series need keys.
func (b *tsdbReader) prepare(ctx context.Context, makeKey keyFunc) error {
	return b.setKeys(ctx, false, func(_ uint64, ls []labels.Label) seriesKey { return makeKey(ls) })
}

// setKeys sets the keys of either the label sets in the time range or the others.
func (b *tsdbReader) setKeys(ctx context.Context, inRange bool, f labelSetFunc) error {
	for i, set := range b.sets {
		if set.inRange != inRange {
			continue
		}
		ls, err := b.kept(nil, set.ref)
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return err
		}
		b.sets[i].key = f(set.ref, ls)
	}
	return nil
}

func (b *tsdbReader) selectMetric(_ context.Context, name string, f func(uint64, seriesKey)) error {
	for _, s := range b.byMetric[name] {
		f(s.ref, b.sets[s.set].key)
	}
	return nil
}

// oncePerSet returns the result of compute, which it keeps in known for the other series with the label set of s.
func oncePerSet(known *mapped.Map[mapped.Text, uint32], s tsdbSeries, compute func() (uint32, error)) (uint32, error) {
	key := mapped.TextKey(asString(s.set))
	if result, ok := known.Get(key); ok {
		return result, nil
	}
	result, err := compute()
	if len(s.set) > 0 {
		known.Set(key, result)
	}
	return result, err
}

// eachSeries calls f for each series, after loading its chunk metadata into b.metas.
func (b *tsdbReader) eachSeries(ctx context.Context, f func(tsdbSeries) error) error {
	name, value := index.AllPostingsKey()
	p, err := b.indexReader.Postings(ctx, name, value)
	if err != nil {
		return err
	}
	if b.shard != nil {
		p = index.Intersect(p, index.NewListPostings(*b.shard))
	}
	for p.Next() {
		if b.omit != nil {
			ls, err := b.labels(uint64(p.At()))
			if err != nil {
				return err
			}
			if b.omit(ls) {
				continue
			}
		}
		s, err := b.load(uint64(p.At()))
		if err != nil {
			return err
		}
		if err := f(s); err != nil {
			return err
		}
	}
	return errors.Join(p.Err(), ctx.Err())
}

// load reads the chunk metadata of a series into b.metas. The result is valid until the next call.
func (b *tsdbReader) load(ref uint64) (tsdbSeries, error) {
	if bulk, ok := b.indexReader.(*bulkIndex); ok {
		set, metric, err := bulk.labelSet(storage.SeriesRef(ref), &b.metas)
		return tsdbSeries{ref: ref, metric: metric, set: set}, err
	}
	ls, err := b.labels(ref)
	return tsdbSeries{ref: ref, metric: ls.Get(model.MetricNameLabel)}, err
}

func (b *tsdbReader) labels(ref uint64) (labels.Labels, error) {
	if err := b.indexReader.Series(storage.SeriesRef(ref), &b.builder, &b.metas); err != nil {
		return labels.EmptyLabels(), err
	}
	return b.builder.Labels(), nil
}

// keep implements inputReader. The index has the labels, so it needs no spill.
func (*tsdbReader) keep(_ *spill, ref uint64, _ []labels.Label) uint64 { return ref }

func (b *tsdbReader) kept(_ *spill, ref uint64) (_ []labels.Label, err error) {
	if bulk, ok := b.indexReader.(*bulkIndex); ok {
		b.list, err = bulk.appendLabels(b.list[:0], storage.SeriesRef(ref))
		return b.list, err
	}
	ls, err := b.labels(ref)
	b.list = appendLabels(b.list[:0], ls)
	return b.list, err
}

func (b *tsdbReader) selectedLabels(ref uint64) (labels.Labels, error) { return b.labels(ref) }

func (b *tsdbReader) metrics() (metrics []string) {
	for name := range b.byMetric {
		metrics = append(metrics, strings.Clone(name))
	}
	return metrics
}

func (b *tsdbReader) appendChunks(dst []replicas.Chunk, ref uint64, mint, maxt int64) ([]replicas.Chunk, error) {
	if _, err := b.load(ref); err != nil {
		return nil, err
	}
	// Only a head returns an iterable in place of a chunk, so that result of ChunkOrIterable is ignored.
	for _, m := range b.metas {
		if m.MinTime > maxt || m.MaxTime < mint {
			continue
		}
		c, _, err := b.chunkReader.ChunkOrIterable(m)
		if err != nil {
			return nil, err
		}
		m.Chunk = c
		dst = append(dst, replicas.FromMeta(m))
	}
	return dst, nil
}
