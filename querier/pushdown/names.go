package leaves

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
	lineage "github.com/varvedb/varve/pkg/alias"
)

// A metric that was renamed is evaluated on what is stored under all its names: see docs/names.md. Where samples of a
// day are read that has it under several names, the stores merge these. Windows are merged here.

// stored returns the names under which the metric of the leaves may be stored, the one that was asked for first.
func (q *Question) stored() []string {
	all := []string{q.Leaves[0].Metric}
	for _, o := range q.Others {
		all = append(all, o.Name)
	}
	return all
}

// Matchers are those of the selector, for all names.
func (q *Question) Matchers() []*labels.Matcher {
	if len(q.Others) == 0 {
		return slices.Clone(q.Leaves[0].Matchers)
	}
	return lineage.Matchers(q.Leaves[0].Matchers, q.stored())
}

// selectors returns the matchers for each name.
func (q *Question) selectors() [][]*labels.Matcher {
	all := [][]*labels.Matcher{q.Leaves[0].Matchers}
	for _, o := range q.Others {
		all = append(all, q.selectorOf(o.Name))
	}
	return all
}

// selectorOf returns the matchers with another name of the metric.
func (q *Question) selectorOf(name string) []*labels.Matcher {
	isName := func(m *labels.Matcher) bool { return m.Name == labels.MetricName }
	return append(slices.DeleteFunc(slices.Clone(q.Leaves[0].Matchers), isName),
		labels.MustNewMatcher(labels.MatchEqual, labels.MetricName, name))
}

// Expired returns a note if the pieces lack series that have expired. Other names of the metric count if a rule is
// about them: most of these names were never stored.
func (q *Question) Expired(others []lineage.Other) annotations.Annotations {
	var all []*days.Manifest
	for _, p := range q.Pieces {
		all = append(all, p.Manifest)
	}
	notes := days.Notes(all, q.Leaves[0].Matchers)
	if len(notes) == 0 && len(days.Notes(all, q.selectorOf("any"))) == 0 {
		for _, o := range others {
			notes.Merge(days.Notes(all, q.selectorOf(o.Name)))
		}
	}
	return notes
}

// namesIn tells which of these metrics a manifest has.
func namesIn(m *days.Manifest, of []string) (found []string) {
	for _, name := range of {
		if slices.ContainsFunc(m.Data, func(o days.Object) bool {
			_, ok := slices.BinarySearch(o.Metrics, name)
			return ok
		}) {
			found = append(found, name)
		}
	}
	return found
}

// HasOthers tells whether any manifest of these times has the metric under another name.
func HasOthers(others []lineage.Other, have days.Finished, spans []days.Span) bool {
	var names []string
	for _, o := range others {
		names = append(names, o.Name)
	}
	for _, all := range append(slices.Clone(have.Spare), have.Samples) {
		for _, m := range all {
			near := spans[0].From < m.To && m.From < spans[len(spans)-1].To
			if near && len(namesIn(m, names)) > 0 {
				return true
			}
		}
	}
	return false
}

// Identity returns what gives a series its ID. HA twins have the same one, and so have series that differ in labels
// which were renamed with the metric. The function belongs to one goroutine.
func (q *Question) Identity() func(labels.Labels) columns.ID {
	hasher := columns.Hasher{Without: q.Hidden}
	if len(q.Others) == 0 {
		return hasher.ID
	}
	return func(ls labels.Labels) columns.ID { return hasher.ID(lineage.Rename(ls)) }
}

// identify gives the stored series the IDs of Identity, where they have others.
func (e *evaluation) identify(ctx context.Context) (err error) {
	for _, s := range e.sources {
		var ids []columns.ID
		switch {
		case s.Piece().Twins:
			ids, err = s.Table.IDsBy(ctx, fmt.Sprintf("%q %v", e.Hidden, len(e.Others) > 0), e.Identity())
		case len(e.Others) > 0:
			ids, err = s.Table.Renamed(ctx, lineage.Labels)
		default:
			continue
		}
		if err != nil {
			return err
		}
		for i := range s.Found {
			s.Found[i].ID = ids[s.Found[i].Row]
		}
		slices.SortFunc(s.Found, func(a, b stretch) int { return cmp.Or(byID(a, b), cmp.Compare(a.Row, b.Row)) })
	}
	return nil
}

// other returns the name of a source, if it is another one than was asked for.
func (e *evaluation) other(s *days.Source) *lineage.Other {
	i := slices.IndexFunc(e.Others, func(o lineage.Other) bool { return o.Name == s.Metric })
	if i < 0 {
		return nil
	}
	return &e.Others[i]
}

