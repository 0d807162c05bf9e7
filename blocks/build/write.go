package build

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// A shard is written in two passes. The first collects the label sets of all inputs, and writes them as the series
// table, sorted by ID. The second writes the data files one metric at a time: merge.go does that for raw samples, and
// rewrite.go for existing aggregates.

// Input describes a raw block to write.
type Input struct {
	From, To int64 // Half-open time range in Unix milliseconds.
	// TSDBBlocks and Blocks supply the samples. For deduplication they must also cover the margin given by
	// dedup.ReadRange. If values conflict at a timestamp, the one that the most original TSDB blocks agree on wins.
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
	// Dir is the existing directory that receives the files.
	Dir string
	// OnFile, if set, is called for each completed file. It may delete the file.
	OnFile func(block.File) error
	// OnTie, if set, is called once for each series whose inputs are tied on a sample, with the time of one such sample
	// in Unix ms. The block keeps only one of the values; see replicas.TieObserver.
	OnTie func(series labels.Labels, t int64)
	// CheckMemory, if set, is called as the writer's memory grows, with estimates of the bytes that it holds and of those
	// that its next step needs. An error ends the write.
	CheckMemory func(held, next int64) error

	names      map[string]string // If not nil, it remembers base names, so that a rewritten file keeps its own.
	uploadID   string            // See block.NewUploadID.
	shard      encoding.Shard    // The shard being written.
	held       int               // For CheckMemory.
	otherParts []*block.Manifest // The manifests ("parts") of the shards written so far; see Plan.
}

// The most memory that one step takes for each label set.
const (
	inputRowBytes    = 48  // Reading the series table of an input.
	seenRowBytes     = 300 // Collecting the distinct label sets of all inputs.
	outputRowBytes   = 100 // Numbering the rows of the output, or growing a list in the index of one of its labels.
	selectedRowBytes = 200 // Listing the series of a metric.
)

func (o *Output) checkMemory(next int) error {
	if o.CheckMemory == nil {
		return nil
	}
	return o.CheckMemory(int64(o.held), int64(next))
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

// PlanRaw plans a raw block. Writing a shard holds a few numbers for each label set and distinct label in memory, but
// not their text, with the index of one metric and a few megabytes of samples.
func PlanRaw(in Input) *Plan {
	m := &block.Manifest{Version: block.Version, From: in.From, To: in.To, Sources: slices.Clone(in.Sources)}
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
		opening = sortedIDs(append(opening, in.Sources...))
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
	return sortedIDs(ids)
}

func sortedIDs(ids []ulid.ULID) []ulid.ULID {
	slices.SortFunc(ids, ulid.ULID.Compare)
	return slices.Compact(ids)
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
		hasher:         encoding.Hasher{Without: source.Union(in.ReplicaLabels, in.KeepReplicaLabels)},
		haReplicaIndex: map[string]int32{},
		tableRows:      map[encoding.ID]uint32{},
		files:          map[encoding.Kind]*file{},
	}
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

// inherit copies the inputs' sources, replacements and retention filters to m and, if addTombstones is set, adds their
// tombstones to its sources. A filter that only some inputs have moves to PartiallyExpired. Keeping it in Expired would
// hide the other inputs' samples, which may not have been downsampled yet.
func inherit(m *block.Manifest, inputs []Block, addTombstones bool) {
	for _, b := range inputs {
		m.Sources = append(m.Sources, b.Sources...)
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
			for _, t := range b.Tombstones() {
				m.Sources = append(m.Sources, t.ID)
			}
		}
	}
	m.Sources = sortedIDs(m.Sources)
	if len(inputs) > 0 { // Of several versions of a day, the first is the one built from raw samples.
		m.NextSources = inputs[0].NextSources
	}
}

