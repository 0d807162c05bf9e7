package tally

import (
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// Reader runs queries concurrently. It reserves the memory of their results in the budget of its context, where it
// stays reserved, because a report keeps them.
type Reader struct {
	ctx   context.Context
	query rules.QueryFunc
	group *errgroup.Group

	mu       sync.Mutex
	warnings []string
}

// QueriesAtOnce limits the concurrency of a Reader.
const QueriesAtOnce = 4

// These estimates include what is made from a result: the copies of an amount in groups, and the row of a series.
const (
	AmountBytes = 128
	seriesBytes = 512
)

// Hold reserves memory for a report until the end of its request, or of its budget.Scope.
func Hold(ctx context.Context, bytes int) error {
	if err := budget.FromContext(ctx).Reserve(int64(bytes)); err != nil {
		return fmt.Errorf("the report does not fit; choose a shorter range, a cluster or a team: %w", err)
	}
	return nil
}

// NewReader returns a reader. Wait adds the warnings of its queries to the given ones.
func NewReader(ctx context.Context, query rules.QueryFunc, warnings ...string) *Reader {
	rd := &Reader{query: query, warnings: warnings}
	rd.group, rd.ctx = errgroup.WithContext(ctx)
	rd.group.SetLimit(QueriesAtOnce)
	return rd
}

func (rd *Reader) addWarnings(a annotations.Annotations) {
	rd.mu.Lock()
	defer rd.mu.Unlock()
	warnings, infos := a.AsStrings("", 0, 0)
	rd.warnings = slices.Concat(rd.warnings, warnings, infos)
}

// failed names the query of an error, except to a restricted credential, because a query can list other teams.
func (rd *Reader) failed(expr string, err error) error {
	if tenant.RestrictionFromContext(rd.ctx).Applies() {
		return err
	}
	return fmt.Errorf("query %s: %w", expr, err)
}

// evaluate calls store with the result of expr. Calls do not overlap.
func (rd *Reader) evaluate(expr string, steps rules.Steps, store func(promql.Matrix)) error {
	m, err := rd.query(rd.ctx, rules.Query{Expr: expr, Steps: steps, OnAnnotations: rd.addWarnings})
	if err != nil {
		return rd.failed(expr, err)
	}
	bytes := m.TotalSamples() * AmountBytes
	for _, s := range m {
		bytes += seriesBytes + budget.LabelsSize(s.Metric)
	}
	if err := Hold(rd.ctx, bytes); err != nil {
		return err
	}
	rd.mu.Lock()
	defer rd.mu.Unlock()
	store(m)
	return nil
}

// run evaluates expr, and calls store with each sample and its time in Unix milliseconds. Calls do not overlap.
func (rd *Reader) run(expr string, steps rules.Steps, store func(t int64, a Amount)) error {
	return rd.evaluate(expr, steps, func(m promql.Matrix) {
		for _, s := range m {
			for _, p := range s.Floats {
				if !math.IsNaN(p.F) {
					store(p.T, Amount{Labels: s.Metric, Value: p.F})
				}
			}
		}
	})
}

// StartMatrix passes the result of expr to store by the time that Wait returns. Calls of store do not overlap.
func (rd *Reader) StartMatrix(store func(promql.Matrix), expr string, steps rules.Steps) {
	rd.group.Go(func() error { return rd.evaluate(expr, steps, store) })
}

// Instant runs an instant query, and appends the result to dst.
func (rd *Reader) Instant(dst *Amounts, expr string, at time.Time) error {
	return rd.run(expr, rules.At(at.UnixMilli()), func(_ int64, a Amount) { *dst = append(*dst, a) })
}

// StartInstant is like Instant, but dst is complete only after Wait.
func (rd *Reader) StartInstant(dst *Amounts, expr string, at time.Time) {
	rd.group.Go(func() error { return rd.Instant(dst, expr, at) })
}

// StartTimeline adds the values of expr for the intervals that end at the steps. dst is complete only after Wait.
func (rd *Reader) StartTimeline(dst Timeline, expr string, steps rules.Steps) {
	rd.group.Go(func() error {
		return rd.run(expr, steps, func(end int64, a Amount) {
			a.Start = (end - steps.Interval) / 1000
			dst[a.Start] = append(dst[a.Start], a)
		})
	})
}

// StartSpans is like StartTimeline for ascending spans. expr returns the query for spans of some length.
func (rd *Reader) StartSpans(dst Timeline, spans []Span, expr func(length time.Duration) string) {
	for _, steps := range StepsOf(spans) {
		rd.StartTimeline(dst, expr(time.Duration(steps.Interval)*time.Millisecond), steps)
	}
}

// Sink keeps the result of a query in a form of its own.
type Sink interface {
	rules.Sink
	// Size returns the bytes that it holds.
	Size() int
}

// StartInto is like StartInstant, but passes the result to a sink.
func (rd *Reader) StartInto(sink Sink, expr string, at time.Time) {
	rd.group.Go(func() error {
		q := rules.Query{Expr: expr, Steps: rules.At(at.UnixMilli()), OnAnnotations: rd.addWarnings}
		if err := q.Into(rd.ctx, rd.query, sink); err != nil {
			return rd.failed(expr, err)
		}
		return Hold(rd.ctx, sink.Size())
	})
}

// Wait returns the warnings of all queries.
func (rd *Reader) Wait() ([]string, error) {
	err := rd.group.Wait()
	return slices.Compact(slices.Sorted(slices.Values(rd.warnings))), err
}
