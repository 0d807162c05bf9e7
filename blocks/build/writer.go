package build

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/mapped"
)

// writer writes the files of one shard and records them in manifest.
type writer struct {
	in             Input
	out            Output
	manifest       *block.Manifest
	space          *mapped.Space
	inputs         []inputReader
	hasher         encoding.Hasher
	haReplicas     []string                // Joined replica label values of each HA replica.
	haReplicaIndex map[string]int32        // Inverse of haReplicas.
	tableIDs       []encoding.ID           // The rows of the series table, sorted.
	files          map[encoding.Kind]*file // Open files.
	projector      *projector              // Nil unless the block gets a projection.
	tie            *tie                    // Nil unless the buffered series has one.

	found []inputSeries // The result of find, which reuses it.

	// Buffers reused across series.
	replicaValues []string
	iterator      chunkenc.Iterator
	merged        samples.Floats
	decimals      columns
	floats        columns
	histograms    []chunks.Meta
}

// columns buffers one series in the representation that encoding.Writer accepts.
type columns struct {
	times, values, starts []int64
	hasStarts             bool
}

func (s *columns) clear() {
	*s = columns{times: s.times[:0], values: s.values[:0], starts: s.starts[:0]}
}

func (s *columns) add(t, v, start int64) {
	s.times = append(s.times, t)
	s.values = append(s.values, v)
	s.starts = append(s.starts, start)
	s.hasStarts = s.hasStarts || start != 0
}

// newWriter returns a writer. The caller must defer closing both it and its space.
func newWriter(out Output, m *block.Manifest, in Input) *writer {
	in.targetFileSize = cmp.Or(in.targetFileSize, defaultFileSize)
	var shards []Block
	for _, b := range in.Blocks {
		shards = append(shards, b.shards(out.shard)...)
	}
	in.Blocks = shards
	return &writer{
		in:             in,
		out:            out,
		manifest:       m,
		space:          mapped.NewSpace(out.Dir),
		hasher:         encoding.Hasher{Without: source.Union(in.ReplicaLabels, in.KeepReplicaLabels)},
		haReplicaIndex: map[string]int32{},
		files:          map[encoding.Kind]*file{},
	}
}

func (w *writer) open(ctx context.Context, partitions []tsdbPartition) error {
	for i, b := range w.in.TSDBBlocks {
		r, err := newTSDBReader(b, w.space, w.in.Omit)
		if err != nil {
			return err
		}
		w.inputs = append(w.inputs, r)
		if err := r.selectShard(ctx, w.out.shard, &partitions[i]); err != nil {
			return err
		}
	}
	mint, maxt := w.in.From, w.in.timeRange().MaxTime()
	if len(w.in.ReplicaLabels) > 0 {
		mint, maxt = dedup.ReadRange(mint, maxt, w.in.Now)
	}
	for _, b := range w.in.Blocks {
		series := b.Reader.Metrics(b.Tenant, b.Manifest, max(mint, b.From), min(maxt, b.MaxTime()))
		series.Space = w.space
		w.inputs = append(w.inputs, &parquetReader{Block: b, series: series, shard: w.out.shard, space: w.space})
	}
	return ctx.Err()
}

func (w *writer) close() error {
	var errs []error
	for _, r := range w.inputs {
		errs = append(errs, r.close())
	}
	for _, f := range w.files { // They remain open only after an error.
		errs = append(errs, f.tmp.Close())
	}
	if w.projector != nil {
		errs = append(errs, w.projector.tmp.Close(), removeIfExists(w.projector.tmp.Name()))
	}
	return errors.Join(errs...)
}

// seriesKey identifies a series within a metric. haReplica is an index into writer.haReplicas.
type seriesKey struct {
	id        encoding.ID
	haReplica int32
}