// writer writes the files of one shard and records them in manifest.
type writer struct {
	in             Input
	out            Output
	manifest       *block.Manifest
	inputs         []inputReader
	hasher         encoding.Hasher
	haReplicas     []string                // Joined replica label values of each HA replica.
	haReplicaIndex map[string]int32        // Inverse of haReplicas.
	tableRows      map[encoding.ID]uint32  // Row in the series table, by ID.
	files          map[encoding.Kind]*file // Open files.
	projector      *projector              // Nil unless the block gets a projection.
	tie            *tie                    // Nil unless the buffered series has one.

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

func (w *writer) open(ctx context.Context, partitions []tsdbPartition) error {
	for i, b := range w.in.TSDBBlocks {
		r, err := newTSDBReader(b, w.in.Omit)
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
		r := &parquetReader{Block: b, series: series, out: &w.out, builder: labels.NewScratchBuilder(0)}
		w.inputs = append(w.inputs, r)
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

// labelSetRef says where a label set was first seen, so that its labels can be read again instead of being held.
type labelSetRef struct {
	ref       uint64 // From inputReader.keep.
	input     int32
	haReplica int32
}

// labelSets collects the inputs' label sets and label names, and reports whether any series has several HA replicas.
func (w *writer) labelSets(
	ctx context.Context, s *spill,
) (seen map[encoding.ID]labelSetRef, names map[string]bool, hasHAReplicas bool, err error) {
	seen = map[encoding.ID]labelSetRef{}
	names = map[string]bool{}
	for i, r := range w.inputs {
		err := r.eachLabelSet(ctx, w.in.From, w.in.To, func(ref uint64, ls []labels.Label) seriesKey {
			k := w.key(ls)
			if !w.out.shard.Contains(k.id) {
				return k
			}
			prev, ok := seen[k.id]
			switch {
			case !ok:
				seen[k.id] = labelSetRef{ref: r.keep(s, ref, ls), input: int32(i), haReplica: k.haReplica}
				w.out.held += seenRowBytes
			case prev.haReplica != k.haReplica:
				hasHAReplicas = true
			default:
				return k // Another occurrence of the same labels.
			}
			// Collect the label names of every HA replica, because one of them may lack the replica label.
			for _, l := range ls {
				if !names[l.Name] {
					names[strings.Clone(l.Name)] = true
				}
			}
			return k
		})
		if err != nil {
			return nil, nil, false, err
		}
	}
	return seen, names, hasHAReplicas, nil
}

// writeTable writes the series table, and decides what becomes of the replica labels:
//
//   - Input.ReplicaLabels are removed, so {gpu="0",replica="a"} and {gpu="0",replica="b"} share a row.
//   - Input.KeepReplicaLabels are stored. They are left out of the IDs, unless a series has several HA replicas. That
//     shows only once all label sets have been read, which must then be read again to compute the full IDs.
func (w *writer) writeTable(ctx context.Context) (err error) {
	s, err := newSpill(w.out.Dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.close()) }()

	// If the HA replicas of any shard are kept, the IDs of all shards must include the replica labels. This handles the
	// later shards. Plan.DropOutdated has the earlier ones written again.
	if haReplicaLabels(w.out.otherParts, w.in.KeepReplicaLabels) != nil {
		w.hasher.Without = nil
	}
	seen, names, hasHAReplicas, err := w.labelSets(ctx, s)
	if err != nil {
		return err
	}
	onlyReplica := w.onlyReplica() // Before changesReplica adds the HA replicas of the next hour.
	if !hasHAReplicas && len(w.hasher.Without) > 0 {
		if hasHAReplicas, err = w.changesReplica(ctx, seen); err != nil {
			return err
		}
	}
	if hasHAReplicas && len(w.in.KeepReplicaLabels) > 0 {
		w.hasher.Without = nil
		if seen, names, _, err = w.labelSets(ctx, s); err != nil {
			return err
		}
	}

	// Manifest.FileDir picks a directory by whether the shard's labels show HA replicas, and all shards must agree.
	for _, name := range haReplicaLabels(w.out.otherParts, w.in.replicaLabels()) {
		names[name] = true // Even if no series of this shard has it.
	}
	for _, name := range w.hasher.Without {
		if !names[name] {
			continue
		}
		if slices.Contains(w.in.KeepReplicaLabels, name) {
			w.manifest.SingleReplicaLabels = append(w.manifest.SingleReplicaLabels, name)
		} else {
			delete(names, name)
			w.manifest.RemovedReplicaLabels = append(w.manifest.RemovedReplicaLabels, name)
		}
	}
	if len(w.manifest.SingleReplicaLabels) > 0 {
		w.manifest.SingleReplica = onlyReplica
	}
	for _, b := range w.in.Blocks {
		if b.TimeRange().Overlaps(w.manifest.TimeRange()) {
			w.manifest.RemovedReplicaLabels = source.Union(w.manifest.RemovedReplicaLabels, b.RemovedReplicaLabels)
		}
	}

	if err := w.out.checkMemory(len(seen) * outputRowBytes); err != nil {
		return err
	}
	ids := slices.AppendSeq(make([]encoding.ID, 0, len(seen)), maps.Keys(seen))
	slices.SortFunc(ids, encoding.ID.Compare)
	for row, id := range ids {
		w.tableRows[id] = uint32(row)
	}
	return w.encodeTable(ids, names, func(row int) ([]labels.Label, error) {
		const rowsPerCheck = 256 // The index of each label grows with its distinct values.
		if row%rowsPerCheck == 0 {
			if err := cmp.Or(w.out.checkMemory(row*outputRowBytes), ctx.Err()); err != nil {
				return nil, err
			}
		}
		loc := seen[ids[row]]
		return w.inputs[loc.input].kept(s, loc.ref)
	})
}

// onlyReplica returns block.Manifest.SingleReplica for the series that have been seen.
func (w *writer) onlyReplica() string {
	labeled := slices.DeleteFunc(slices.Clone(w.haReplicas), isUnlabeled)
	if len(labeled) != 1 {
		return ""
	}
	return strings.ToValidUTF8(labeled[0], ",") // Replaces the separator "\xff", which is not valid UTF-8.
}

// isUnlabeled reports whether a series has none of the replica labels, so that writer.key has joined only empty values.
func isUnlabeled(haReplica string) bool { return strings.Count(haReplica, "\xff") == len(haReplica) }

// changesReplica reports whether Input.Next has one of the label sets under another HA replica.
func (w *writer) changesReplica(ctx context.Context, seen map[encoding.ID]labelSetRef) (found bool, _ error) {
	compare := func(_ uint64, ls []labels.Label) seriesKey {
		k := w.key(ls)
		own, ok := seen[k.id]
		hadReplicaLabel := ok && !isUnlabeled(w.haReplicas[own.haReplica])
		if hadReplicaLabel && own.haReplica != k.haReplica {
			found = true
		}
		return k
	}
	for _, whole := range w.in.Next {
		for _, b := range whole.shards(w.out.shard) {
			// Include deleted and expired series, because finding their rows would require reading the data files.
			b.Manifest = b.WithoutTombstones()
			b.Expired = nil
			r := &parquetReader{Block: b, out: &w.out}
			if err := r.eachLabelSet(ctx, b.From, b.To, compare); err != nil {
				return false, err
			}
			b.Reader.Release(b.Tenant, b.SeriesTable)
		}
	}
	return found, nil
}

// encodeTable writes a series table with the given sorted IDs and the named labels, except __name__.
func (w *writer) encodeTable(ids []encoding.ID, names map[string]bool, row func(int) ([]labels.Label, error)) error {
	delete(names, model.MetricNameLabel)
	w.manifest.Labels = slices.Sorted(maps.Keys(names))
	w.manifest.LabelSets = len(ids)
	write := func(dst io.Writer) error { return encoding.WriteTable(dst, ids, w.manifest.Labels, row) }
	return w.writeTableFile(write, func(r io.ReaderAt, size int64) error {
		table, err := encoding.OpenTable(r, size)
		if err != nil {
			return err
		}
		return table.Verify(r, ids)
	})
}
