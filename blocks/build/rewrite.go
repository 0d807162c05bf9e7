package build

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/mapped"
)

// PlanRewrite plans to rewrite one day of downsampled data, dropping expired and deleted data. After sample backfill,
// several versions of the day may be given. The first must be built from the raw samples that still exist; the others
// supply the series whose raw samples have expired.
//
// Each series is copied whole from the first version that has it, unless there are estimates; see combineVersions.
// Aggregates of the same series and interval are never merged, because they do not reveal which samples they have in
// common.
func PlanRewrite(blocks ...Block) *Plan {
	m := mergeManifests(blocks)
	if len(blocks) > 1 {
		// PartiallyExpired holds the retention filters under which series may be missing. What has expired from the
		// first version is supplied by the others, so only their filters count.
		m.PartiallyExpired = nil
		for _, b := range blocks[1:] {
			m.PartiallyExpired = block.UnionFilters(m.PartiallyExpired, slices.Concat(b.PartiallyExpired, b.Expired))
		}
	}
	m.Version = block.Version
	m.Resolution = blocks[0].Resolution
	// In a mixed metric, deduplication has merged a series without a replica label with HA replicas.
	// Retention's keepMixed keeps the raw samples of such a metric for as long as its aggregates. The first version is
	// built from those, so its list replaces the union that mergeManifests has made.
	m.MixedMetrics = blocks[0].MixedMetrics

	in := Input{From: m.From, To: m.To, Blocks: blocks}
	// SingleReplicaLabels are the replica labels that a block stores, although they distinguish none of its series.
	for _, b := range blocks { // Each version may hold a different HA replica of the same series.
		in.ReplicaLabels = source.Union(in.ReplicaLabels, b.SingleReplicaLabels)
	}
	in.ReplicaLabels = droppableLabels(in.ReplicaLabels, blocks)
	return planCopy(m, in, bindRewriter)
}

// carryOverCacheBytes is for the metadata of one temporary block. It holds the IDs of a shard of the usual size.
const carryOverCacheBytes = 16 << 20

// PlanCarryOver is like PlanDownsample for a raw block from which series have expired. It carries over their
// aggregates, which survive only in the old blocks.
func PlanCarryOver(raw Block, res downsample.Resolution, old []Block) *Plan {
	var previous []*block.Manifest
	inputs := []Block{raw} // It stands in for its aggregates, which have the same shards and labels.
	for _, b := range old {
		previous = append(previous, b.Manifest)
		// ExpiredIn narrows the old block to the metrics of which raw may lack series. For other metrics, raw is
		// complete, and copying from the old block would bring back series that a rule backfill has removed.
		inputs = append(inputs, Block{Manifest: b.ExpiredIn(raw.Manifest), Reader: b.Reader, Tenant: b.Tenant})
	}
	p := PlanRewrite(inputs...)
	fresh := PlanDownsample(raw, res, previous...)

	// Each shard first downsamples the raw samples into a temporary block, and then rewrites that with the old ones.
	p.write = func(ctx context.Context, out Output) (m *block.Manifest, err error) {
		dir, err := os.MkdirTemp(out.Dir, "")
		if err != nil {
			return nil, err
		}
		// Both counts are powers of two, so the shard being written spans several raw shards, or lies within one.
		if p.Shards < fresh.Shards {
			m, err = fresh.Write(ctx, Output{Dir: dir})
		} else {
			enclosingShard := int(out.shard.Index) * fresh.Shards / p.Shards
			m, err = fresh.WriteShard(ctx, Output{Dir: dir}, enclosingShard, nil)
		}
		if err != nil {
			return nil, err
		}
		m.Labels = raw.Labels // Even if the shard is empty, so that all shards drop the same labels.

		reader := scan.NewReader(scan.Dir(dir), carryOverCacheBytes, nil)
		aggregates := Block{Manifest: m, Reader: reader, Tenant: raw.Tenant}
		versions := append([]Block{aggregates}, inputs[1:]...)
		return PlanRewrite(versions...).write(ctx, out)
	}
	return p
}

// droppableLabels returns the HA replica labels that distinguish no series within any of the blocks. The others must
// stay: they may have been configured as replica labels by mistake, and merged aggregates cannot be separated again.
func droppableLabels(replicaLabels []string, blocks []Block) []string {
	return slices.DeleteFunc(replicaLabels, func(name string) bool {
		return slices.ContainsFunc(blocks, func(b Block) bool { return b.HasHAReplicas([]string{name}) })
	})
}

