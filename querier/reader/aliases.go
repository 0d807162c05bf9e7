package reader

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

// merges reports whether several stored series may make up one series.
func (rd *Reader) merges() bool { return len(rd.Aliases) > 0 || rd.mixedLabels }

// storedSeries identifies a series within a block.
type storedSeries struct {
	metric string
	row    uint32
}

func (rd *Reader) storedAs(s rowRange) storedSeries {
	return storedSeries{rd.sources[s.Source].Metric, s.Row}
}

// assignIDs computes series IDs where there are none, or where aliases must map to the same series.
func (rd *Reader) assignIDs(ctx context.Context) error {
	var hasher encoding.Hasher
	rd.storeIDs = make([]encoding.ID, 0, len(rd.StoreSeries))
	for i, s := range rd.StoreSeries {
		if rd.normalizes(rowRange{Source: ^int32(i)}) {
			rd.storeIDs = append(rd.storeIDs, hasher.ID(rd.Spellings.Normalize(s.Labels())))
		} else {
			rd.storeIDs = append(rd.storeIDs, s.ID())
		}
	}
	for _, s := range rd.sources {
		if !rd.normalizes(s.Series[0]) {
			continue
		}
		ids, err := s.Table.AliasedIDs(ctx, rd.Spellings.Normalization())
		if err != nil {
			return err
		}
		for i := range s.Series {
			s.Series[i].ID = ids[s.Series[i].Row]
		}
		sortByID(s.Series)
	}
	return nil
}

// sortByID sorts the row ranges of one source. New IDs rarely change the locality, so only short runs need sorting.
func sortByID(rows []rowRange) {
	compare := func(a, b rowRange) int {
		if a.ID != b.ID {
			return a.ID.Compare(b.ID)
		}
		return cmp.Compare(a.Row, b.Row)
	}
	for start, end := 0, 0; start < len(rows); start = end {
		for end < len(rows) && rows[end].ID.Locality == rows[start].ID.Locality {
			end++
		}
		if end < len(rows) && rows[end].ID.Locality < rows[start].ID.Locality {
			slices.SortFunc(rows, compare)
			return
		}
		slices.SortFunc(rows[start:end], compare)
	}
}

// sourceAlias returns the alias that s holds, or nil for the queried name.
func (rd *Reader) sourceAlias(s *scan.Source) *alias.Alias {
	i := slices.IndexFunc(rd.Aliases, func(o alias.Alias) bool { return o.Name == s.Metric })
	if i < 0 {
		return nil
	}
	return &rd.Aliases[i]
}

// setFactors makes alias sources convert their values to the queried metric's unit.
func (rd *Reader) setFactors() {
	for _, s := range rd.sources {
		if o := rd.sourceAlias(s); o != nil {
			s.Factor = o.Factor
		}
	}
}

func (rd *Reader) sortByPrecedence(rows []rowRange) {
	slices.SortStableFunc(rows, func(a, b rowRange) int { return rd.rank(a) - rd.rank(b) })
}

// rank orders the stored series that make up a series: the queried metric name first, and then the old label names.
func (rd *Reader) rank(s rowRange) int {
	src := rd.sources[s.Source]
	name := 1 + slices.IndexFunc(rd.Aliases, func(o alias.Alias) bool { return o.Name == src.Metric })
	return 2*name + boolToInt(s.ID != rd.storedID(s))
}

// aliasTolerance is the maximum difference, in ms, at which two aliases are considered to start or end together.
const aliasTolerance = 60_000

// dropDuplicates resolves overlaps between the aggregates in [start, mid), from the preferred name, and those from mid
// on, from another alias. Aggregates cannot be split, so if the samples of two overlap in time, only one is kept. The
// alias wins if its samples end later, or end at the same time and start earlier.
func (w *worker) dropDuplicates(start, mid int, preferred, other storedSeries) {
	if !w.reader.merges() || preferred == other {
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
		w.reader.overlaps.Store(true)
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

// countDuplicates records that n samples of a stored series were dropped in favor of an alias, in the interval that
// ends at end. If the query reads value distributions, the count is kept per day instead.
func (w *worker) countDuplicates(name storedSeries, end, n int64) {
	if w.reader.distributions {
		end = downsample.IntervalEnd(end, plan.DayMillis)
	}
	if w.duplicates == nil {
		w.duplicates = map[storedSeries]map[int64]int64{}
	}
	if w.duplicates[name] == nil {
		w.duplicates[name] = map[int64]int64{}
	}
	w.duplicates[name][end] += n
}

func (rd *Reader) annotateAliases(annos *annotations.Annotations) {
	annos.Merge(rd.annos)
	if rd.overlaps.Load() {
		annos.Add(fmt.Errorf("%w: aliases of %s were merged per downsampling interval; "+
			"set max_source_resolution=0s to merge raw samples", annotations.PromQLInfo,
			cmp.Or(rd.Metric, "DCGM metrics")))
	}
	for _, o := range rd.Aliases {
		if slices.ContainsFunc(rd.sources, func(s *scan.Source) bool { return s.Metric == o.Name }) {
			annos.Add(alias.Annotation(rd.Metric, o.Name))
		}
	}
}
