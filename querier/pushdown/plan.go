package leaves

import (
	"fmt"
	"slices"
	"sort"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// Spans cuts the time between mint and maxt (Unix ms) at each midnight (UTC), and where the manifests of any list begin
// and end. It leaves out what is in none.
func Spans(have days.Finished, mint, maxt int64) (spans []days.Span) {
	lists := append(slices.Concat(have.Levels, have.Spare), have.Samples)
	var borders []int64
	for _, all := range lists {
		for _, m := range all {
			if m.From > maxt || m.To <= mint {
				continue
			}
			borders = append(borders, m.From, m.To)
			for at := levels.EndOf(m.From+1, dayLength); at < m.To; at += dayLength {
				borders = append(borders, at)
			}
		}
	}
	slices.Sort(borders)
	borders = slices.Compact(borders)
	for i := 1; i < len(borders); i++ {
		of := days.Span{From: borders[i-1], To: borders[i]}
		inOne := slices.ContainsFunc(lists, func(all []*days.Manifest) bool { return covering(all, of) != nil })
		if inOne && of.From <= maxt && of.To > mint {
			spans = append(spans, of)
		}
	}
	return spans
}

// covering returns the manifest that has a whole time, nil if there is none. They are sorted by time, and never
// overlap.
func covering(all []*days.Manifest, of days.Span) *days.Manifest {
	i := sort.Search(len(all), func(i int) bool { return all[i].From > of.From }) - 1
	if i < 0 || all[i].To < of.To {
		return nil
	}
	return all[i]
}

// offer is what there is of one time. All of it shows the same series, and no other manifest shows more.
type offer struct {
	days.Span
	samples *days.Manifest   // nil: they have expired, or the stores have to read them
	levels  []*days.Manifest // from the finest one
	alone   bool             // the levels have series whose samples have expired
	spare   bool             // a level may lack what came late
}

// offer returns what there is of a time. clean tells that columns have all of it, and nothing that is deleted. Else
// only the stores read it right, but they read no levels.
func (q *Question) offer(have days.Finished, s days.Span, clean bool) offer {
	o, selectors := offer{Span: s}, q.selectors()
	var best *days.Manifest // it shows most series
	expired := slices.ContainsFunc(selectors, func(of []*labels.Matcher) (is bool) {
		best, is = have.Expired(s, of)
		return is
	})
	covers := func(m, other *days.Manifest) bool {
		return !slices.ContainsFunc(selectors, func(of []*labels.Matcher) bool { return !m.Covers(other, of) })
	}
	exceeds := func(m, other *days.Manifest) bool {
		return covers(m, other) &&
			slices.ContainsFunc(selectors, func(of []*labels.Matcher) bool { return m.Exceeds(other, of) })
	}
	if !expired {
		best = &days.Manifest{}
	}
	var spare []*days.Manifest
	for i := range have.Levels {
		m := covering(have.Levels[i], s)
		if m == nil || !clean {
			m = covering(have.Spare[i], s)
			spare = append(spare, m)
		}
		// A damaged month may have any of its days. But each day that it has keeps a manifest of samples.
		if m == nil || m.Window < 0 && best == nil || !slices.ContainsFunc(selectors, m.Shows) {
			continue
		}
		if o.levels = append(o.levels, m); best == nil || exceeds(m, best) {
			best, o.alone = m, true
		}
	}
	o.levels = slices.DeleteFunc(o.levels, func(m *days.Manifest) bool {
		return !covers(m, best) || o.alone && exceeds(best, m)
	})
	sure := slices.DeleteFunc(slices.Clone(o.levels), func(m *days.Manifest) bool { return slices.Contains(spare, m) })
	if o.spare = o.alone && len(sure) == 0; !o.spare {
		o.levels = sure
	}
	// The stores merge the samples of a metric that has several names.
	if m := covering(have.Samples, s); m != nil && clean && !o.alone && len(namesIn(m, q.stored())) < 2 {
		o.samples = m
	}
	return o
}

// NeedsLevels tells whether, in any of these times, levels have series whose samples have expired. The engine cannot
// take the place of the leaves then.
func (q *Question) NeedsLevels(have days.Finished, spans []days.Span) bool {
	return slices.ContainsFunc(spans, func(s days.Span) bool { return q.offer(have, s, true).alone })
}

// Plan chooses the pieces that are read of the times that Spans has returned: of each the coarsest level from which the
// leaves have the same values as from the samples. Of the clean times columns have all samples, and no deleted ones. It
// returns what the answer has to say of its accuracy.
func (q *Question) Plan(have days.Finished, spans, clean []days.Span) (notes annotations.Annotations) {
	offers := make([]offer, len(spans))
	alone, histograms, matchers := false, false, q.Matchers()
	for i, s := range spans {
		offers[i] = q.offer(have, s, slices.Contains(clean, s))
		alone = alone || offers[i].alone
		histograms = histograms ||
			slices.ContainsFunc(offers[i].levels, func(m *days.Manifest) bool { return m.HasHistograms(matchers) })
	}
	choose := q.windows
	switch {
	case histograms:
		q.Leaves, choose = lowestOf(q.Leaves), q.histograms
	case q.readsValues(offers):
		choose = q.values
	}
	var chosen []days.Piece
	for _, o := range offers {
		if p := choose(o); p.Manifest != nil {
			p.Twins = p.Apart(q.Hidden)
			chosen = append(chosen, p)
			q.notePiece(&notes, p, o)
		}
	}
	if !alone && !q.pays(chosen) {
		chosen, notes = nil, nil
		for _, o := range offers {
			chosen = append(chosen, days.Piece{Span: o.Span, Manifest: o.samples})
		}
	}
	q.Pieces = nil
	needed := q.columnsFor(chosen)
	for i, p := range chosen {
		if p.Columns = needed; p.Hours {
			p.Columns = slices.Compact(slices.Sorted(slices.Values(slices.Concat(needed, hourColumns))))
		}
		if p.Manifest != nil && i > 0 && (q.mayBePercent(p) || q.mayBePercent(chosen[i-1])) {
			q.Pieces = append(q.Pieces, p)
		} else {
			q.Pieces = join(q.Pieces, p)
		}
	}
	return notes
}

// notePiece notes what makes an answer from a piece less than exact, apart from coarse ranges.
func (q *Question) notePiece(notes *annotations.Annotations, p days.Piece, of offer) {
	l := q.Leaves[0]
	if of.spare {
		notes.Add(fmt.Errorf("%w: samples of %s have expired, and some windows that stand for them are older than "+
			"late samples, a deletion or a change of --ha.replica-labels", annotations.PromQLInfo, days.Selector(l.Matchers)))
	}
	if p.Twins {
		notes.Add(fmt.Errorf("%w: HA twins of %s were not merged before their samples expired: of each window, the twin "+
			"with most samples counts", annotations.PromQLInfo, days.Selector(l.Matchers)))
	}
	if !p.Values {
		return
	}
	if p.Hours {
		notes.Add(fmt.Errorf("%w: where a range begins or ends within a day (UTC), its share of the time that %s was above "+
			"or below a limit is estimated from windows of 1h", annotations.PromQLInfo, l.Metric))
	}
	if l.timeAbove() {
		notes.Add(fmt.Errorf("%w: how long %s was above or below a limit is counted from the samples of whole days, "+
			"not by the steps of the subquery; max_source_resolution=0s does that", annotations.PromQLInfo, l.Metric))
	}
	if q.hasForm(p.Manifest, days.Estimated) {
		notes.Add(fmt.Errorf("%w: on some days, late samples of %s overlap with expired ones: how often it had which "+
			"value is an estimate there", annotations.PromQLInfo, l.Metric))
	}
	if q.hasForm(p.Manifest, days.Rounded) {
		notes.Add(fmt.Errorf("%w: the values that %s had on whole days are rounded, by 0.13 %% at most; "+
			"max_source_resolution=0s reads all samples", annotations.PromQLInfo, l.Metric))
	}
}

// hasForm tells whether a level has the metric in a form, under any of its names.
func (q *Question) hasForm(m *days.Manifest, f days.Form) bool {
	return slices.ContainsFunc(q.stored(), func(name string) bool { return m.Form(name) == f })
}

// PlanSamples returns from which manifests the samples of these times are read.
func PlanSamples(have []*days.Manifest, spans []days.Span) (pieces []days.Piece) {
	for _, s := range spans {
		pieces = join(pieces, days.Piece{Span: s, Manifest: covering(have, s)})
	}
	return pieces
}

// windows chooses the coarsest level that is exact, else the samples, else the finest level.
func (q *Question) windows(o offer) days.Piece {
	if slices.ContainsFunc(q.Leaves, func(l *Leaf) bool { return !l.windowed() }) {
		return days.Piece{Span: o.Span, Manifest: o.samples}
	}
	for _, m := range slices.Backward(o.levels) {
		level, known := levels.Of(m.Window)
		if !known { // it is damaged, and who reads it gets the error
			return days.Piece{Span: o.Span, Manifest: m}
		}
		if exact, edges := exactly(q.Leaves, level, o.Span); exact && !(edges && m.Apart(q.Hidden)) {
			return days.Piece{Span: o.Span, Manifest: m, Edges: edges}
		}
	}
	if o.alone {
		return days.Piece{Span: o.Span, Manifest: o.levels[0], Coarse: true}
	}
	return days.Piece{Span: o.Span, Manifest: o.samples}
}

// columnsFor returns the columns of windows that the leaves need of these pieces, sorted.
func (q *Question) columnsFor(pieces []days.Piece) (all []columns.Column) {
	var need [columns.ColumnCount]bool
	add := func(when bool, of ...columns.Column) {
		for _, c := range of {
			need[c] = need[c] || when
		}
	}
	for _, p := range pieces {
		if p.Manifest == nil || p.Window == 0 || p.Histograms {
			continue
		}
		for _, l := range q.Leaves {
			add(!p.Values, columns.Count)
			add(!p.Values, needs[l.selector().function()]...)
			add(!p.Values && p.Coarse && l.bare(), columns.First)
		}
		add(!p.Values && p.Coarse, columns.FirstTime, columns.LastTime)
		add(p.Edges, columns.Last, columns.LastTime) // the last sample of an edge is that of its window
		add(p.Twins, columns.Count)
		// Names are merged, and units are decided, by these.
		add(len(q.Others) > 0, columns.Count, columns.FirstTime, columns.LastTime, columns.Max)
		for name := range p.Impossible {
			add(q.Leaves[0].Metric == "" || slices.Contains(q.stored(), name), columns.Impossible)
		}
	}
	for c, needed := range need {
		if needed {
			all = append(all, columns.Column(c))
		}
	}
	return all
}

// join appends a piece, if it has a manifest. It becomes part of the one before if both are in the same files.
func join(pieces []days.Piece, p days.Piece) []days.Piece {
	if p.Manifest == nil {
		return pieces
	}
	if n := len(pieces); n > 0 && pieces[n-1].Span.To == p.Span.From && readAlike(pieces[n-1], p) {
		last, both := &pieces[n-1], p.Manifest
		if last.Manifest != p.Manifest {
			both = last.Join(p.Manifest)
		}
		if both != nil {
			last.Manifest, last.Span.To, last.Edges = both, p.Span.To, last.Edges || p.Edges
			return pieces
		}
	}
	return append(pieces, p)
}

func readAlike(a, b days.Piece) bool {
	return a.Coarse == b.Coarse && a.Hours == b.Hours && a.Twins == b.Twins
}

// exactly tells whether leaves have the same values from a level of some time as from the samples, and whether they
// need the samples at the edges of windows for that.
func exactly(of []*Leaf, level levels.Level, s days.Span) (exact, edges bool) {
	var lowest []*Leaf
	for _, l := range of {
		lowest = append(lowest, l.selector())
	}
	return whole(lowest, level.Width, level.Edge, s)
}

// whole tells whether no range of a leaf begins or ends within a window, in some time. edges tells that ranges begin in
// the last part of windows that is an edge.
func whole(of []*Leaf, width, edge int64, s days.Span) (exact, edges bool) {
	for _, l := range of {
		ends := eachBetween(l.Grid, l.offset, s, width, func(end int64) bool { return end%width == 0 })
		if !ends {
			return false, false
		}
		if l.Call == nil {
			continue
		}
		begins := eachBetween(l.Grid, l.offset+l.window, s, width, func(begin int64) bool {
			rest := levels.EndOf(begin, width) - begin
			edges = edges || rest > 0
			return rest <= edge
		})
		if !begins {
			return false, false
		}
	}
	return true, edges
}

// eachBetween tells whether f is true for the times so long before each step that lie in a span. Where all steps are
// multiples of a width apart, one stands for all.
func eachBetween(g Grid, before int64, s days.Span, width int64, f func(t int64) bool) bool {
	for step := g.first(s.From + before); step < g.steps(); step++ {
		t := g.at(step) - before
		if t >= s.To {
			return true
		}
		if !f(t) {
			return false
		}
		if g.Step%width == 0 {
			return true
		}
	}
	return true
}

// pays tells whether two thirds of the time that has anything are read from levels. Else the samples alone are faster:
// beside windows, each sample becomes a window of its own.
func (q *Question) pays(pieces []days.Piece) bool {
	if len(pieces) == 0 {
		return false
	}
	mint, maxt := q.Span()
	windows, samples := int64(0), min(max(0, maxt-pieces[len(pieces)-1].Span.To), dayLength) // the day that goes on
	for _, p := range pieces {
		if length := min(p.Span.To, maxt+1) - max(p.Span.From, mint); p.Window > 0 {
			windows += length
		} else {
			samples += length
		}
	}
	return windows > 2*samples
}
