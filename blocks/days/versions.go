package days

import (
	"context"
	"errors"
	"slices"

	"github.com/varvedb/varve/blocks/columns"
	"github.com/varvedb/varve/blocks/levels"
)

// Samples may come for a day of which others have expired. Then a series may be in two versions of a level: in the old
// one, and in the one that is made of the late samples. Nobody knows which samples both have. So of each window, the
// version with more samples counts, or else the new one.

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

// version tells the versions of a series apart. HA twins that were never merged are versions, too.
func (r rowsToCopy) version() [2]int { return [2]int{r.day, int(r.Row)} }

// hasHistograms tells whether the rows are those of native histograms.
func (r rowsToCopy) hasHistograms() bool { return r.cursor.of.Scale == columns.Chunks }

// joinVersions is copyRows for a series that several versions of a day have.
func (w *levelCopier) joinVersions(part *parts, all []rowsToCopy) error {
	if all[0].hasHistograms() {
		return w.joinHistograms(part, all)
	}
	read := make([]*gathered, len(all))
	best := fullest{}
	for i, of := range all {
		read[i] = newGathered(of.cursor.of.Kind)
		if err := read[i].read(of); err != nil {
			return err
		}
		if read[i].kind.Rows == columns.Windows {
			best.add(of.version(), read[i])
		}
	}
	for i, of := range all {
		g := read[i]
		if g.kind.Rows == columns.Values {
			g.thin(best.samplesOf(of.version()))
		}
		for row, t := range g.numbers[0] {
			if g.kind.Rows == columns.Samples { // of an edge
				t = levels.EndOf(t, w.m.Window)
			}
			counts := best[t].version == of.version()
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
		joined = levels.Fullest(joined, more, w.m.Window)
	}
	return part.points(all[0].ID, w.rows[all[0].ID], joined)
}

// fullest says which version of each window counts, by the time of its row.
type fullest map[int64]struct {
	version [2]int
	samples int64
}

func (f fullest) add(version [2]int, windows *gathered) {
	for row, n := range windows.counts() {
		t := windows.numbers[0][row]
		if best, ok := f[t]; !ok || n > best.samples {
			best.version, best.samples = version, n
			f[t] = best
		}
	}
}

// samplesOf returns how many samples of a version count, without the one at midnight.
func (f fullest) samplesOf(version [2]int) (n int64) {
	for t, best := range f {
		if best.version == version && t == levels.End(t) {
			n += best.samples
		}
	}
	return n
}

// thin lowers all counts of a day's values in proportion, so that they stand for no more than so many samples.
func (g *gathered) thin(most int64) {
	counts, all := g.counts(), int64(0)
	if times := g.numbers[0]; len(times) > 0 && times[0] != levels.End(times[0]) {
		counts = counts[1:] // the sample at midnight goes with its window
	}
	for _, n := range counts {
		all += n
	}
	for i, before := 0, int64(0); all > most && i < len(counts); i++ {
		after := before + counts[i]
		counts[i], before = after*most/all-before*most/all, after
	}
}

// insert copies a row to its place in time.
func (g *gathered) insert(from *gathered, row int) {
	at, _ := slices.BinarySearch(g.numbers[0], from.numbers[0][row]+1)
	for c := range g.numbers {
		g.numbers[c] = slices.Insert(g.numbers[c], at, from.numbers[c][row])
	}
}
