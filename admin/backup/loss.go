package backup

import (
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/cliutil"
)

// ActionLost is the action of a Change that names data of which no intact copy is known.
const ActionLost = "lost"

// describe names the data of a block for an operator. others are the intact blocks, if m is lost.
func describe(m *block.Manifest, others blocks) string {
	// Such a block has m's range and sources, with nothing expired, but has merged the HA replicas that m kept apart.
	isDeduplicatedCopy := func(o *block.Manifest) bool {
		return o.Supersedes(m) && o.FullyRetained() && m.HasHAReplicas(o.RemovedReplicaLabels)
	}
	// Raw blocks have the resolution 0. If the manifest is corrupt (m.Err), the number of samples is unknown.
	data := "raw samples"
	if res, ok := downsample.ByWidth(m.Resolution); ok {
		data = res.Name + " aggregates"
	} else if m.Err() == nil {
		data = "up to " + cliutil.Plural(int(m.Samples), "raw sample")
	}
	if m.IsRaw() && m.Err() == nil && slices.ContainsFunc(others.at(0), isDeduplicatedCopy) {
		data = "the separate HA replicas, but not the deduplicated samples,"
	}
	return fmt.Sprintf("%s from %s to %s", data, cliutil.Time(m.From), cliutil.Time(m.To))
}

// HasMissingSamples reports whether m, a raw block from u.Adoptable, has a sample that is neither live nor deleted.
//
// Comparing [block.Manifest.Sources] is not enough. A flush that fails just before its commit leaves a complete block
// behind, and the next flush uploads the same samples under a new source.
func (u Unknown) HasMissingSamples(
	ctx context.Context, reader *scan.Reader, tenant string, m *block.Manifest,
) (bool, error) {
	var tombstones []*block.Tombstone
	for _, op := range u.version.Deletions() {
		if op.State == block.TombstoneCanceled || !op.Overlaps(m.TimeRange()) {
			continue
		}
		compiled, err := u.version.Compile(op)
		if err != nil {
			return false, err
		}
		tombstones = append(tombstones, compiled...)
	}
	// Reads skip what attached tombstones mask, so deleted samples do not count as missing.
	m = block.AttachTombstones(blocks{m}, tombstones)[0]

	// at(0) selects the raw blocks. catalog.Live prefers a block with HA replicas to its deduplicated copy.
	live := catalog.Live(u.live.at(0).during(m.TimeRange()))
	for _, metric := range m.MetricNames() {
		want, err := readMetric(ctx, reader, tenant, blocks{m}, metric, m.TimeRange())
		if err != nil {
			return false, err
		}
		have, err := readMetric(ctx, reader, tenant, live, metric, m.TimeRange())
		if err != nil {
			return false, err
		}
		for _, name := range want.names {
			wanted := replicas.Merge(want.chunks[name], m.From, m.MaxTime())
			present := replicas.Merge(have.chunks[name], m.From, m.MaxTime())
			if missing, err := lacksTimestamp(present.Iterator(nil), wanted.Iterator(nil)); missing || err != nil {
				return missing, err
			}
		}
	}
	return false, nil
}

// metricSeries holds the series of a metric by their labels. Samples are read only when a chunk is iterated.
type metricSeries struct {
	names  []string // In the stored order, which is the fastest to read.
	chunks map[string][]replicas.Chunk
}

func readMetric(
	ctx context.Context, reader *scan.Reader, tenant string, from blocks, metric string, tr block.TimeRange,
) (metricSeries, error) {
	found := metricSeries{chunks: map[string][]replicas.Chunk{}}
	builder := labels.NewScratchBuilder(0)
	for _, m := range from {
		stored := reader.Metrics(tenant, m, tr.From, tr.MaxTime())
		if err := stored.Select(ctx, metric); err != nil {
			return metricSeries{}, err
		}
		for i := range stored.Len() {
			ls, err := stored.Labels(i, &builder)
			if err != nil {
				return metricSeries{}, err
			}
			name := ls.String()
			if found.chunks[name] == nil {
				found.names = append(found.names, name)
			}
			found.chunks[name] = append(found.chunks[name], stored.Chunks(i)...)
		}
	}
	return found, nil
}

// lacksTimestamp reports whether want has a sample at a time at which have has none.
func lacksTimestamp(have, want chunkenc.Iterator) (bool, error) {
	for want.Next() != chunkenc.ValNone {
		if have.Seek(want.AtT()) == chunkenc.ValNone || have.AtT() != want.AtT() {
			return true, have.Err()
		}
	}
	return false, want.Err()
}
