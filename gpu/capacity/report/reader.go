package report

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// reader runs the queries of one report. It is safe for concurrent use.
//
// Its methods return no errors. The first failure cancels ctx, after which all results are empty, and the report is
// discarded. That lets a table be written as a function of its results.
type reader struct {
	req    *Request
	book   *billing.Book
	ctx    context.Context
	fail   context.CancelCauseFunc
	query  rules.QueryFunc
	bucket objstore.Bucket

	prices string // See chargesOf.

	mu       sync.Mutex
	warnings []string
	results  map[any]func() any // See shared.
}

func newReader(ctx context.Context, source billing.Source, req *Request) *reader {
	r := &reader{req: req, book: &req.Book, bucket: source.Bucket, results: map[any]func() any{}}
	r.ctx, r.fail = context.WithCancelCause(ctx)
	running := make(chan struct{}, tally.QueriesAtOnce)
	r.query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
		running <- struct{}{}
		defer func() { <-running }()
		if err := context.Cause(ctx); err != nil {
			return nil, err
		}
		return source.Query(ctx, q)
	}
	return r
}

// shared returns a function that calls read once for each report. Its callers must not modify the result.
func shared[T any](read func(*reader) T) func(*reader) T {
	key := new(byte)
	return func(r *reader) T {
		r.mu.Lock()
		if r.results[key] == nil {
			r.results[key] = sync.OnceValue(func() any { return read(r) })
		}
		result := r.results[key]
		r.mu.Unlock()
		return result().(T)
	}
}

// inParallel calls f with each index below n, and returns the report's failure, if any.
func (r *reader) inParallel(n int, f func(i int)) error {
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() {
			defer func() { // The HTTP server recovers only on the request's own goroutine.
				if p := recover(); p != nil {
					r.fail(series.Errorf(series.Internal, "build the report: panic: %v", p))
				}
			}()
			f(i)
		})
	}
	all.Wait()
	return context.Cause(r.ctx)
}

// check fails the report if there is an error, and otherwise adds some warnings to it.
func (r *reader) check(err error, warnings ...string) (ok bool) {
	if err != nil {
		r.fail(err)
		return false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.warnings = append(r.warnings, warnings...)
	return true
}

func (r *reader) sortedWarnings() []string { return slices.Sorted(slices.Values(r.warnings)) }

// refuse fails the report for a fault of the request.
func (r *reader) refuse(format string, args ...any) {
	r.fail(series.Errorf(series.Invalid, format, args...))
}

// run waits for the queries that start has started.
func (r *reader) run(start func(*tally.Reader)) {
	rd := tally.NewReader(r.ctx, r.query)
	start(rd)
	warnings, err := rd.Wait()
	r.check(err, warnings...)
}

// instant returns the result of a query. Unlike the methods below, it knows nothing of departments.
func (r *reader) instant(expr string, at time.Time) (result tally.Amounts) {
	r.run(func(rd *tally.Reader) { rd.StartInstant(&result, expr, at) })
	return result
}

// inParts returns the results of a query at the end of each part of a span, so several amounts can have equal labels.
func (r *reader) inParts(of tally.Span, expr func(*tally.Scope) string) (all tally.Amounts) {
	for _, part := range r.book.Parts(of) {
		all = append(all, r.instant(expr(&part), part.End)...)
	}
	return all
}

// total returns the sums of a metric over the range. Each sample of the ledger is the amount of one step of the GPU
// model, such as its GPU-seconds.
func (r *reader) total(metric string, by []string, matchers ...string) tally.Amounts {
	return r.inParts(r.book.Span(), func(s *tally.Scope) string { return s.Total(metric, by, matchers...) })
}

// peak is like total, for the largest samples.
func (r *reader) peak(metric string, by []string, matchers ...string) tally.Amounts {
	return r.inParts(r.book.Span(), func(s *tally.Scope) string { return s.Peak(metric, by, matchers...) })
}

// priced is like total for GPU-seconds, with their prices. by must have the cluster and the model.
func (r *reader) priced(metric string, by []string, matchers ...string) (all tally.Amounts) {
	for _, span := range chargesOf(r).Tariff.Spans {
		seconds := r.inParts(span, func(s *tally.Scope) string { return s.Total(metric, by, matchers...) })
		r.book.SetPrices(seconds, span.Start)
		all = append(all, seconds...)
	}
	return all
}

// daily is like total, for each local day of the range, or part of one.
func (r *reader) daily(metric string, by ...string) tally.Timeline {
	days := tally.Timeline{}
	r.run(func(rd *tally.Reader) {
		for _, part := range r.book.Parts(r.book.Span()) {
			rd.StartSpans(days, part.Span().Split(part.Span().Starts("day")), func(length time.Duration) string {
				return part.SumOver(metric, length, by)
			})
		}
	})
	return days
}

// chargesOf reads what was used and what is owed in the range. That also tells which prices the report is to state.
var chargesOf = shared(func(r *reader) *billing.Charges {
	charges, err := r.book.ReadCharges(r.ctx, r.query, r.req.isAbout(Focus))
	if !r.check(err) {
		return &billing.Charges{Tariff: r.book.TariffOf(nil)}
	}
	r.check(nil, charges.Warnings...)
	r.prices = charges.Tariff.Describe()
	return charges
})

// recordedHours reads how much of the range the ledger has.
var recordedHours = shared(func(r *reader) float64 {
	return r.instant(r.book.Total(ledger.RecordedSeconds, nil), r.book.End).Sum() / 3600
})
