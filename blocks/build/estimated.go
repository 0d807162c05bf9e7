package build

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
)

// ForeignSeries is a series in the downsampled TSDB blocks of another store.
type ForeignSeries struct {
	Labels labels.Labels // Of one of its HA replicas.
	Block  int           // The index in Input.TSDBBlocks of a block that has the series.
	// Replicas has the chunks of each HA replica that overlap the time range of the block to write.
	Replicas [][]replicas.Chunk
}

// EstimateFunc returns the aggregates of a series, or nil to leave it out. It must not retain its argument.
type EstimateFunc func(ForeignSeries) (*downsample.Aggregates, error)

// PlanEstimated plans a downsampled block with the aggregates that estimate derives from the series of in.TSDBBlocks.
// It removes in.ReplicaLabels. The caller must set block.Manifest.Estimated before it publishes the block.
func PlanEstimated(in Input, res downsample.Resolution, estimate EstimateFunc) *Plan {
	m := &block.Manifest{
		Version: block.Version, From: in.From, To: in.To, Resolution: res.Width,
		Sources: block.SortSources(slices.Clone(in.Sources)),
	}
	return planCopy(m, in, func(w *writer) metricFunc {
		return func(ctx context.Context, metric string) error { return w.writeEstimated(ctx, metric, estimate) }
	})
}

func (w *writer) writeEstimated(ctx context.Context, metric string, estimate EstimateFunc) error {
	inputs, err := w.find(ctx, metric)
	if err != nil {
		return err
	}
	sections := sectionWriter{w: w, metric: metric}
	for copies := range source.Runs(inputs, func(s inputSeries) encoding.ID { return s.id }) {
		foreign, err := w.readForeign(copies)
		if err != nil {
			return err
		}
		a, err := estimate(foreign)
		if err != nil {
			return err
		}
		if a == nil {
			continue
		}
		for _, n := range a.Columns[encoding.Count] {
			w.manifest.Samples += n
		}
		id := copies[0].id
		kind := encoding.Kind{Scale: a.Scale, RowType: encoding.AggregateRows, Monotonic: a.Monotonic()}
		err = sections.writeRows(kind, id, w.tableRow(id), a.Project(kind.Columns())...)
		if err := errors.Join(err, ctx.Err()); err != nil {
			return err
		}
	}
	return sections.end()
}

// readForeign reads the copies of a series, which are sorted by HA replica.
func (w *writer) readForeign(copies []inputSeries) (s ForeignSeries, err error) {
	for replica := range source.Runs(copies, func(c inputSeries) int32 { return c.haReplica }) {
		var chunks []replicas.Chunk
		for _, c := range replica {
			chunks, err = w.inputs[c.input].appendChunks(chunks, c.ref, w.in.From, w.in.timeRange().MaxTime())
			if err != nil {
				return s, err
			}
		}
		s.Replicas = append(s.Replicas, chunks)
	}
	s.Block = int(copies[0].input)
	s.Labels, err = w.inputs[s.Block].selectedLabels(copies[0].ref)
	return s, err
}

// version holds the rows that one input has of a series.
type version struct {
	buffers   []*rowBuffer
	hourly    scan.HourlyCounts
	intervals map[int64]int64 // The number of samples, by the end of the interval.
}

// combineVersions buffers a series of which some version may have estimated aggregates. The raw samples of the series,
// from which the first version is built, may then be a part of the day, or a single late sample. So each interval is
// taken from the version that has the most samples in it. But exact aggregates that are nearly complete stay whole.
func (w *rewriter) combineVersions(_ *sectionWriter, ranges []inputRange) error {
	var versions []*version
	for same := range source.Runs(ranges, func(r inputRange) int { return r.input }) {
		v, err := w.readVersion(same)
		if err != nil {
			return err
		}
		if len(versions) == 0 || !versions[0].hourly.HasMostOf(v.hourly) {
			versions = append(versions, v)
		}
	}

	for _, v := range versions {
		for _, src := range v.buffers {
			dst := w.buffer(src.kind)
			for row, t := range src.columns[0] {
				owner := versions[0] // A distribution is for the whole day.
				if src.kind.RowType != encoding.DistributionRows {
					end := downsample.IntervalEnd(t, w.manifest.Resolution)
					bySamples := func(a, b *version) int { return cmp.Compare(a.intervals[end], b.intervals[end]) }
					owner = slices.MaxFunc(versions, bySamples) // The first wins a tie.
				}
				if owner == v {
					dst.insert(src, row)
				}
			}
		}
	}
	return nil
}

func (w *rewriter) readVersion(ranges []inputRange) (*version, error) {
	v := &version{intervals: map[int64]int64{}}
	for _, r := range ranges {
		if r.cursor.HasHistograms() { // The first version has floats, and a day cannot have both.
			continue
		}
		buf := newRowBuffer(r.fragment.Kind)
		if err := r.cursor.Rows(*r.Ref, buf.columns); err != nil {
			return nil, err
		}
		v.buffers = append(v.buffers, buf)
		if buf.kind.RowType != encoding.AggregateRows {
			continue
		}
		for row, count := range buf.columns[slices.Index(buf.kind.Columns(), encoding.Count)] {
			end := downsample.IntervalEnd(buf.columns[0][row], w.manifest.Resolution)
			v.intervals[end] += count
			v.hourly.Add(end-1, count)
		}
	}
	return v, nil
}

// insert copies a row of src, which has the same kind, to its place in time.
func (b *rowBuffer) insert(src *rowBuffer, row int) {
	at, _ := slices.BinarySearch(b.columns[0], src.columns[0][row]+1)
	for c := range b.columns {
		b.columns[c] = slices.Insert(b.columns[c], at, src.columns[c][row])
	}
}
