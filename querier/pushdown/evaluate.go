package leaves

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/days"
	columns "github.com/varvedb/varve/blocks/encoding"
	lineage "github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/series"
)

// Grid are the steps of an evaluation, in Unix ms. An instant query has one.
type Grid struct{ Start, End, Step int64 }

func (g Grid) steps() int        { return int((g.End-g.Start)/g.Step) + 1 }
func (g Grid) at(step int) int64 { return g.Start + int64(step)*g.Step }

// first returns the first step at or after a time.
func (g Grid) first(t int64) int {
	if t <= g.Start {
		return 0
	}
	return int((t - g.Start + g.Step - 1) / g.Step)
}

// Question are leaves and what they are to be evaluated on. They have the same matchers, so each sample is read once
// for all of them.
type Question struct {
	Leaves []*Leaf
	Tenant string
	Pieces []days.Piece // by time
	Live   []Live       // what is not in them
	// Others are other names under which the metric is stored, too.
	Others []lineage.Other
	// Hidden are labels that no result has: those that tell HA twins apart.
	Hidden []string
	// MaxSamples bounds the values that are held in memory at one time.
	MaxSamples int64
}

// ErrUnable says that a leaf has to be evaluated by the engine itself.
var ErrUnable = errors.New("this is no question for columns")

// Evaluate returns, for each leaf, its value at each step, by the labels of the results. Where a result ends, a stale
// marker follows.
func Evaluate(ctx context.Context, r *days.Reader, q Question) ([][]promql.Series, annotations.Annotations, error) {
	mint, maxt := q.Span()
	sources, err := r.Sources(ctx, q.Tenant, q.Matchers(), q.Pieces, mint, maxt, true)
	if err != nil {
		return nil, nil, err
	}
	e := &evaluation{Question: q, r: r, sources: sources}
	for _, p := range q.Pieces {
		if p.Window > 0 {
			e.columns, e.level, e.values, e.histograms = p.Columns, p.Manifest, p.Values, p.Histograms
			e.coarse = e.coarse || p.Coarse
		}
	}
	if !e.histograms && slices.ContainsFunc(sources, func(s *days.Source) bool { return s.Scale == columns.Chunks }) {
		return nil, nil, ErrUnable // the engine reads all samples of histograms as fast
	}
	if err := e.identify(ctx); err != nil {
		return nil, nil, err
	}
	e.convert()
	tasks := e.tasks(runtime.GOMAXPROCS(0))
	workers := make([]*worker, min(runtime.GOMAXPROCS(0), len(tasks)))
	group, groupCtx := errgroup.WithContext(ctx)
	var next atomic.Int64
	for i := range workers {
		w := newWorker(groupCtx, e)
		workers[i] = w
		defer w.close()
		group.Go(func() (err error) {
			defer func() {
				if p := recover(); p != nil { // functions of the engine refuse an argument like this
					err = fmt.Errorf("evaluate %s on columns: %v", q.Leaves[0].Metric, p)
					if _, bug := p.(runtime.Error); !bug {
						err = series.Errorf(series.Invalid, "%v", p)
					}
				}
			}()
			for {
				i := int(next.Add(1)) - 1
				if i >= len(tasks) {
					return w.nameSingle()
				}
				if err := w.task(tasks[i]); err != nil {
					return err
				}
			}
		})
	}
	if err := group.Wait(); err != nil {
		return nil, nil, err
	}
	return e.result(workers)
}

// metric returns the name of the metric of a series.
func (e *evaluation) metric(s stretch) string {
	if len(e.Others) > 0 {
		return e.Leaves[0].Metric
	}
	if s.Source < 0 {
		return e.Live[^s.Source].Labels.Get(labels.MetricName)
	}
	return e.sources[s.Source].Metric
}

type evaluation struct {
	Question
	r       *days.Reader
	sources []*days.Source
	held    atomic.Int64 // values in memory

	columns    []columns.Column // of windows, if any are read
	level      *days.Manifest   // one of those that have them, nil if only samples are read
	values     bool             // of whole days, values are read
	coarse     bool             // somewhere ranges begin or end within windows
	histograms bool             // of a level, native histograms are read
	overlaps   atomic.Bool      // a window of a series is there under several names

	labels     sync.Map     // columns that name results, by columnOf
	labelBytes atomic.Int64 // their size
}

