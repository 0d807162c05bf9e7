package build

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/invariants"
)

// Plan describes a block that is written shard by shard, in any order and by any number of processes. Making one does
// no I/O.
//
// Writing a shard yields a part: the manifest of a block with only that shard's series. A list of parts is indexed by
// shard, and has nil for those that have yet to be written.
type Plan struct {
	Shards int

	header *block.Manifest // The fields that are known before writing.
	write  func(ctx context.Context, out Output) (*block.Manifest, error)
	finish func(*block.Manifest) // If set, completes the joined manifest.

	// A raw block keeps the HA replicas of all shards apart if it does so for one; see DropOutdated.
	keepReplicaLabels []string // Series IDs omit these labels, unless some shard has HA replicas under them.
	replicaLabels     []string // HA replicas under these labels decide the directories of the files.
	deduplicateBy     []string // Input.ReplicaLabels.
}

// A shard holds up to a few minutes of work per day, and a gigabyte's worth of label sets.
const (
	maxShardSamplesPerDay = 1 << 30
	maxShardLabelSets     = 512 << 10
)

// shardsFor returns the number of shards for a block of the given size. It goes by the rate of samples, so that a day
// and its 2h blocks get the same number.
func shardsFor(samples, labelSets float64, tr block.TimeRange) float64 {
	millis := max(float64(tr.To)-float64(tr.From), float64(block.UTCDays)) // At least 2h.
	days := millis / float64(24*time.Hour.Milliseconds())
	return max(samples/days/maxShardSamplesPerDay, labelSets/maxShardLabelSets)
}

// countShards returns the number of shards for the block that is written from the given inputs. Normally no input
// with data in its time range has more, so that each shard reads one shard of each of those.
func countShards(in Input) int {
	if slices.ContainsFunc(slices.Concat(in.ReplicaLabels, in.KeepReplicaLabels), encoding.IsShardLabel) {
		return 1 // The HA replicas of a series are in different shards of the inputs.
	}

	tr := in.timeRange()
	n := float64(in.MinShards)
	var samples, labelSets float64
	for _, b := range in.TSDBBlocks {
		meta := b.Meta()
		r := block.TSDBRange(meta)
		overlap := float64(min(r.To, tr.To)) - float64(max(r.From, tr.From))
		samples += float64(meta.Stats.NumSamples) * max(0, overlap) / (float64(r.To) - float64(r.From))
	}
	for _, b := range in.Blocks {
		if len(b.Data) == 0 || !tr.Overlaps(b.TimeRange()) {
			continue
		}
		// How much the inputs have in common is unknown, so assume that three ingesters have uploaded each sample. For
		// disjoint inputs that is too low, but each input also counts alone at its full size, so the next block that is
		// written from this one gets enough shards.
		const copies = 3
		whole := b.WholeBlock()
		sets := float64(b.LabelSets)
		sets *= float64(b.To-b.From) / float64(whole.To-whole.From) // The days of a monthly block share its table.
		samples += float64(b.Samples) / copies
		labelSets += sets / copies
		n = max(n, float64(b.NumShards()), shardsFor(float64(b.Samples), sets, b.TimeRange()))
	}

	n = max(1, n, shardsFor(samples, labelSets, tr))
	n = min(n, encoding.MaxShards)
	return 1 << int(math.Ceil(math.Log2(n))) // Round up to a power of two.
}

// TimeRange returns the time range of the block.
func (p *Plan) TimeRange() block.TimeRange { return p.header.TimeRange() }

// Write writes all shards, one after the other, and returns the block's manifest.
func (p *Plan) Write(ctx context.Context, out Output) (_ *block.Manifest, err error) {
	parts := make([]*block.Manifest, p.Shards)
	for slices.Contains(parts, nil) { // A shard can make earlier ones outdated, which are then written again.
		i := slices.Index(parts, nil)
		if parts[i], err = p.WriteShard(ctx, out, i, parts); err != nil {
			return nil, err
		}
		p.DropOutdated(parts)
	}
	return p.Join(parts)
}

// WriteShard writes shard i and returns its part. It follows the decisions that other parts have made for the block.
func (p *Plan) WriteShard(ctx context.Context, out Output, i int, parts []*block.Manifest) (*block.Manifest, error) {
	out.shard = encoding.Shard{Index: uint32(i), Count: uint32(p.Shards)}
	out.otherParts = written(parts)
	out.uploadID = block.NewUploadID()
	var part *block.Manifest
	err := disk.ReadMapped(func() (err error) { // TSDB blocks and temporary files are mapped.
		part, err = p.write(ctx, out)
		return err
	})
	return part, err
}

func written(parts []*block.Manifest) []*block.Manifest {
	return slices.DeleteFunc(slices.Clone(parts), func(m *block.Manifest) bool { return m == nil })
}

// Header returns the fields of the manifest that are known before writing, and the labels to deduplicate by.
func (p *Plan) Header() (_ *block.Manifest, replicaLabels []string) {
	return p.newPart(), p.deduplicateBy
}

// newPart returns a copy of the header for a writer to fill in.
func (p *Plan) newPart() *block.Manifest {
	part := *p.header
	part.Kinds = maps.Clone(part.Kinds)
	return &part
}

