package querier

import (
	"context"
	"errors"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	lineage "github.com/varvedb/varve/pkg/alias"
)

// A metric that was renamed is shown under each of its names with the samples of all of them: docs/names.md. Only the
// engine sees that. All else (columns, remote reads, lists of series and labels) has the names that are stored.

type storedNamesKey struct{}

// storedNames returns a context whose query sees samples under the names that they were stored with.
func storedNames(ctx context.Context) context.Context {
	return context.WithValue(ctx, storedNamesKey{}, true)
}

// otherNames returns the metric that matchers name, and its other names, if samples of these are to be shown, too.
func (f *fanout) otherNames(ctx context.Context, matchers []*labels.Matcher) (metric string, others []lineage.Other) {
	if stored, _ := ctx.Value(storedNamesKey{}).(bool); stored {
		return "", nil
	}
	for _, m := range matchers {
		if m.Name == labels.MetricName {
			if m.Type != labels.MatchEqual || metric != "" {
				return "", nil
			}
			metric = m.Value
		}
	}
	return metric, f.names.Others(metric)
}

// hasOtherNames tells whether there are samples between mint and maxt (Unix ms) of the metric that matchers name, but
// under another name. It knows that from lists of metrics, so these may be samples of other series, or of the same day.
func (f *fanout) hasOtherNames(ctx context.Context, mint, maxt int64, matchers []*labels.Matcher) bool {
	_, others := f.otherNames(ctx, matchers)
	if len(others) == 0 {
		return false
	}
	stores := f.samples(mint, maxt)
	defer stores.Close()
	found, _, err := stores.lazyQuerier.LabelValues(ctx, labels.MetricName, nil, lineage.Matchers(nil, namesOf(others))...)
	return err != nil || len(found) > 0 // the engine meets that error, too
}

func namesOf(all []lineage.Other) (names []string) {
	for _, n := range all {
		names = append(names, n.Name)
	}
	return names
}

// namesQueryable shows the engine metrics under all their names.
type namesQueryable struct{ f *fanout }

// Querier implements storage.Queryable.
func (n namesQueryable) Querier(mint, maxt int64) (storage.Querier, error) {
	return n.f.named(mint, maxt), nil
}

// named reads samples between mint and maxt (Unix ms) of metrics under all their names.
func (f *fanout) named(mint, maxt int64) *namesQuerier {
	return &namesQuerier{sampleQuerier: f.samples(mint, maxt)}
}

type namesQuerier struct {
	*sampleQuerier
	wide []*sampleQuerier // of metrics with samples under several names
}

// Close implements storage.Querier.
func (q *namesQuerier) Close() error {
	errs := []error{q.sampleQuerier.Close()}
	for _, w := range q.wide {
		errs = append(errs, w.Close())
	}
	return errors.Join(errs...)
}

// Select implements storage.Querier.
func (q *namesQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	metric, others := q.f.otherNames(ctx, matchers)
	if len(others) == 0 || hints == nil {
		return q.sampleQuerier.Select(ctx, sorted, hints, matchers...)
	}
	names := append([]lineage.Other{{Name: metric, Factor: 1}}, others...)
	matchers = lineage.Matchers(matchers, namesOf(names))
	return &namesSet{
		SeriesSet: q.sampleQuerier.Select(ctx, sorted, hints, matchers...),
		q:         q, names: names, start: hints.Start, end: hints.End, sorted: sorted,
		at: -1, noted: make([]bool, len(names)),
		widen: func() storage.SeriesSet {
			around := *hints
			around.Start, around.End = lineage.Around(hints.Start, hints.End, others)
			wide := q.f.samples(around.Start, around.End)
			q.wide = append(q.wide, wide)
			return wide.Select(ctx, false, &around, matchers...)
		},
	}
}

// namesSet makes one series of those in a set that differ in the name of the metric only. It reads all of the set with
// the first step.
type namesSet struct {
	storage.SeriesSet
	q          *namesQuerier
	names      []lineage.Other // the first one was asked for
	start, end int64           // Unix ms: what is shown
	sorted     bool
	widen      func() storage.SeriesSet // reads what is around that, too

	read  bool
	all   []storage.Series
	at    int
	noted []bool // the names of which notes tell
	notes annotations.Annotations
}

// Next implements storage.SeriesSet.
func (s *namesSet) Next() bool {
	if !s.read {
		s.read = true
		if s.readAll(); s.SeriesSet.Err() == nil && slices.ContainsFunc(s.all, s.isOther) {
			s.SeriesSet = s.widen()
			s.readAll()
			s.join()
		}
	}
	s.at++
	return s.at < len(s.all) && s.SeriesSet.Err() == nil
}

// At implements storage.SeriesSet.
func (s *namesSet) At() storage.Series { return s.all[s.at] }

// Warnings implements storage.SeriesSet.
func (s *namesSet) Warnings() annotations.Annotations {
	var all annotations.Annotations
	all.Merge(s.SeriesSet.Warnings())
	return all.Merge(s.notes)
}

func (s *namesSet) readAll() {
	s.all = nil
	for s.SeriesSet.Next() {
		s.all = append(s.all, s.SeriesSet.At())
	}
}

func (s *namesSet) isOther(one storage.Series) bool {
	return one.Labels().Get(labels.MetricName) != s.names[0].Name
}

// join makes one series of those that are the same but for the name. They come in the order of the names.
func (s *namesSet) join() {
	var joined []storage.Series
	of := map[string]*namedSeries{}
	for i, name := range s.names {
		for _, one := range s.all {
			ls := one.Labels()
			if ls.Get(labels.MetricName) != name.Name {
				continue
			}
			key := lineage.Identity(ls)
			if of[key] == nil {
				if i > 0 {
					ls = labels.NewBuilder(ls).Set(labels.MetricName, s.names[0].Name).Labels()
				}
				of[key] = &namedSeries{labels: ls, now: s.q.now}
				joined = append(joined, of[key])
			}
			of[key].names = append(of[key].names, lineage.Named{Other: name, Samples: one})
			if i > 0 && !s.noted[i] {
				s.noted[i] = s.note(name.Name, one)
			}
		}
	}
	s.all = joined
	if s.sorted {
		slices.SortFunc(s.all, func(a, b storage.Series) int { return labels.Compare(a.Labels(), b.Labels()) })
	}
}

// note tells of another name, if the series has a value under it in the time that is shown.
func (s *namesSet) note(name string, one storage.Series) bool {
	it := one.Iterator(nil)
	for kind := it.Seek(s.start); kind != chunkenc.ValNone && it.AtT() <= s.end; kind = it.Next() {
		if kind == chunkenc.ValFloat {
			if _, v := it.At(); value.IsStaleNaN(v) {
				continue
			}
		}
		s.notes.Add(lineage.Note(s.names[0].Name, name))
		return true
	}
	return false
}

// namedSeries is what is stored of a series under several names.
type namedSeries struct {
	labels labels.Labels
	names  []lineage.Named // the first one counts most
	now    int64           // Unix ms
}

// Labels implements storage.Series.
func (n *namedSeries) Labels() labels.Labels { return n.labels }

// Iterator implements storage.Series.
func (n *namedSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if first := n.names[0]; len(n.names) == 1 && first.Factor == 1 && !first.MaybePercent {
		return first.Samples.Iterator(it)
	}
	return lineage.Merge(it, n.names, n.now)
}
