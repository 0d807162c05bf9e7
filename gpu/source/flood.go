package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// A runaway label can give an input more series than fit in memory beside the head. A read is therefore bounded twice:
// a query that exceeds its memory is repeated in parts, and a table that exceeds Config.MaxReadBytes drops rows of the
// subjects that have the most. A read within both bounds is not affected.

var errFlooded = errors.New("too many series, so some are left out; find the runaway label with varve usage")

// maxDivisions bounds the queries of one read. A flood on one GPU takes about 20.
const maxDivisions = 48

// fillInParts calls run for the scan, and for ever smaller parts of it while those exceed the memory of a query. It
// leaves out a part that cannot be divided further.
func (t *table) fillInParts(ctx context.Context, whole Scan, run func(Scan, *table) error) error {
	err := run(whole, t)
	if !budget.IsExceeded(err) {
		return err
	}

	tooLarge := []Scan{whole}
	divisions := 0
	for _, cut := range t.read.cuts(t.cfg) {
		n := min(len(tooLarge), maxDivisions-divisions)
		divisions += n
		for _, scan := range tooLarge[:n] {
			for _, m := range cut.matchers() {
				// A query that fails retracts all rows, so each part has a table of its own.
				part := &table{
					cfg: t.cfg, read: t.read, cache: t.cache, mu: t.mu, run: t.run, maxBytes: t.maxBytes, isLarge: true,
				}
				switch partErr := run(scan.narrow(m), part); {
				case budget.IsExceeded(partErr):
					tooLarge, err = append(tooLarge, scan.narrow(m)), partErr
				case partErr != nil:
					return partErr
				default:
					t.addPart(part)
				}
			}
		}
		tooLarge = tooLarge[n:]
	}
	if len(tooLarge) == 0 {
		return nil
	}
	// Other queries may have taken the memory, except that of a live step, which has a reserve.
	if series.KindOf(err) != series.Limited && !budget.IsRoutine(ctx) {
		return err
	}
	t.isIncomplete = true
	return nil
}

func (t *table) addPart(part *table) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.isLarge = true
	t.isIncomplete = t.isIncomplete || part.isIncomplete
	for _, r := range part.rows {
		t.addRow(r)
	}
}

// cut divides series by one character of a label's value. That takes no knowledge of the values.
type cut struct {
	label   string
	fromEnd int // 0 is the last character.
}

// cuts returns the ways to divide a read, by the labels that tell its subjects apart.
func (r *Read) cuts(cfg *Config) (cuts []cut) {
	for fromEnd := range 2 {
		for _, name := range slices.Concat(r.Labels.ID, r.Labels.Pod, r.Labels.Job, r.Labels.Namespace, cfg.NodeLabels) {
			if c := (cut{name, fromEnd}); !slices.Contains(cuts, c) {
				cuts = append(cuts, c)
			}
		}
	}
	return cuts
}

// matchers returns matchers of which each series satisfies exactly one.
func (c cut) matchers() (list []*labels.Matcher) {
	// The matchers are only printed, so their patterns need not be compiled.
	add := func(kind labels.MatchType, class string) {
		pattern := fmt.Sprintf(".*[%s]%s", class, strings.Repeat(".", c.fromEnd))
		list = append(list, &labels.Matcher{Type: kind, Name: c.label, Value: pattern})
	}
	// These divide decimal digits, hexadecimal digits and letters about evenly.
	classes := []string{"05afkpuz", "16bglqv", "27chmrw", "38dinsx"}
	for _, class := range classes {
		add(labels.MatchRegexp, class)
	}
	add(labels.MatchNotRegexp, strings.Join(classes, ""))
	return list
}

// memory returns the approximate size of the set and of a row that has it, in bytes.
func (s *LabelSet) memory() int64 {
	const setBytes, labelBytes = 320, 32 // The former includes the entries in the cache.
	return int64(rowBytes + setBytes + len(s.key) + labelBytes*(len(s.labels)+len(s.others)))
}