// These limits give each large metric of a monthly block its own file, with one row group for up to about 15,000 GPUs.
const (
	monthlyFileSize     = 4 << 20
	monthlyRowGroupRows = 12 << 20
)

// PlanMonth plans to combine downsampled daily blocks into a monthly block, dropping expired and deleted data. The
// blocks must be sorted, lie in one month and share a Reader. Either all or none of them must be deduplicated.
func PlanMonth(blocks []Block) *Plan {
	month := block.MonthRange(blocks[0].From)
	m := &block.Manifest{
		Version: block.Version, From: month.From, To: month.To,
		Resolution: blocks[0].Resolution, Kinds: blocks[0].AllKinds(),
	}
	in := Input{From: m.From, To: m.To, targetFileSize: monthlyFileSize}
	var manifests []*block.Manifest
	for _, b := range blocks {
		day := mergeManifests([]Block{b})
		// Even without an HA pair, the replica label may change from day to day. Treat it as deduplicated, so that it
		// does not split a series within the month.
		day.RemovedReplicaLabels = source.Union(b.RemovedReplicaLabels, b.SingleReplicaLabels)
		day.Kinds = kindOverrides(m.Kinds, day.Kinds)
		m.Days = append(m.Days, day)
		in.ReplicaLabels = source.Union(in.ReplicaLabels, b.SingleReplicaLabels)
		manifests = append(manifests, b.Manifest)
	}
	in.ReplicaLabels = droppableLabels(in.ReplicaLabels, blocks)
	for _, b := range block.JoinAll(manifests) {
		in.Blocks = append(in.Blocks, Block{Manifest: b, Reader: blocks[0].Reader, Tenant: blocks[0].Tenant})
	}
	p := planCopy(m, in, bindRewriter)
	p.finish = func(m *block.Manifest) {
		// A partial day lacks the aggregates of some or all metrics. Record which of the month's those are.
		metrics := m.MetricNames()
		for i, b := range blocks {
			m.Days[i].Omitted = b.OmittedAmong(metrics)
		}
	}
	return p
}

// kindOverrides returns the aggregate kinds in which a day differs from its month.
func kindOverrides(month, day map[string]block.AggregateKind) map[string]block.AggregateKind {
	changed := map[string]block.AggregateKind{}
	// A metric that a map lacks is of KindExact, so a difference may show in the keys of either.
	for metric, kind := range month {
		if day[metric] != kind {
			changed[metric] = day[metric]
		}
	}
	for metric, kind := range day {
		if month[metric] != kind {
			changed[metric] = kind
		}
	}
	return changed
}

// mergeManifests combines the metadata, other than files, of several versions of a downsampled day.
func mergeManifests(blocks []Block) *block.Manifest {
	first := blocks[0]
	m := &block.Manifest{
		From: first.From, To: first.To, OmittedBytes: first.OmittedBytes, Kinds: map[string]block.AggregateKind{},
	}
	const addTombstones = true // Copying the rows applies them.
	inherit(m, blocks, addTombstones)
	for _, b := range blocks {
		mergeKinds(m.Kinds, b.AllKinds())
	}
	return m
}

func bindRewriter(w *writer) metricFunc { return (&rewriter{writer: w}).writeMetric }

// rewriter copies the rows of blocks without merging or aggregating them again.
type rewriter struct {
	*writer
	buffers []*rowBuffer  // Rows of the current series, one buffer per kind.
	listed  []listedRange // Of the current metric.
}

type rowBuffer struct {
	kind    encoding.Kind
	columns [][]int64
}

func newRowBuffer(kind encoding.Kind) *rowBuffer {
	return &rowBuffer{kind: kind, columns: make([][]int64, len(kind.Columns()))}
}

// inputFragment is a metric in an input file.
type inputFragment struct {
	input    int // Index into Input.Blocks.
	fragment *scan.Fragment
	cursor   *scan.Cursor
}

// inputRange locates the rows of a series in an input file.
type inputRange struct {
	*source.Ref
	inputFragment
}

// listedRange is an inputRange without pointers, for a mapped.Space.
type listedRange struct {
	source.Ref
	fragment int // Index into the result of rewriter.list.
}