// key returns the key of a label set, and adds its HA replica to w.haReplicas if that is new.
func (w *writer) key(ls []labels.Label) seriesKey {
	haReplica := ""
	if len(w.hasher.Without) > 0 {
		w.replicaValues = w.replicaValues[:0]
		for _, name := range w.hasher.Without {
			value := ""
			if i := slices.IndexFunc(ls, func(l labels.Label) bool { return l.Name == name }); i >= 0 {
				value = ls[i].Value
			}
			w.replicaValues = append(w.replicaValues, value)
		}
		haReplica = strings.Join(w.replicaValues, "\xff")
	}
	idx, ok := w.haReplicaIndex[haReplica]
	if !ok {
		idx = int32(len(w.haReplicas))
		haReplica = strings.Clone(haReplica)
		w.haReplicaIndex[haReplica] = idx
		w.haReplicas = append(w.haReplicas, haReplica)
	}
	return seriesKey{id: w.hasher.SliceID(ls), haReplica: idx}
}

// tableRow returns the row of a label set in the series table, which must have it.
func (w *writer) tableRow(id encoding.ID) uint32 {
	row, _ := slices.BinarySearchFunc(w.tableIDs, id, encoding.ID.Compare)
	return uint32(row)
}

// isInTable reports whether a label set is in the series table. The others lie outside the shard or the time range.
func (w *writer) isInTable(id encoding.ID) bool {
	_, ok := slices.BinarySearchFunc(w.tableIDs, id, encoding.ID.Compare)
	return ok
}

// begin writes the series table and returns the sorted metric names.
func (w *writer) begin(ctx context.Context) ([]string, error) {
	if err := w.writeTable(ctx); err != nil {
		return nil, fmt.Errorf("write series table: %w", err)
	}
	var metrics []string
	for _, r := range w.inputs {
		metrics = source.Union(metrics, r.metrics())
		if err := r.prepare(ctx, w.key); err != nil {
			return nil, err
		}
	}
	return metrics, nil
}

// writeAll calls write for each of the sorted metrics, and completes the manifest.
func (w *writer) writeAll(ctx context.Context, metrics []string, write metricFunc) error {
	for _, b := range w.in.Blocks {
		defer b.Reader.Release(b.Tenant, b.SeriesTable)
	}
	releases := releasesByMetric(w.in.Blocks)

	m := w.manifest
	counts := map[string]int64{} // Samples by metric.
	for _, metric := range metrics {
		before := m.Samples
		if err := write(ctx, metric); err != nil {
			return fmt.Errorf("write %s: %w", metric, err)
		}
		if err := ctx.Err(); err != nil {
			return fmt.Errorf("write %s: %w", metric, err)
		}
		w.projector.endMetric(metric)
		counts[metric] = m.Samples - before
		for _, release := range releases[metric] {
			release()
		}
	}

	// Queries estimate their cost from LargeMetrics. At most maxLargeMetrics metrics can have this share of the samples.
	large := max(minLargeMetricSamples, m.Samples/maxLargeMetrics)
	maps.DeleteFunc(counts, func(_ string, n int64) bool { return n < large })
	if m.IsRaw() && len(counts) > 0 {
		m.LargeMetrics = counts
	}

	for _, kind := range w.kinds() {
		if err := w.finish(kind); err != nil {
			return err
		}
	}
	return w.finishProjection()
}

// releasesByMetric returns, for each metric, the functions that release the input files that no later metric needs.
func releasesByMetric(inputs []Block) map[string][]func() {
	lastUse := map[string]string{} // The last metric of each input file. The days of a monthly block share files.
	for _, b := range inputs {
		for _, f := range b.Data {
			// writeAll writes the metrics in sorted order. A data file has at least one.
			lastUse[f.Name] = max(lastUse[f.Name], slices.Max(f.Metrics.Names()))
		}
	}
	releases := map[string][]func(){}
	for _, b := range inputs {
		for _, f := range b.Data {
			metric := lastUse[f.Name]
			releases[metric] = append(releases[metric], func() { b.Reader.Release(b.Tenant, f) })
		}
	}
	return releases
}

// These limit block.Manifest.LargeMetrics.
const (
	minLargeMetricSamples = 64 << 10
	maxLargeMetrics       = 256
)
