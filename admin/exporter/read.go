package exporter

import (
	"context"
	"os"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/mapped"
)

// outputSeries is a storage.Series without start timestamps, which the widely supported XOR encoding cannot store.
type outputSeries struct {
	stored chunkenc.Iterable
	labels labels.Labels
}

func (s outputSeries) Labels() labels.Labels { return s.labels }

func (s outputSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if last, ok := it.(samples.WithoutStarts); ok {
		it = last.Iterator
	}
	return samples.WithoutStarts{Iterator: s.stored.Iterator(it)}
}

// selectedMetrics returns the sorted names of the metrics in blocks that may have selected series.
func (e *exporter) selectedMetrics(blocks ...*block.Manifest) (names []string) {
	for _, m := range blocks {
		for _, file := range m.Data {
			for _, match := range e.Match {
				names = append(names, file.MatchingMetrics(match)...)
			}
		}
	}
	return source.Union(names)
}

// rawDay reads the raw samples of a day.
type rawDay struct {
	*exporter
	plan dayPlan

	// These are set on first use, because merging is expensive and a table may not need raw samples.
	block       *block.Manifest
	blockReader *scan.Reader
	tempDir     string
}

func (d *rawDay) close() {
	_ = os.RemoveAll(d.tempDir) // run removes the parent directory if this fails.
}

// open selects plan.direct, a block that can be exported as is. If there is none, it merges and deduplicates
// plan.inputs into a temporary block.
func (d *rawDay) open(ctx context.Context) (err error) {
	if d.plan.direct != nil {
		d.block = d.plan.direct
		d.blockReader = d.reader
		return nil
	}
	if d.tempDir, err = os.MkdirTemp(d.workDir, "day-*"); err != nil {
		return err
	}
	in := build.Input{From: d.plan.From, To: d.plan.To, ReplicaLabels: d.ReplicaLabels, Now: d.Now().UnixMilli()}
	for _, m := range d.plan.inputs {
		selected := m.OnlyMetrics(d.selectedMetrics(m))
		in.Blocks = append(in.Blocks, build.Block{Manifest: selected, Reader: d.reader, Tenant: d.Tenant})
	}
	d.blockReader = scan.NewReader(scan.Dir(d.tempDir), tableCacheBytes, nil)
	return disk.Guard(ctx, d.tempDir, disk.DefaultReserve, func(ctx context.Context) (err error) {
		d.block, err = build.Write(ctx, build.Output{Dir: d.tempDir, OnTie: d.noteTie}, in)
		return err
	})
}

// eachSeries calls f for each selected series of a metric.
func (d *rawDay) eachSeries(ctx context.Context, metric string, f func(outputSeries) error) (err error) {
	if d.plan.direct == nil && len(d.plan.inputs) == 0 {
		return nil
	}
	if d.block == nil {
		if err := d.open(ctx); err != nil {
			return err
		}
	}

	series := d.blockReader.Metrics(d.Tenant, d.block, d.plan.From, d.plan.MaxTime())
	defer series.Close()
	series.Space = mapped.NewSpace(d.workDir)
	defer series.Space.Close(&err)
	builder := labels.NewBuilder(labels.EmptyLabels())
	for k, match := range d.Match {
		if err := series.Select(ctx, metric, match...); err != nil {
			return err
		}
		for i := range series.Len() {
			ls, err := series.Labels(i)
			if err != nil {
				return err
			}
			if slices.ContainsFunc(d.Match[:k], func(m []*labels.Matcher) bool { return block.Selector(m).Matches(ls.Get) }) {
				continue // An earlier selector has exported it.
			}
			builder.Reset(ls)
			// This creates no duplicates: if there are ReplicaLabels, either block that open selects is deduplicated.
			builder.Del(d.ReplicaLabels...)
			stored := replicas.Merge(series.Chunks(i), d.plan.From, d.plan.MaxTime())
			if err := f(outputSeries{stored: stored, labels: builder.Labels()}); err != nil {
				return err
			}
			if err := ctx.Err(); err != nil {
				return err
			}
		}
	}
	return nil
}