// list sets w.listed to the series of a metric in all inputs, sorted by ID and then by input. The caller must close the
// cursors of the result.
func (w *rewriter) list(ctx context.Context, metric string) (opened []inputFragment, _ error) {
	w.listed = w.listed[:0]
	for i, b := range w.in.Blocks {
		// A rewrite has no TSDBBlocks, so w.inputs holds exactly one parquetReader for each of w.in.Blocks.
		input := w.inputs[i].(*parquetReader)
		matchers := block.MetricSelector(metric)
		full := scan.FullRanges([]*block.Manifest{b.Manifest})
		const prefetch = true
		fragments, err := b.Reader.UnlistedFragments(ctx, b.Tenant, matchers, full, math.MinInt64, scan.MaxTime, prefetch)
		if err != nil {
			return nil, err
		}
		for _, frag := range fragments {
			err := frag.EachPart(ctx, func(refs []source.Ref) error {
				for _, ref := range refs {
					// The series has another ID in the new block if that drops a replica label.
					ref.ID = input.keys[ref.Row].id
					if w.isInTable(ref.ID) {
						w.listed = mapped.Append(w.space, w.listed, listedRange{Ref: ref, fragment: len(opened)})
					}
				}
				return nil
			})
			if err != nil {
				return nil, err
			}
			opened = append(opened, inputFragment{input: i, fragment: frag, cursor: frag.Cursor(ctx)})
		}
	}
	slices.SortStableFunc(w.listed, func(a, b listedRange) int { return a.ID.Compare(b.ID) })
	return opened, nil
}

func (w *rewriter) writeMetric(ctx context.Context, metric string) error {
	opened, err := w.list(ctx, metric)
	if err != nil {
		return err
	}
	for _, f := range opened {
		defer f.cursor.Close()
	}

	sections := sectionWriter{w: w.writer, metric: metric}
	inputsAreVersions := len(w.manifest.Days) == 0 // From PlanRewrite. Those of PlanMonth are different days.
	hasEstimates := w.manifest.HasEstimates(block.MetricSelector(metric))
	var run []inputRange
	for listed := range source.Runs(w.listed, func(r listedRange) encoding.ID { return r.ID }) {
		run = run[:0]
		for i, r := range listed {
			run = append(run, inputRange{Ref: &listed[i].Ref, inputFragment: opened[r.fragment]})
		}
		first := run[0].input
		hasOneVersion := first == run[len(run)-1].input
		copyRanges := w.copyRanges
		switch {
		case !inputsAreVersions || hasOneVersion:
		case hasEstimates && !run[0].cursor.HasHistograms():
			copyRanges = w.combineVersions
		default: // The first version that has the series wins.
			run = slices.DeleteFunc(run, func(r inputRange) bool { return r.input != first })
		}
		if err := copyRanges(&sections, run); err != nil {
			return fmt.Errorf("copy series %x: %w", run[0].ID.Bytes(), err)
		}
		if err := errors.Join(w.writeSeries(&sections, run[0].ID), ctx.Err()); err != nil {
			return err
		}
	}
	return errors.Join(sections.end(), ctx.Err())
}

func (w *rewriter) copyRanges(sections *sectionWriter, ranges []inputRange) error {
	for _, r := range ranges {
		if err := w.copyRange(sections, r); err != nil {
			return err
		}
	}
	return nil
}

// writeSeries writes the rows in w.buffers.
func (w *rewriter) writeSeries(sections *sectionWriter, id encoding.ID) error {
	w.projector.addCopied(w.tableRow(id), w.buffers)
	for _, buf := range w.buffers {
		if err := sections.writeRows(buf.kind, id, w.tableRow(id), buf.columns...); err != nil {
			return err
		}
		if buf.kind.RowType == encoding.AggregateRows {
			for _, n := range buf.columns[slices.Index(buf.kind.Columns(), encoding.Count)] {
				w.manifest.Samples += n
			}
		}
		for i := range buf.columns {
			buf.columns[i] = buf.columns[i][:0]
		}
	}
	return nil
}

// copyRange writes histograms directly, and adds all other rows to w.buffers.
func (w *rewriter) copyRange(sections *sectionWriter, r inputRange) error {
	if !r.cursor.HasHistograms() {
		return r.cursor.Rows(*r.Ref, w.buffer(r.fragment.Kind).columns)
	}
	points, err := r.cursor.Histograms(*r.Ref, nil)
	if err != nil {
		return err
	}
	return sections.writePoints(r.ID, w.tableRow(r.ID), points)
}

func (w *rewriter) buffer(kind encoding.Kind) *rowBuffer {
	for _, buf := range w.buffers {
		if buf.kind == kind {
			return buf
		}
	}
	buf := newRowBuffer(kind)
	w.buffers = append(w.buffers, buf)
	return buf
}