// convert has the sources of other names give their numbers in the unit of the name that was asked for.
func (e *evaluation) convert() {
	for _, s := range e.sources {
		o := e.other(s)
		if o == nil {
			continue
		}
		s.Factor = func(values []int64) float64 {
			if o.MaybePercent && isPercent(values, s.Scale) {
				return o.Factor / 100
			}
			return o.Factor
		}
	}
}

// mayBePercent tells whether a level has values under another name that are too high for its ratios. Such a day is read
// apart from the others of its month, so that the unit is decided for each series and day.
func (q *Question) mayBePercent(p days.Piece) bool {
	return p.Manifest != nil && slices.ContainsFunc(q.Others, func(o lineage.Other) bool {
		return o.MaybePercent && slices.Contains(p.Unlimited, o.Name)
	})
}

// isPercent tells whether values of a series that should be ratios are percent: most of those that can tell decide.
func isPercent(values []int64, scale int) bool {
	ratios, percents := 0, 0
	for _, d := range values {
		switch v := columns.Float(d, scale); {
		case v > 1.5 && v <= 100:
			percents++
		case v > 0 && v != 1 && v <= 1.5:
			ratios++
		}
	}
	return percents > ratios
}

// sortByName sorts the stretches of a level by which name counts first.
func (e *evaluation) sortByName(of []stretch) {
	place := func(s stretch) int {
		return slices.IndexFunc(e.Others, func(o lineage.Other) bool { return o.Name == e.sources[s.Source].Metric })
	}
	slices.SortStableFunc(of, func(a, b stretch) int { return place(a) - place(b) })
}

// apart (ms) is from which distance on the samples of two names end, or begin, at different times.
const apart = 60_000

// dropDoubled keeps one of two windows that have samples of the same time. Windows from begin on are those of the name
// that counts first, and windows from more on those of another name. The other window stays if it goes on for longer,
// or goes on as long and has begun earlier.
func (w *worker) dropDoubled(begin, more int, first, other string) {
	if len(w.e.Others) == 0 {
		return
	}
	of, begins := &w.windows.Of, w.windows.begins
	counts, firsts, lasts := of[columns.Count], of[columns.FirstTime], of[columns.LastTime]
	w.windows.drop(more, func(i int) bool {
		k, found := slices.BinarySearch(begins[begin:more], begins[i])
		switch k += begin; {
		case !found:
			return false
		case counts[i] == 0: // this name has ended, and the other one goes on
			return true
		case counts[k] == 0: // the other way round: the marker is sorted first, where it ends nothing
			firsts[k] = begins[k]
			return false
		}
		w.e.overlaps.Store(true)
		if firsts[i] > lasts[k] || lasts[i] < firsts[k] {
			return false
		}
		if later := lasts[i] - lasts[k]; later > apart || later >= -apart && firsts[k]-firsts[i] > apart {
			w.noteDoubled(first, of[columns.Time][k], counts[k])
			counts[k], firsts[k] = 0, begins[k]
			return false
		}
		w.noteDoubled(other, of[columns.Time][i], counts[i])
		return true
	})
}

// noteDoubled notes how many samples of a name were dropped: by the end of their window, or of their day if values are
// read.
func (w *worker) noteDoubled(name string, end, n int64) {
	if w.e.values {
		end = levels.EndOf(end, dayLength)
	}
	if w.doubled == nil {
		w.doubled = map[string]map[int64]int64{}
	}
	if w.doubled[name] == nil {
		w.doubled[name] = map[int64]int64{}
	}
	w.doubled[name][end] += n
}

// noteNames tells which other names the metric has, of those whose samples were read.
func (e *evaluation) noteNames(notes *annotations.Annotations) {
	if e.overlaps.Load() {
		notes.Add(fmt.Errorf("%w: where a series of %s has several names, these are merged window by window; "+
			"max_source_resolution=0s merges sample by sample", annotations.PromQLInfo, e.Leaves[0].Metric))
	}
	for _, o := range e.Others {
		if slices.ContainsFunc(e.sources, func(s *days.Source) bool { return s.Metric == o.Name }) {
			notes.Add(lineage.Note(e.Leaves[0].Metric, o.Name))
		}
	}
}

// byName puts the stretches of the name that was asked for first: results have their labels.
func (e *evaluation) byName(of []stretch) stretch {
	if len(e.Others) == 0 {
		return of[0]
	}
	for _, s := range of {
		if s.Source < 0 || e.other(e.sources[s.Source]) == nil {
			return s
		}
	}
	return of[0]
}
