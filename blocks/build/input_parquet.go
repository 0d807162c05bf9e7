package build

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/mapped"
)

// parquetReader is the inputReader of one shard of a Parquet block. A reference from eachLabelSet is a row of the
// series table, and one from selectMetric is an index into the selected series.
type parquetReader struct {
	Block
	series *scan.MetricReader
	shard  encoding.Shard // Of the output.
	space  *mapped.Space

	keys []seriesKey // Indexed by series table row.
	list []labels.Label
}

func (p *parquetReader) close() error {
	p.series.Close()
	return nil
}

func (p *parquetReader) eachLabelSet(ctx context.Context, from, to int64, f labelSetFunc) error {
	if p.From >= to || p.To <= from {
		return nil
	}
	t, err := p.Reader.SeriesTable(ctx, p.Tenant, p.Manifest)
	if err != nil {
		return err
	}

	// The table is sorted by ID, and an ID starts with its shard key, so a shard is a range of rows. But the stored IDs
	// exclude SingleReplicaLabels. If the shard key depends on one of those, all rows have to be read.
	first, end := uint32(0), uint32(t.Len())
	if !slices.ContainsFunc(p.SingleReplicaLabels, encoding.IsShardLabel) {
		if first, end, err = t.ShardRows(ctx, p.shard); err != nil {
			return err
		}
	}

	// The table also has rows for expired and deleted series, and for the other days of a monthly block.
	var used []bool // Nil means all rows.
	if len(p.Expired) > 0 || len(p.Tombstones()) > 0 || p.IsPartOfMonth() {
		if used, err = t.UsedRows(ctx); err != nil {
			return err
		}
	}

	mapped.Free(p.space, p.keys)
	p.keys = mapped.Make[seriesKey](p.space, t.Len())
	var sets *encoding.LabelSets // Of one row group at a time.
	var groupEnd uint32
	for row := first; row < end; row++ {
		if used != nil && !used[row] {
			continue
		}
		if row >= groupEnd {
			_, groupEnd = t.GroupRows(t.Group(row))
			if sets, err = t.UncachedLabelSets(ctx, t.Group(row)); err != nil {
				return err
			}
			if err := ctx.Err(); err != nil {
				return err
			}
		}
		p.list = p.list[:0]
		for name, value := range sets.All(row) {
			p.list = append(p.list, labels.Label{Name: name, Value: value})
		}
		p.keys[row] = f(uint64(row), p.list)
	}
	p.list = nil // Its strings would keep the last row group in memory.
	return ctx.Err()
}

func (*parquetReader) keep(s *spill, _ uint64, ls []labels.Label) uint64 { return s.add(ls) }

func (p *parquetReader) kept(s *spill, ref uint64) (_ []labels.Label, err error) {
	p.list, err = s.get(p.list[:0], ref)
	return p.list, err
}

func (p *parquetReader) metrics() []string { return p.MetricNames() }

func (p *parquetReader) prepare(ctx context.Context, makeKey keyFunc) (err error) {
	// Deduplication reads the samples of adjacent blocks too, so their series need keys, but no rows in the output.
	if p.keys == nil { // The block lies outside the output's time range, so eachLabelSet skipped it.
		err = p.eachLabelSet(ctx, p.From, p.To, func(_ uint64, ls []labels.Label) seriesKey { return makeKey(ls) })
	}
	return err
}

func (p *parquetReader) selectMetric(ctx context.Context, name string, f func(uint64, seriesKey)) error {
	if err := p.series.Select(ctx, name); err != nil {
		return err
	}
	for i := range p.series.Len() {
		_, row := p.series.At(i)
		// A row outside the shard has the zero key. The output's table has no such ID, so writer.find drops it.
		f(uint64(i), p.keys[row])
	}
	return nil
}

func (p *parquetReader) selectedLabels(ref uint64) (labels.Labels, error) {
	return p.series.Labels(int(ref))
}

func (p *parquetReader) appendChunks(dst []replicas.Chunk, ref uint64, mint, maxt int64) ([]replicas.Chunk, error) {
	if p.From > maxt || p.To <= mint {
		return dst, nil
	}
	return append(dst, p.series.Chunks(int(ref))...), nil
}
