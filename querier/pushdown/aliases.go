package pushdown

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier/plan"
)

// This file merges the aggregates of a metric's aliases. Package querier does the same for raw samples. See
// docs/design/deduplication.md.

// assignIDs recomputes series IDs where HA replicas or aliases must map to the same series.
func (e *evaluation) assignIDs(ctx context.Context) (err error) {
	for _, s := range e.sources {
		var ids []encoding.ID
		switch {
		case s.Range().HAReplicas:
			ids, err = s.Table.IDsBy(ctx, fmt.Sprintf("%q %v", e.ReplicaLabels, len(e.Aliases) > 0), e.IDFunc())
		case len(e.Aliases) > 0:
			ids, err = s.Table.AliasedIDs(ctx, alias.RenamedLabels)
		default:
			continue
		}
		if err != nil {
			return err
		}
		for i := range s.Series {
			s.Series[i].ID = ids[s.Series[i].Row]
		}
		slices.SortFunc(s.Series, func(a, b rowRange) int { return cmp.Or(byID(a, b), cmp.Compare(a.Row, b.Row)) })
	}
	return nil
}

// sourceAlias returns the alias that s holds, or nil for the queried name.
func (e *evaluation) sourceAlias(s *scan.Source) *alias.Alias {
	i := slices.IndexFunc(e.Aliases, func(o alias.Alias) bool { return o.Name == s.Metric })
	if i < 0 {
		return nil
	}
	return &e.Aliases[i]
}

// setFactors makes alias sources convert their values to the queried metric's unit.
func (e *evaluation) setFactors() {
	for _, s := range e.sources {
		if o := e.sourceAlias(s); o != nil {
			s.Factor = o.Factor
		}
	}
}

func (e *evaluation) sortByPrecedence(rows []rowRange) {
	rank := func(s rowRange) int {
		return slices.IndexFunc(e.Aliases, func(o alias.Alias) bool { return o.Name == e.sources[s.Source].Metric })
	}
	slices.SortStableFunc(rows, func(a, b rowRange) int { return rank(a) - rank(b) })
}

// aliasTolerance is the maximum difference, in ms, at which two aliases are considered to start or end together.
const aliasTolerance = 60_000

// dropDuplicates resolves overlaps between the aggregates in [start, mid), from the preferred name, and those from mid
// on, from another alias. Aggregates cannot be split, so if the samples of two overlap in time, only one is kept. The
// alias wins if its samples end later, or end at the same time and start earlier.
func (w *worker) dropDuplicates(start, mid int, preferred, other string) {
	if len(w.e.Aliases) == 0 {
		return
	}
	cols, starts := &w.aggregates.Columns, w.aggregates.starts
	counts, firsts, lasts := cols[encoding.Count], cols[encoding.FirstTime], cols[encoding.LastTime]
	w.aggregates.drop(mid, func(i int) bool {
		k, found := slices.BinarySearch(starts[start:mid], starts[i])
		switch k += start; {
		case !found:
			return false
		case counts[i] == 0: // the alias has only a staleness marker here, and the preferred name continues
			return true
		case counts[k] == 0: // the preferred name has only a staleness marker; sort it first, or it would hide the alias
			firsts[k] = starts[k]
			return false
		}
		w.e.overlaps.Store(true)
		if firsts[i] > lasts[k] || lasts[i] < firsts[k] {
			return false
		}
		later, earlier := lasts[i]-lasts[k], firsts[k]-firsts[i]
		if later > aliasTolerance || later >= -aliasTolerance && earlier > aliasTolerance {
			w.countDuplicates(preferred, cols[encoding.Time][k], counts[k])
			counts[k], firsts[k] = 0, starts[k]
			return false
		}
		w.countDuplicates(other, cols[encoding.Time][i], counts[i])
		return true
	})
}

// countDuplicates records that n samples of the named metric were dropped in favor of an alias, in the interval that
// ends at end. If the query reads value distributions, the count is kept per day instead.
func (w *worker) countDuplicates(name string, end, n int64) {
	if w.e.distributions {
		end = downsample.IntervalEnd(end, plan.DayMillis)
	}
	if w.duplicates == nil {
		w.duplicates = map[string]map[int64]int64{}
	}
	if w.duplicates[name] == nil {
		w.duplicates[name] = map[int64]int64{}
	}
	w.duplicates[name][end] += n
}

func (e *evaluation) annotateAliases(annos *annotations.Annotations) {
	if e.overlaps.Load() {
		annos.Add(fmt.Errorf("%w: aliases of %s were merged per downsampling interval; "+
			"set max_source_resolution=0s to merge raw samples", annotations.PromQLInfo, e.Scans[0].Metric))
	}
	for _, o := range e.Aliases {
		if slices.ContainsFunc(e.sources, func(s *scan.Source) bool { return s.Metric == o.Name }) {
			annos.Add(alias.Annotation(e.Scans[0].Metric, o.Name))
		}
	}
}

// preferredRows returns the row range that supplies the result's labels, preferring the queried name.
func (e *evaluation) preferredRows(rows []rowRange) rowRange {
	if len(e.Aliases) == 0 {
		return rows[0]
	}
	for _, s := range rows {
		if s.Source < 0 || e.sourceAlias(e.sources[s.Source]) == nil {
			return s
		}
	}
	return rows[0]
}