// trim merges the rows that have the same labels, and then drops those beyond Config.MaxReadBytes. The caller must hold
// t.mu.
func (t *table) trim() {
	limit := cmp.Or(t.cfg.MaxReadBytes, t.labelBytes)
	rows := mergeByKey(t.rows)
	var total int64
	for _, r := range rows {
		total += r.memory()
	}
	if total > limit {
		t.isIncomplete = true
		rows = byPrecedence(rows, t.cfg)
	}

	t.rows, t.points, t.bytes, t.labelBytes = nil, nil, 0, 0
	for _, r := range rows {
		if t.labelBytes+r.memory() > limit {
			break
		}
		r.Points = slices.Clone(r.Points) // Their array also has those of the dropped rows.
		t.rows = append(t.rows, r)
		t.bytes += rowSize(r.LabelSet, r.Points)
		t.labelBytes += r.memory()
	}
}

func mergeByKey(rows []Row) []Row {
	merged := rows[:0]
	positions := make(map[string]int, len(rows))
	for _, r := range rows {
		if i, isRepeated := positions[r.key]; isRepeated {
			merged[i].Points = maxPoints(merged[i].Points, r.Points)
			continue
		}
		positions[r.key] = len(merged)
		merged = append(merged, r)
	}
	return merged
}

// rankedRow is a row with what decides whether a flood displaces it.
type rankedRow struct {
	*Row
	value float64 // The last.
	// The number of better rows of its GPU or workload, and of its node and namespace.
	inSubject, inGroup int
}

// byPrecedence orders rows so that subjects take turns, and so do groups of subjects, whose IDs may be what runs away.
// A flood then displaces only rows of its own subjects and groups. It omits the rows that no subject could use.
//
// A subject prefers its largest values, as in LimitRows, so a new fault precedes a flood of zeros or of a lesser fault.
// A group prefers the rows that were there before the flood.
func byPrecedence(rows []Row, cfg *Config) (ordered []Row) {
	ranked := make([]rankedRow, len(rows))
	for i, r := range rows {
		ranked[i] = rankedRow{Row: &rows[i], value: r.Points[len(r.Points)-1].F}
	}
	slices.SortFunc(ranked, func(a, b rankedRow) int {
		if order := cmp.Or(cmp.Compare(b.value, a.value), cmp.Compare(a.firstRun, b.firstRun)); order != 0 {
			return order
		}
		return byLabels(a.Row, b.Row)
	})
	counts := map[[3]string]int{}
	for i, r := range ranked {
		subject := [3]string{r.ID}
		if r.ID == "" {
			workload := cmp.Or(r.First(r.Labels.Pod), r.First(r.Labels.Job))
			subject = [3]string{r.Node(cfg), r.First(r.Labels.Namespace), workload}
		}
		ranked[i].inSubject = counts[subject]
		counts[subject]++
	}
	ranked = slices.DeleteFunc(ranked, func(r rankedRow) bool { return r.inSubject >= maxSubjectRows })

	seniority := func(r rankedRow) int {
		if r.value == 0 { // Otherwise old zeros would keep out a new fault.
			return math.MaxInt
		}
		return r.firstRun
	}
	slices.SortStableFunc(ranked, func(a, b rankedRow) int {
		return cmp.Or(cmp.Compare(a.inSubject, b.inSubject), cmp.Compare(seniority(a), seniority(b)))
	})
	clear(counts)
	for i, r := range ranked {
		group := [3]string{r.Node(cfg), r.First(r.Labels.Namespace)}
		ranked[i].inGroup = counts[group]
		counts[group]++
	}
	slices.SortStableFunc(ranked, func(a, b rankedRow) int {
		return cmp.Compare(max(a.inSubject, a.inGroup), max(b.inSubject, b.inGroup))
	})
	for _, r := range ranked {
		ordered = append(ordered, *r.Row)
	}
	return ordered
}

// cacheSets makes the rows of a large table share their label sets with other reads. The caller must hold t.mu.
func (t *table) cacheSets() {
	for i, r := range t.rows {
		set := cmp.Or(t.cache.byKey[r.key], r.LabelSet)
		set.run = t.run
		t.cache.byKey[r.key] = set
		t.rows[i].LabelSet = set
	}
}