// result puts together what the workers have of each leaf.
func (e *evaluation) result(workers []*worker) (results [][]promql.Series, notes annotations.Annotations, err error) {
	for i, l := range e.Leaves {
		var all []promql.Series
		var groups []map[string]*group
		for _, w := range workers {
			of := w.results[i]
			notes.Merge(of.notes)
			groups = append(groups, of.groups)
			all = append(all, of.single...)
		}
		if l.Aggregation != nil && len(groups) > 0 {
			operation := aggregations[l.Aggregation.Op]
			for _, g := range mergeGroups(groups, operation.merge) {
				if q, ok := NumberOf(l.Aggregation.Param); ok {
					operation.value = func(c *cell) float64 { return g.quantile(q.Val, c) }
				}
				if s := g.series(l.Grid, operation.value); len(s.Floats) > 0 { // a sweep makes groups before it has values
					all = append(all, s)
				}
			}
			if l.Aggregation.Op == parser.AVG && e.level == nil && slices.ContainsFunc(all, overflows) {
				return nil, nil, ErrUnable
			}
		}
		if l.absent {
			all = l.invert(all)
		}
		slices.SortFunc(all, func(a, b promql.Series) int { return labels.Compare(a.Metric, b.Metric) })
		results = append(results, all)
	}
	e.noteImpossible(&notes, workers)
	e.noteNames(&notes)
	e.noteCoarse(&notes)
	return results, notes, nil
}

// noteImpossible tells how many readings were left out.
func (e *evaluation) noteImpossible(notes *annotations.Annotations, workers []*worker) {
	metric, n := cmp.Or(e.Leaves[0].Metric, days.Selector(e.Leaves[0].Matchers).String()), int64(0)
	for _, w := range workers {
		n += w.impossible
	}
	if n > 0 {
		notes.Add(fmt.Errorf("%w: %d readings of %s are impossible, and were left out; max_source_resolution=0s shows them",
			annotations.PromQLInfo, n, metric))
	}
}

// ofLevel tells whether a stretch is of a level, not of samples.
func (e *evaluation) ofLevel(s stretch) bool {
	return s.Source >= 0 && e.sources[s.Source].Window() > 0
}

// widthAt returns how wide windows are, in ms, within which ranges may begin or end at a time, 0 if there is anything
// finer.
func (e *evaluation) widthAt(t int64) int64 {
	if p := pieceAt(e.Pieces, t); p != nil && p.Coarse {
		return widthOf(*p)
	}
	return 0
}

// pieceAt returns the piece that has the window of a time (Unix ms), nil if there is none.
func pieceAt(all []days.Piece, t int64) *days.Piece {
	i := sort.Search(len(all), func(i int) bool { return all[i].Span.To >= t })
	if i == len(all) || t <= all[i].Span.From {
		return nil
	}
	return &all[i]
}

// widthOf returns the shortest time, in ms, that can be told apart in a piece of a level.
func widthOf(p days.Piece) int64 {
	if p.Values && !p.Hours {
		return dayLength
	}
	return p.Window
}

// noteCoarse tells of which time there are no samples any more, though the leaves needed them.
func (e *evaluation) noteCoarse(notes *annotations.Annotations) {
	var all []days.Piece
	for _, p := range e.Pieces {
		if p.Coarse {
			all = append(all, p)
		}
	}
	if len(all) == 0 {
		return
	}
	last := all[len(all)-1]
	width := widthOf(slices.MaxFunc(all, func(a, b days.Piece) int { return cmp.Compare(widthOf(a), widthOf(b)) }))
	notes.Add(fmt.Errorf("%w: there are no samples of %s to %s any more: ranges begin and end with windows of %s there",
		annotations.PromQLInfo, timeOf(all[0].Span.From), timeOf(last.Span.To),
		model.Duration(time.Duration(width)*time.Millisecond)))
}

func timeOf(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }

// overflows tells whether a value is infinite: a sum may have been too large for a float where the mean is not.
func overflows(s promql.Series) bool {
	return slices.ContainsFunc(s.Floats, func(p promql.FPoint) bool { return math.IsInf(p.F, 0) })
}
