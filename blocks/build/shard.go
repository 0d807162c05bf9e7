package build

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/series"
)

// The metrics of a large block are split into shards, ranges of metric names that are written in parallel to separate
// files. Shards depend only on the manifests of the inputs, so the block is the same at any concurrency.
const (
	// minShardSamples is a few seconds of work and several megabytes of output, which dwarfs the fixed cost of a file.
	minShardSamples = 16 << 20
	maxShards       = 64
)

// metricFunc writes one metric.
type metricFunc func(ctx context.Context, metric string) error

// writeAll writes the sorted metrics and completes the manifest. For each shard, it calls bind with a fork of w, which
// the returned function must write to.
func (w *writer) writeAll(ctx context.Context, metrics []string, bind func(*writer) metricFunc) error {
	shards := planShards(metrics, estimateSamples(w.in), cmp.Or(w.out.shardSamples, minShardSamples))
	files, parts := newInputFiles(w.in.Blocks), make([]*block.Manifest, len(shards))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(max(1, w.out.Concurrency))
	for i, shard := range shards {
		group.Go(func() error {
			fork := w.fork()
			parts[i] = fork.manifest
			return fork.writeShard(ctx, shard, bind(fork), files)
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	for i, part := range parts {
		w.join(part, shards[i])
	}
	maps.DeleteFunc(w.manifest.LargeMetrics, func(_ string, n int64) bool { return n < w.manifest.Samples/(4*maxShards) })
	for _, b := range w.in.Blocks {
		b.Reader.Release(b.Tenant, b.SeriesTable)
	}
	return nil
}

func (w *writer) writeShard(ctx context.Context, metrics []string, write metricFunc, files inputFiles) (err error) {
	defer func() { err = errors.Join(err, corruptIfPanicked(recover()), w.closeFiles()) }()
	for _, metric := range metrics {
		before := w.manifest.Samples
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := write(ctx, metric); err != nil {
			return fmt.Errorf("write %s: %w", metric, err)
		}
		if n := w.manifest.Samples - before; w.manifest.Resolution == 0 && n >= minShardSamples/256 {
			w.manifest.LargeMetrics[metric] = n
		}
		files.done(metric)
	}
	for _, kind := range w.kinds() {
		if err := w.finish(kind); err != nil {
			return err
		}
	}
	return nil
}

// corruptIfPanicked converts the result of recover to an error. TSDB index readers can panic on corrupt input.
func corruptIfPanicked(p any) error {
	if p == nil {
		return nil
	}
	return series.Errorf(series.Corrupt, "read blocks: %v", p)
}

// fork returns a writer for one shard. It shares only state that is read-only once the series table is written.
func (w *writer) fork() *writer {
	part := *w.manifest
	part.Samples = 0
	part.Data = nil
	part.Kinds = maps.Clone(part.Kinds)
	part.LargeMetrics = map[string]int64{}
	part.Series = 0
	fork := &writer{
		in: w.in, out: w.out, manifest: &part, tableRows: w.tableRows, files: map[encoding.Kind]*file{},
		hasher:     encoding.Hasher{Without: w.hasher.Without},
		haReplicas: slices.Clone(w.haReplicas), haReplicaIndex: maps.Clone(w.haReplicaIndex),
	}
	for _, r := range w.inputs {
		fork.inputs = append(fork.inputs, r.fork())
	}
	return fork
}

// join adds the results of a fork, which wrote the given metrics, to the manifest.
func (w *writer) join(part *block.Manifest, metrics []string) {
	m := w.manifest
	m.Series += part.Series
	m.Samples += part.Samples
	m.Data = append(m.Data, part.Data...)
	for _, metric := range metrics {
		if kind, ok := part.Kinds[metric]; ok {
			m.Kinds[metric] = kind
		}
	}
	if m.LargeMetrics == nil && len(part.LargeMetrics) > 0 {
		m.LargeMetrics = map[string]int64{}
	}
	maps.Copy(m.LargeMetrics, part.LargeMetrics)
}

// estimateSamples estimates how many samples or downsampled rows the Parquet inputs hold for each metric. TSDB blocks
// do not count, so shipping one takes a single goroutine away from ingestion.
func estimateSamples(in Input) map[string]int64 {
	samples := map[string]int64{}
	for _, b := range in.Blocks {
		if b.From >= in.To || b.To <= in.From {
			continue
		}
		rest, names := b.Samples, b.MetricNames()
		if b.Resolution > 0 {
			rest = b.Bytes() // Copying a byte of aggregates is about as much work as merging a sample.
		}
		for _, n := range b.LargeMetrics {
			rest -= n
		}
		for _, metric := range names {
			samples[metric] += cmp.Or(b.LargeMetrics[metric], rest/int64(max(1, len(names)-len(b.LargeMetrics))))
		}
	}
	return samples
}

// planShards splits metrics into at most maxShards ranges with similar numbers of samples, on average at least
// minSamples. It never splits a metric.
func planShards(metrics []string, samples map[string]int64, minSamples int64) (shards [][]string) {
	total := int64(0)
	for _, metric := range metrics {
		total += samples[metric]
	}
	n := min(max(1, total/minSamples), maxShards)
	start := 0
	var current, before int64 // The index of the shard that begins at start, and the samples of the earlier metrics.
	for i, metric := range metrics {
		// A metric belongs to the nth of the total that contains its midpoint.
		if shard := min((before+samples[metric]/2)*n/max(1, total), n-1); shard != current {
			if i > 0 {
				shards = append(shards, metrics[start:i])
			}
			start, current = i, shard
		}
		before += samples[metric]
	}
	return append(shards, metrics[start:])
}

// inputFiles lists the input files of each metric, in order to release a file once all of its metrics are written.
type inputFiles map[string][]*inputFile

type inputFile struct {
	release func()
	pending atomic.Int64 // Number of metrics still to be written.
}

func newInputFiles(blocks []Block) inputFiles {
	files, byName := inputFiles{}, map[string]*inputFile{}
	for _, b := range blocks {
		for _, desc := range b.Data {
			f := byName[desc.Name] // The days of a monthly block share files.
			if f == nil {
				f = &inputFile{release: func() { b.Reader.Release(b.Tenant, desc) }}
				byName[desc.Name] = f
			}
			f.pending.Add(int64(len(desc.Metrics)))
			for _, metric := range desc.Metrics {
				files[metric] = append(files[metric], f)
			}
		}
	}
	return files
}

func (files inputFiles) done(metric string) {
	for _, f := range files[metric] {
		if f.pending.Add(-1) == 0 {
			f.release()
		}
	}
}
