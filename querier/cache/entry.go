package cache

import (
	"slices"
	"time"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/steps"
)

// key identifies the queries that have the same result at any step that they share.
type key struct {
	scope, query    string
	step, lookback  time.Duration
	phase           int64 // the timestamp of any step modulo the step, in ms
	startTimestamps bool
}

// entry holds the result of a run of steps. It is immutable.
// Each hour of samples has a version that changes with its data. A cached step is valid only while the hours that it
// reads keep their versions; see package versions.
type entry struct {
	steps    plan.Steps
	versions versions.Hours // from before the steps were evaluated
	// matrix has no labels. They are encoded separately, because they would keep the symbol tables of their blocks alive.
	matrix promql.Matrix
	labels []series.LabelBytes
	notes  []note
	bytes  int64
}

// note holds the annotations of a run of steps. Steps without a note have none.
type note struct {
	steps plan.Steps
	annos annotations.Annotations
	// exact is false if the steps were evaluated along with others, which may have caused some of the annotations.
	// query.complete then evaluates the steps again, unless an exact note has the same annotations.
	exact bool
}

// within returns the part of n that is in r.
func (n note) within(r plan.Steps) (_ note, ok bool) {
	common, ok := intersect(n.steps, r)
	isWhole := common == n.steps
	return note{steps: common, annos: n.annos, exact: n.exact && isWhole}, ok
}

// intersect returns the steps that a and b, which must have the same step and phase, have in common.
func intersect(a, b plan.Steps) (_ plan.Steps, ok bool) {
	common := plan.Steps{Start: max(a.Start, b.Start), End: min(a.End, b.End), Step: a.Step}
	return common, common.Start <= common.End
}

// Approximate heap sizes in bytes, including bookkeeping.
const (
	keyBytes        = 256
	entryBytes      = 256
	annotationBytes = 1024
	seriesBytes     = int64(unsafe.Sizeof(promql.Series{}) + unsafe.Sizeof(series.LabelBytes{}))
	pointBytes      = int64(unsafe.Sizeof(promql.FPoint{}))
)

// newEntry copies the steps r of a result. It returns nil if they take more than maxBytes.
func newEntry(r plan.Steps, v versions.Hours, m promql.Matrix, notes []note, maxBytes int64) *entry {
	m = steps.Trim(m, r)
	e := &entry{steps: r, versions: v, bytes: entryBytes + int64(8*len(v.Values))}
	if steps.ResultBytes(m) > maxBytes {
		return nil
	}

	e.matrix = make(promql.Matrix, len(m))
	e.labels = make([]series.LabelBytes, len(m))
	var buf []byte
	for i, s := range m {
		buf = series.AppendLabels(buf[:0], s.Metric)
		e.labels[i] = slices.Clone(buf)
		e.matrix[i] = promql.Series{Floats: append([]promql.FPoint(nil), s.Floats...)}
		e.bytes += int64(cap(e.labels[i]))
		for _, p := range s.Histograms {
			e.matrix[i].Histograms = append(e.matrix[i].Histograms, promql.HPoint{T: p.T, H: p.H.Copy()})
			e.bytes += int64(p.H.Size())
		}
		e.bytes += seriesBytes + pointBytes*int64(cap(e.matrix[i].Floats)+cap(e.matrix[i].Histograms))
	}

	for _, n := range notes {
		if n, ok := n.within(r); ok && len(n.annos) > 0 {
			e.notes = append(e.notes, n)
			for text := range n.annos {
				e.bytes += annotationBytes + 2*int64(len(text))
			}
		}
	}
	if e.bytes > maxBytes {
		return nil
	}
	return e
}

// result returns the entry's series. The caller must not modify their points.
func (e *entry) result() promql.Matrix {
	m := slices.Clone(e.matrix)
	builder := labels.NewScratchBuilder(16)
	for i := range m {
		m[i].Metric = e.labels[i].Labels(&builder)
	}
	return m
}

// maxEntriesPerKey lets a few dashboards show one query for different times, and keeps lookups short.
const maxEntriesPerKey = 8

// get returns the entry that has the most steps of r, or nil.
func (c *Cache) get(k key, r plan.Steps) (best *entry) {
	entries, _ := c.entries.Get(k)
	most := 0
	for _, candidate := range entries {
		if common, ok := intersect(candidate.steps, r); ok && common.Len() > most {
			best = candidate
			most = common.Len()
		}
	}
	return best
}

// replace removes the entries that have steps of r, and adds the given one, if any. A concurrent call may undo it,
// which costs only time, because every use of an entry checks its versions.
func (c *Cache) replace(k key, r plan.Steps, added ...*entry) {
	old, _ := c.entries.Get(k)
	overlaps := func(o *entry) bool { return o.steps.Start <= r.End && r.Start <= o.steps.End }
	entries := append(added, slices.DeleteFunc(slices.Clone(old), overlaps)...)
	bytes := keyBytes + int64(len(k.scope)+len(k.query))
	if bytes > c.opts.MaxBytes/maxEntryDivisor {
		return
	}

	// Keep as many of the newest entries as fit.
	n := 0
	for _, candidate := range entries {
		if n == maxEntriesPerKey || bytes+candidate.bytes > c.opts.MaxBytes {
			break
		}
		bytes += candidate.bytes
		n++
	}
	if invariants.Enabled {
		checkDisjoint(entries[:n])
	}
	evicted := c.entries.Put(k, slices.Clone(entries[:n]), bytes)
	c.evictions.Add(float64(evicted))
}

// checkDisjoint checks that the entries of a key have no steps in common.
func checkDisjoint(entries []*entry) {
	for i, a := range entries {
		for _, b := range entries[:i] {
			if common, ok := intersect(a.steps, b.steps); ok {
				invariants.Failf("two cache entries have the steps from %d to %d", common.Start, common.End)
			}
		}
	}
}
