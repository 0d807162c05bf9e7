package compactor

import (
	"errors"
	"maps"
	"slices"
	"strconv"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
)

// A disposable copy speeds up queries of a 2h range until its day is compacted. At resolution 0 it holds the
// deduplicated samples. Otherwise it holds a projection: the value of each series every five minutes. A masked sample
// is still stored, but hidden by a tombstone. See oracle_test.go for the oracle.

// compareCopies checks that each disposable copy that a query may read has exactly the visible samples of its range.
func (o *oracle) compareCopies(visible map[sample]bool) {
	if len(o.listing.Disposable) == 0 {
		return
	}
	for _, replicaLabels := range [][]string{nil, {"replica"}} { // A querier's flags may differ from the compactor's.
		for _, m := range o.currentCopies(replicaLabels) {
			want := map[sample]bool{}
			for s := range visible {
				if len(replicaLabels) > 0 {
					s.Replica = ""
				}
				// Only an unsharded projection may omit a metric, for having too few series; see build.minProjectedSeries.
				isOmitted := m.Resolution > 0 && m.NumShards() == 1 && !m.Projects(s.Metric)
				if s.in(m.TimeRange()) && !isOmitted {
					want[s] = true
				}
			}
			got := maps.Clone(o.storedInCopy(m))
			maps.DeleteFunc(got, func(s sample, _ bool) bool { return s.isMaskedIn(m) })
			o.check(maps.Equal(got, want), "with replica labels %v, %s has %v, want %v", replicaLabels, m.Name(), got, want)
			if m.Resolution == 0 {
				o.totals["current deduplicated copy"]++
			} else if len(got) > 0 {
				o.totals["current projected copy"]++
			}
		}
	}
}

func (o *oracle) currentCopies(replicaLabels []string) (blocks []*block.Manifest) {
	periods := o.listing.WithoutDroppedReplicas().Periods(catalog.PeriodOptions{ReplicaLabels: replicaLabels})
	for _, p := range periods.Visible(nil).All() {
		blocks = append(blocks, p.Current()...)
		for _, r := range p.Ranges {
			blocks = append(blocks, r.Current()...)
		}
	}
	return slices.DeleteFunc(blocks, func(m *block.Manifest) bool { return !m.Disposable })
}

// checkErasedFromCopies checks that no live or retired copy stores a sample of a deletion that has completed.
func (o *oracle) checkErasedFromCopies(op catalog.Operation) {
	isErased := func(s sample) bool { return o.samples[s] != nil && o.samples[s].maskedBy[op.ID] }
	for _, m := range o.listing.All() {
		if !m.Disposable {
			continue
		}
		for s := range o.storedInCopy(m) {
			o.check(!isErased(s), "%s has completed, but %s still has %v", op, m.Name(), s)
		}
	}
	// For coverage, count the copies that once stored such a sample. o.copies remembers deleted ones too.
	for _, stored := range o.copies {
		if slices.ContainsFunc(slices.Collect(maps.Keys(stored)), isErased) {
			o.totals["erased copy"]++
		}
	}
}

// storedInCopy returns the samples in the files of a copy, including the masked ones.
func (o *oracle) storedInCopy(m *block.Manifest) map[sample]bool {
	if stored, ok := o.copies[m.Name()]; ok {
		return stored
	}
	var stored map[sample]bool
	var err error
	if m.Resolution == 0 {
		stored, err = o.format.read(o.ctx, o, []*block.Manifest{m.WithoutTombstones()})
	} else {
		stored, err = o.readProjection(m.WithoutTombstones())
	}
	o.check(err == nil, "unreadable copy %s: %v", m.Name(), err)
	o.copies[m.Name()] = stored
	return stored
}

// readProjection relies on each sample having a series of its own, and on being in the first five minutes of its range.
func (o *oracle) readProjection(m *block.Manifest) (map[sample]bool, error) {
	reader := scan.NewReader(rangecache.Uncached(&bucket.Client{Bucket: o}), 1<<20, nil)
	found := map[sample]bool{}
	for _, metric := range []string{"x", "rule", "debug", "ha"} {
		req := scan.VectorRequest{Tenant: tenant, Metric: metric, Selectors: [][]*labels.Matcher{nil}, Block: m}
		v, err := reader.Vectors(o.ctx, req)
		if err != nil {
			return nil, err
		}
		ids, idIndex, idErr := v.Column("id")
		replicas, replicaIndex, replicaErr := v.Column("replica")
		// Instant 1 is the end of those five minutes. The label "id" holds the sample's timestamp; see sample.labels.
		present, _, valuesErr := v.Append(1, nil, nil)
		if err := errors.Join(idErr, replicaErr, valuesErr); err != nil {
			return nil, err
		}
		for _, i := range present {
			t, err := strconv.ParseInt(ids[idIndex[i]], 10, 64)
			if err != nil {
				return nil, err
			}
			found[sample{Metric: metric, Replica: replicas[replicaIndex[i]], T: t}] = true
		}
	}
	return found, nil
}
