package build

import (
	"context"
	"errors"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// A shard is written in two passes. In the first, table.go collects the label sets of all inputs, and writes them as
// the series table, sorted by ID. The second writes the data files one metric at a time: merge.go does that for raw
// samples, and rewrite.go for existing aggregates.
//
// All series of a node are in one shard, so nothing bounds their number. Whatever a writer lists for each series or
// label set must therefore be in writer.space, and not in the heap.

// Input describes a raw block to write.
type Input struct {
	From, To int64 // Half-open time range in Unix milliseconds.
	// TSDBBlocks and Blocks supply the samples. For deduplication they must also cover the margin given by
	// dedup.ReadRange. Of conflicting values, the one that was acknowledged first stays; see package replicas.
	TSDBBlocks []tsdb.BlockReader
	Blocks     []Block
	// Omit, if set, selects series of TSDBBlocks to leave out.
	Omit func(labels.Labels) bool
	// Sources are the sources of TSDBBlocks, in any order; see block.Manifest. The sources of Blocks are inherited.
	Sources []ulid.ULID
	// Replacement is set if TSDBBlocks hold recomputed results of rules. Its ID must be among Sources.
	Replacement *block.Replacement
	// ReplicaLabels are the labels by which to deduplicate HA replicas. If empty, series are written unchanged.
	ReplicaLabels []string
	// KeepReplicaLabels are the HA replica labels of a block that is not to be deduplicated. If no two series differ in
	// them alone, they are recorded as SingleReplicaLabels, which saves writing a deduplicated block later.
	KeepReplicaLabels []string
	// Next are the blocks of the hour after To. A series that continues there under other KeepReplicaLabels counts as
	// having two HA replicas. Only their series tables are read.
	Next []Block
	// TenantReplicaLabels are the configured HA replica labels, if neither field above holds them. They only affect
	// the names of the files; see block.Manifest.FileDir.
	TenantReplicaLabels []string
	Now                 int64 // Unix milliseconds.
	// Disposable makes the block a copy that never takes the place of Blocks; see block.Manifest.
	Disposable bool
	// MinShards divides even a small block into shards, for tests.
	MinShards int

	targetFileSize int64 // See Shipper.
}

func (in *Input) timeRange() block.TimeRange { return block.TimeRange{From: in.From, To: in.To} }

// Output says where to write a block's files. It does not affect their content.
type Output struct {
	// Dir is the existing directory that receives the files, and the temporary ones.
	Dir string
	// OnFile, if set, is called for each completed file. It may delete the file.
	OnFile func(block.File) error
	// OnTie, if set, is called once for each series whose inputs are tied on a sample, with the time of one such sample
	// in Unix ms. The block keeps only one of the values; see replicas.TieObserver.
	OnTie func(series labels.Labels, t int64)

	names      map[string]string // If not nil, it remembers base names, so that a rewritten file keeps its own.
	uploadID   string            // See block.NewUploadID.
	shard      encoding.Shard    // The shard being written.
	otherParts []*block.Manifest // The manifests ("parts") of the shards written so far; see Plan.
}

// Block is an existing Parquet block used as input. Each of its files is released from Reader once it is no longer
// needed.
type Block struct {
	*block.Manifest
	Reader *scan.Reader
	Tenant string
}

// shards returns the shards of b that overlap the given one.
func (b Block) shards(within encoding.Shard) (shards []Block) {
	for _, m := range b.SplitShards(within) {
		shards = append(shards, Block{Manifest: m, Reader: b.Reader, Tenant: b.Tenant})
	}
	return shards
}

const defaultFileSize = 128 << 20

// Write writes a raw block, verifies its files and returns its manifest.
func Write(ctx context.Context, out Output, in Input) (*block.Manifest, error) {
	return PlanRaw(in).Write(ctx, out)
}

// PlanRaw plans a raw block.
func PlanRaw(in Input) *Plan {
	m := &block.Manifest{Version: block.Version, From: in.From, To: in.To}
	m.AddSources(in.Sources...)
	// Inputs outside the time range only supply the margin for deduplication, so the block inherits nothing from them.
	isAdjacent := func(b Block) bool { return !b.TimeRange().Overlaps(m.TimeRange()) }
	overlapping := slices.DeleteFunc(slices.Clone(in.Blocks), isAdjacent)

	// Applied tombstones count as sources, but do not add them when first deduplicating a block. With more sources than
	// the original, the result would supersede it, and the data of the individual HA replicas would be deleted early.
	isFirstDeduplication := len(in.ReplicaLabels) > 0 && !slices.ContainsFunc(overlapping, Block.HasRemovedReplicas)
	isCopy := in.Disposable || isFirstDeduplication
	inherit(m, overlapping, !isCopy)
	m.Disposable = in.Disposable

	// Deduplication looks past the end of a block. The manifest therefore records the sources of the block's own first
	// hour (OpeningSources), and those of the following hour that it has taken into account (NextSources).
	m.OpeningSources = openingSources(m, in)
	// A rewrite, as for retention, adds no series, so what its input has seen of the next hour still holds.
	// In that case, m keeps the NextSources that inherit has copied.
	isRewrite := len(in.Blocks) == 1 && in.Blocks[0].TimeRange() == m.TimeRange() && len(in.Next) == 0
	switch {
	case len(in.ReplicaLabels) > 0:
		m.NextSources = sourcesAt(in.Blocks, in.To)
	case len(in.KeepReplicaLabels) > 0 && !isRewrite:
		m.NextSources = sourcesAt(in.Next, in.To)
	}

	if in.Replacement != nil {
		m.Replacements = append(m.Replacements, in.Replacement)
	}
	tsdbHasOtherSamples := len(in.TSDBBlocks) > 0 && in.Replacement == nil
	blocksHaveOtherSamples := slices.ContainsFunc(overlapping, func(b Block) bool { return !b.OnlyReplacements })
	m.OnlyReplacements = len(m.Replacements) > 0 && !tsdbHasOtherSamples && !blocksHaveOtherSamples

	return planCopy(m, in, func(w *writer) metricFunc { return w.writeMetric })
}

// openingSources returns block.Manifest.OpeningSources for m, which has its sources.
func openingSources(m *block.Manifest, in Input) block.SourceSubset {
	opening := slices.DeleteFunc(sourcesAt(in.Blocks, in.From), func(id ulid.ULID) bool { return !m.HasSource(id) })
	startsEarly := func(b tsdb.BlockReader) bool { return b.Meta().MinTime < block.HourFrom(in.From).To }
	if slices.ContainsFunc(in.TSDBBlocks, startsEarly) {
		opening = block.SortSources(append(opening, in.Sources...))
	}
	if slices.Equal(opening, m.Sources) {
		return block.AllSources()
	}
	return block.OnlySources(opening)
}

// sourcesAt returns the sorted sources of the hour from t, with the tombstones that reading it applies. The result is
// never nil, so a manifest stores it even if it is empty.
func sourcesAt(inputs []Block, t int64) []ulid.ULID {
	ids := []ulid.ULID{}
	for _, b := range inputs {
		own := b.SourcesAt(t)
		ids = append(ids, own...)
		for _, tomb := range b.Tombstones() {
			if len(own) > 0 && tomb.TimeRange().Overlaps(block.HourFrom(t)) {
				ids = append(ids, tomb.ID)
			}
		}
	}
	return block.SortSources(ids)
}

// metricFunc writes one metric.
type metricFunc func(ctx context.Context, metric string) error

// planCopy plans a block with the series of its inputs. bind returns the function that writes them to w.
func planCopy(header *block.Manifest, in Input, bind func(w *writer) metricFunc) *Plan {
	p := &Plan{
		Shards:            countShards(in),
		header:            header,
		keepReplicaLabels: in.KeepReplicaLabels,
		replicaLabels:     in.replicaLabels(),
		deduplicateBy:     in.ReplicaLabels,
	}
	partitions := make([]tsdbPartition, len(in.TSDBBlocks)) // Shared by all shards, and filled in by the first.
	p.write = func(ctx context.Context, out Output) (_ *block.Manifest, err error) {
		w := newWriter(out, p.newPart(), in)
		defer func() { err = errors.Join(err, corruptIfPanicked(recover()), w.close()) }()
		defer w.space.Close(&err)
		if err := w.open(ctx, partitions); err != nil {
			return nil, err
		}
		metrics, err := w.begin(ctx)
		if err != nil {
			return nil, err
		}
		if err := w.beginProjection(floatMetrics(in.Blocks...)); err != nil {
			return nil, err
		}
		return w.manifest, w.writeAll(ctx, metrics, bind(w))
	}
	return p
}

// replicaLabels returns the HA replica labels that the block may still have.
func (in *Input) replicaLabels() []string {
	return source.Union(in.KeepReplicaLabels, in.TenantReplicaLabels)
}

// corruptIfPanicked converts the result of recover to an error. TSDB index readers can panic on corrupt input.
func corruptIfPanicked(p any) error {
	if p == nil {
		return nil
	}
	return series.Errorf(series.Corrupt, "read blocks: %v", p)
}

// inherit copies the inputs' sources, replacements and retention filters to m and, if addTombstones is set, adds their
// tombstones to its sources. A filter that only some inputs have moves to PartiallyExpired. Keeping it in Expired would
// hide the other inputs' samples, which may not have been downsampled yet.
func inherit(m *block.Manifest, inputs []Block, addTombstones bool) {
	for _, b := range inputs {
		m.AddSources(b.Sources...)
		m.Replacements = block.Replacements(m, b.Manifest)
		m.ImportedModel = m.ImportedModel || b.ImportedModel
		m.ImportedAt = max(m.ImportedAt, b.ImportedAt)
		m.Estimated = block.UnionFilters(m.Estimated, b.Estimated)
		m.MixedMetrics = source.Union(m.MixedMetrics, b.MixedMetrics)
		m.PartiallyExpired = block.UnionFilters(m.PartiallyExpired, b.PartiallyExpired)
		for _, f := range b.Expired {
			lacksFilter := func(o Block) bool { return !slices.ContainsFunc(o.Expired, f.Equal) }
			if slices.ContainsFunc(inputs, lacksFilter) {
				m.PartiallyExpired = block.UnionFilters(m.PartiallyExpired, []block.Filter{f})
			} else {
				m.Expired = block.UnionFilters(m.Expired, []block.Filter{f})
			}
		}
		if addTombstones {
			m.RecordApplied(b.Tombstones())
		}
	}
	if len(inputs) > 0 { // Of several versions of a day, the first is the one built from raw samples.
		m.NextSources = inputs[0].NextSources
	}
}