// ReuseShard returns a part that refers to the files of a shard of an earlier version of the block. The caller must
// know that writing the shard would change nothing but its sources.
func (p *Plan) ReuseShard(shard *block.Manifest) *block.Manifest {
	part := *shard
	part.Sources = p.header.Sources
	part.OpeningSources = p.header.OpeningSources
	part.NextSources = p.header.NextSources
	return &part
}

// DropOutdated sets to nil the parts that must be written again, because they disagree with others about the block.
//
// For example, shard 0 finds no HA pair and leaves the replica label out of its IDs. If shard 1 then finds a pair, the
// IDs of the whole block must include that label. A part that is written again agrees, because its writer follows
// Output.otherParts.
func (p *Plan) DropOutdated(parts []*block.Manifest) {
	finished := written(parts)
	for i, part := range parts {
		if part == nil {
			continue
		}
		missedHAReplicas := func(names []string) bool {
			return !part.HasHAReplicas(names) && haReplicaLabels(finished, names) != nil
		}
		if missedHAReplicas(p.keepReplicaLabels) || missedHAReplicas(p.replicaLabels) {
			parts[i] = nil
		}
	}
}

// haReplicaLabels returns those of the replica labels in which series of any of the parts may differ.
func haReplicaLabels(parts []*block.Manifest, replicaLabels []string) (found []string) {
	for _, name := range replicaLabels {
		if slices.ContainsFunc(parts, func(m *block.Manifest) bool { return m.HasHAReplicas([]string{name}) }) {
			found = append(found, name)
		}
	}
	return found
}

// Join returns the block's manifest. No part may be missing or outdated.
func (p *Plan) Join(parts []*block.Manifest) (*block.Manifest, error) {
	m := parts[0]
	if len(parts) > 1 {
		m = joinParts(parts)
	}
	// NextSources records which data of the following hour went into the decision about the replica labels.
	if len(p.keepReplicaLabels) > 0 && len(m.SingleReplicaLabels) == 0 {
		m.NextSources = nil // The series are stored as received, whatever the next hour has.
	}
	if p.finish != nil {
		p.finish(m)
	}
	if invariants.Enabled && !slices.IsSortedFunc(m.Sources, ulid.ULID.Compare) {
		invariants.Failf("the sources of a new block are not sorted: %v", m.Sources)
	}
	if len(m.Days) > 0 { // A monthly block.
		return m, nil
	}

	// Within a day, a metric must be downsampled either as floats or as histograms.
	histograms := m.HistogramMetrics()
	for _, f := range m.Data {
		for metric := range f.Metrics.All() {
			if f.RowType == block.AggregateRows && block.Contains(histograms, metric) {
				return nil, fmt.Errorf("cannot downsample backfill for %s, a metric with both floats and native histograms; "+
					"the backfilled samples stay in raw blocks", metric)
			}
		}
	}
	return m, nil
}

func joinParts(parts []*block.Manifest) *block.Manifest {
	m := *parts[0]
	m.Shard = block.Shard{LargeMetrics: map[string]int64{}}
	m.Data = nil
	m.Kinds = map[string]block.AggregateKind{}
	var replicas []string // The distinct values of SingleReplica.
	for i, part := range parts {
		m.Labels = source.Union(m.Labels, part.Labels)
		m.RemovedReplicaLabels = source.Union(m.RemovedReplicaLabels, part.RemovedReplicaLabels)
		m.SingleReplicaLabels = source.Union(m.SingleReplicaLabels, part.SingleReplicaLabels)
		if len(part.SingleReplicaLabels) > 0 {
			replicas = source.Union(replicas, []string{part.SingleReplica})
		}
		m.MixedMetrics = source.Union(m.MixedMetrics, part.MixedMetrics)
		mergeKinds(m.Kinds, part.Kinds)
		m.Series += part.Series
		m.LabelSets += part.LabelSets
		m.Samples += part.Samples
		if part.IsRaw() {
			m.SeriesMillis += part.EstimatedSeriesMillis() // The shards of older frozen fixtures lack it.
		}
		for metric, n := range part.LargeMetrics {
			m.LargeMetrics[metric] += n
		}
		m.Shards = append(m.Shards, part.Shard)
		for _, f := range part.Data {
			f.Shard = i
			m.Data = append(m.Data, f)
		}
	}
	if invariants.Enabled && slices.ContainsFunc(m.SingleReplicaLabels, encoding.IsShardLabel) {
		invariants.Failf("the IDs of a sharded block omit a shard label among %q", m.SingleReplicaLabels)
	}
	m.SingleReplica = ""
	if len(replicas) == 1 {
		m.SingleReplica = replicas[0]
	}
	return &m
}

// mergeKinds adds src to dst. Of two kinds, it keeps the one that promises less about the metric's distributions.
func mergeKinds(dst, src map[string]block.AggregateKind) {
	for metric, kind := range src {
		// From most to least, the order is KindExact, KindRounded, and then the kinds without a distribution. A writer
		// records KindExact, the zero value, by leaving the metric out, so this also adds the metrics that dst lacks.
		if known := dst[metric]; known == block.KindExact || known == block.KindRounded {
			dst[metric] = kind
		}
	}
}
