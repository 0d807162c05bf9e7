package days

import (
	"context"
	"errors"
	"slices"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
)

// Samples may come for a day of which others have expired. Then a series may be in two versions of a level: in the old
// one, and in the one that is made of the late samples. Nobody knows which samples both have. So of each window, the
// version with more samples counts, or else the old one.

// versionsThatCount drops the old rows of series whose samples are all there. Rows are sorted by series and version.
func (w *levelCopier) versionsThatCount(
	ctx context.Context, metric string, all []rowsToCopy,
) (kept []rowsToCopy, err error) {
	var whole []bool // by row of the new version; nil: all
	if i := slices.IndexFunc(all, func(of rowsToCopy) bool { return of.day == 0 }); i >= 0 {
		if whole, err = all[i].cursor.of.Table.passing(ctx, nil, w.in.Days[0].missing(named(metric))); err != nil {
			return nil, err
		}
	}
	var first rowsToCopy // of the series
	for i, of := range all {
		if i == 0 || of.ID != first.ID {
			first = of
		}
		if of.day == 0 || first.day > 0 || whole != nil && !whole[first.Row] {
			kept = append(kept, of)
		}
	}
	mixed := func(of rowsToCopy) bool { return of.hasHistograms() != kept[0].hasHistograms() }
	if slices.ContainsFunc(kept, mixed) {
		return nil, errors.New("late samples and the windows of expired ones are not both floats, or both native " +
			"histograms; the late samples stay as they are until somebody deletes them")
	}
	return kept, nil
}

// hasHistograms tells whether the rows are those of native histograms.
func (r rowsToCopy) hasHistograms() bool { return r.cursor.of.Scale == columns.Chunks }

// joinVersions is copyRows for a series that several versions of a day have.
func (w *levelCopier) joinVersions(part *parts, all []rowsToCopy) error {
	if all[0].hasHistograms() {
		return w.joinHistograms(part, all)
	}
	read, best := make([]*gathered, len(all)), fullest{}
	values := make([][]*int64, len(w.in.Days)) // by version: how many samples have each value
	for i, of := range all {
		read[i] = newGathered(of.cursor.of.Kind)
		if err := read[i].read(of); err != nil {
			return err
		}
		if read[i].kind.Rows == columns.Windows {
			best.add(of.day, read[i])
		}
		for row, t := range read[i].numbers[0] {
			if read[i].kind.Rows == columns.Values && t == levels.End(t) { // the sample at midnight goes with its window
				values[of.day] = append(values[of.day], &read[i].counts()[row])
			}
		}
	}
	if !best.share(values) && w.m.Forms[part.metric] != Counter {
		w.m.Forms[part.metric] = Estimated
	}
	for i, of := range all {
		g := read[i]
		for row, t := range g.numbers[0] {
			if g.kind.Rows == columns.Samples { // of an edge
				t = levels.EndOf(t, w.m.Window)
			}
			counts := best[t].version == of.day
			if g.kind.Rows == columns.Values && t == levels.End(t) {
				counts = g.counts()[row] > 0
			}
			if counts {
				w.gatheredOf(g.kind).insert(g, row)
			}
		}
	}
	return nil
}

func (w *levelCopier) joinHistograms(part *parts, all []rowsToCopy) error {
	var joined []levels.Point
	for _, of := range all {
		more, err := of.cursor.Histograms(*of.Stretch, nil)
		if err != nil {
			return err
		}
		joined = levels.Fullest(more, joined, w.m.Window)
	}
	return part.points(all[0].ID, w.rows[all[0].ID], joined)
}

// fullest says which version of each window counts, by the time of its row.
type fullest map[int64]struct {
	version int
	samples int64
}

func (f fullest) add(version int, windows *gathered) {
	for row, n := range windows.counts() {
		t := windows.numbers[0][row]
		if best, ok := f[t]; !ok || n >= best.samples {
			best.version, best.samples = version, n
			f[t] = best
		}
	}
}

// share lowers the counts of a day's values, by version, so that each sample counts once. That is exact if one version
// has all samples, or if each version counts as a whole or not at all. Else it lowers them in proportion.
func (f fullest) share(counts [][]*int64) (exact bool) {
	has, keeps, all := make([]int64, len(counts)), make([]int64, len(counts)), int64(0)
	for t, best := range f {
		if t == levels.End(t) {
			keeps[best.version], all = keeps[best.version]+best.samples, all+best.samples
		}
	}
	for version, of := range counts {
		for _, n := range of {
			has[version] += *n
		}
	}
	if only := slices.Index(has, all); only >= 0 && !slices.Contains(keeps, all) {
		clear(keeps)
		keeps[only] = all
	}
	exact = true
	for version, of := range counts {
		has, keeps, before := has[version], keeps[version], int64(0)
		for i := 0; has > keeps && i < len(of); i++ {
			after := before + *of[i]
			*of[i], before, exact = after*keeps/has-before*keeps/has, after, exact && keeps == 0
		}
	}
	return exact
}

// insert copies a row to its place in time.
func (g *gathered) insert(from *gathered, row int) {
	at, _ := slices.BinarySearch(g.numbers[0], from.numbers[0][row]+1)
	for c := range g.numbers {
		g.numbers[c] = slices.Insert(g.numbers[c], at, from.numbers[c][row])
	}
}
