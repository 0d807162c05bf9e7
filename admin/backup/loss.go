package backup

import (
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/mapped"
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
		if missing, err := lacksSamples(ctx, reader, tenant, live, m, metric); missing || err != nil {
			return missing, err
		}
	}
	return false, nil
}

// lacksSamples reports whether m has a sample of a metric that none of the live blocks has.
func lacksSamples(
	ctx context.Context, reader *scan.Reader, tenant string, live blocks, m *block.Manifest, metric string,
) (_ bool, err error) {
	space := mapped.NewSpace("")
	defer space.Close(&err)
	var all []metricSeries // m comes first.
	for _, b := range slices.Concat(blocks{m}, live) {
		s := metricSeries{stored: reader.Metrics(tenant, b, m.From, m.MaxTime()), byHash: mapped.NewMap[uint64, int](space)}
		s.stored.Space = space
		if err := s.load(ctx, metric); err != nil {
			return false, err
		}
		all = append(all, s)
	}

	want := all[0].stored
	for i := range want.Len() { // The stored order is the fastest to read.
		ls, err := want.Labels(i)
		if err != nil {
			return false, err
		}
		var have []replicas.Chunk
		for _, s := range all[1:] {
			if k, ok := s.byHash.Get(ls.Hash()); ok {
				have = append(have, s.stored.Chunks(k)...)
			}
		}
		wanted := replicas.Merge(want.Chunks(i), m.From, m.MaxTime())
		present := replicas.Merge(have, m.From, m.MaxTime())
		if missing, err := lacksTimestamp(present.Iterator(nil), wanted.Iterator(nil)); missing || err != nil {
			return missing, err
		}
	}
	return false, nil
}

// metricSeries finds the series of a metric in a block by their labels. Its IDs may omit a replica label.
type metricSeries struct {
	stored *scan.MetricReader
	byHash *mapped.Map[uint64, int] // Indexes into stored.
}

func (s metricSeries) load(ctx context.Context, metric string) error {
	if err := s.stored.Select(ctx, metric); err != nil {
		return err
	}
	for i := range s.stored.Len() {
		ls, err := s.stored.Labels(i)
		if err != nil {
			return err
		}
		s.byHash.Set(ls.Hash(), i)
	}
	return nil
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
