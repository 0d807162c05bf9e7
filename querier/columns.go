package querier

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sort"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/series"
	storewire "github.com/varvedb/varve/pkg/storerpc"
	"github.com/varvedb/varve/pkg/tenant"
	leaves "github.com/varvedb/varve/querier/pushdown"
)

// Finished days are in the bucket as columns: see blocks/days. Before the engine evaluates an expression, the leaves of
// it that reach into such days are evaluated on these columns, and on what the stores have of all other time. The
// engine gets their values. Whatever cannot be answered like this is left to the engine, which reads the samples
// themselves.

// dated is a bucket's store that knows which days it has as columns.
type dated interface {
	// Days returns the days whose columns have all that the bucket has of them, with the HA twins made one series that
	// these labels, which are sorted, tell apart.
	Days(ctx context.Context, tenant string, replicaLabels []string) (days.Finished, error)
	// Columns returns what reads them, nil if there are none.
	Columns() *days.Reader
}

// columnReader evaluates leaves for a fanout.
type columnReader struct {
	f      *fanout
	bucket dated
	reader *days.Reader
	log    *slog.Logger
}

// columnQuery is a query that reads columns where it can.
type columnQuery struct {
	promql.Query
	columns   *columnReader
	statement *parser.EvalStmt
	opts      promql.QueryOpts
}

// Exec implements promql.Query.
func (q columnQuery) Exec(ctx context.Context) *promql.Result {
	bounded, cancel := context.WithTimeout(ctx, q.columns.f.cfg.Timeout)
	defer cancel()
	notes, err := q.columns.answer(bounded, q.statement, q.opts)
	if err != nil {
		return &promql.Result{Err: err, Warnings: notes}
	}
	if all, ok := resultOf(q.statement); ok {
		return &promql.Result{Value: all, Warnings: notes}
	}
	result := q.Query.Exec(bounded)
	result.Warnings.Merge(notes)
	return result
}

// answered stands for the matchers of a selector whose series are at hand.
const answered = "\xff answered"

func isAnswered(matchers []*labels.Matcher) bool {
	return len(matchers) == 1 && matchers[0].Name == answered
}

type coarsestKey struct{}

// withCoarsest returns a context whose query reads no windows that are wider.
func withCoarsest(ctx context.Context, width time.Duration) context.Context {
	return context.WithValue(ctx, coarsestKey{}, width)
}

// may tells whether columns may answer a request: not if that wants to see HA twins. It returns the request's tenant
// and, sorted, the labels that tell the tenant's twins apart.
func (c *columnReader) may(ctx context.Context) (name string, replica []string, ok bool) {
	name, err := tenant.FromContext(ctx)
	if show, _ := ctx.Value(showTwinsKey{}).(bool); err != nil || show {
		return "", nil, false
	}
	return name, slices.Sorted(slices.Values(c.f.cfg.replicaLabelsOf(name))), true
}

// answer evaluates what it can of a statement, and puts the values into their places. An error is one of the whole
// query.
func (c *columnReader) answer(
	ctx context.Context, s *parser.EvalStmt, opts promql.QueryOpts,
) (notes annotations.Annotations, err error) {
	name, replica, ok := c.may(ctx)
	if !ok {
		return nil, nil
	}
	grid := leaves.Grid{Start: s.Start.UnixMilli(), End: s.End.UnixMilli(), Step: max(1, s.Interval.Milliseconds())}
	startTimes := c.f.cfg.StartTimestamps
	if opts != nil && opts.UseStartTimestamps() != nil {
		startTimes = *opts.UseStartTimestamps()
	}
	if grid.End < grid.Start {
		return nil, nil
	}
	found := leaves.Find(&s.Expr, leaves.Options{
		Grid: grid, Lookback: s.LookbackDelta.Milliseconds(), SubqueryStep: subqueryStep,
		ReplicaLabels: replica, StartTimes: startTimes,
	})
	found = slices.DeleteFunc(found, func(l *leaves.Leaf) bool {
		mint, _ := l.Span()
		return c.f.ingesterHas(mint) // no day has ended so lately
	})
	if len(found) == 0 {
		return nil, nil
	}
	left := int64(c.f.cfg.MaxSamples)
	for _, together := range leaves.Together(found) {
		// Ingesters are asked right after this. So what came late is known here, or still there.
		all, err := c.days(ctx, name, replica)
		if err != nil {
			return notes, nil // the engine meets that error, too
		}
		q := leaves.Question{Leaves: together, Tenant: name, Hidden: replica, MaxSamples: left}
		more, held, err := c.replace(ctx, q, all)
		notes.Merge(more)
		if errors.Is(err, errUnreadable) {
			return notes, nil // the next leaf would wait for the bucket as long as this one
		}
		if err != nil {
			return notes, err
		}
		left -= held
	}
	return notes, nil
}

// errUnreadable says that columns could not be read, which is in the log.
var errUnreadable = errors.New("columns cannot be read")

// replace evaluates leaves, and puts the values into their places. held is how many values these are. all are the
// tenant's days as columns. What cannot be evaluated stays as it is. An error, but errUnreadable, is one of the whole
// query.
func (c *columnReader) replace(
	ctx context.Context, q leaves.Question, all days.Finished,
) (notes annotations.Annotations, held int64, err error) {
	mint, maxt := q.Span()
	spans := slices.DeleteFunc(leaves.Spans(all, mint, maxt), func(s days.Span) bool {
		return c.f.ingesterHas(s.From) // what ingesters have is not read from columns
	})
	if len(spans) == 0 {
		return nil, 0, nil
	}
	_, others := c.f.otherNames(ctx, q.Leaves[0].Matchers)
	after := spans[len(spans)-1].To
	if leaves.HasOthers(others, all, spans) || after <= maxt && c.f.hasOtherNames(ctx, after, maxt, q.Leaves[0].Matchers) {
		q.Others = others
	}
	if q.Leaves[0].Dense && !q.NeedsLevels(all, spans) {
		return nil, 0, nil
	}
	values, notes, err := c.evaluate(ctx, &q, all, spans)
	var tooMany promql.ErrTooManySamples
	switch {
	case err == nil:
		for i, l := range q.Leaves {
			*l.Place = valuesOf(*l.Place, values[i])
			for _, s := range values[i] {
				held += int64(len(s.Floats) + len(s.Histograms))
			}
		}
		return notes, held, nil
	case ctx.Err() != nil:
		return nil, 0, asAPIError(ctx, ctx.Err())
	case errors.Is(err, storewire.ErrBudget): // the engine would need more memory
		return nil, 0, asAPIError(ctx, err)
	case errors.Is(err, leaves.ErrUnable) || !q.NeedsLevels(all, spans):
	case series.PartialAllowed(ctx):
		return notes.Add(fmt.Errorf("the answer lacks days of which only windows are left: %w", err)), 0, nil
	case errors.As(err, &tooMany):
		return nil, 0, tooMany
	default: // the engine would answer without the days whose samples have expired
		return nil, 0, asAPIError(ctx, err)
	}
	c.f.m.leaves.WithLabelValues("engine").Add(float64(len(q.Leaves)))
	if errors.Is(err, leaves.ErrUnable) || errors.As(err, &tooMany) { // the engine may hold less at one time
		return nil, 0, nil
	}
	c.log.Warn("a leaf cannot be evaluated on columns, and is left to the engine",
		"tenant", q.Tenant, "metric", q.Leaves[0].Metric, "err", err)
	return nil, 0, errUnreadable
}

// days returns the tenant's days. A bucket that hangs takes a small part of the query's time.
func (c *columnReader) days(ctx context.Context, tenant string, replica []string) (days.Finished, error) {
	if end, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/8)
		defer cancel()
	}
	all, err := c.bucket.Days(ctx, tenant, replica)
	if coarsest, ok := ctx.Value(coarsestKey{}).(time.Duration); ok {
		n := sort.Search(len(all.Levels), func(i int) bool { return levels.All[i].Width > coarsest.Milliseconds() })
		all.Levels, all.Spare = all.Levels[:n], all.Spare[:n]
	}
	return all, err
}

// valuesOf returns an expression that has these values at the steps of the evaluation. No function may take it for a
// selector, and look at its matchers.
func valuesOf(expr parser.Expr, values []promql.Series) parser.Expr {
	at := expr.PositionRange()
	selector := &parser.VectorSelector{
		LabelMatchers: []*labels.Matcher{{Type: labels.MatchEqual, Name: answered}},
		Series:        make([]storage.Series, 0, len(values)),
		PosRange:      at,
	}
	for _, s := range values {
		selector.Series = append(selector.Series, computed{promql.NewStorageSeries(s), s})
	}
	return &parser.ParenExpr{Expr: selector, PosRange: at}
}

// computed is a series of the values of a leaf.
type computed struct {
	*promql.StorageSeries
	values promql.Series
}

// evaluate evaluates leaves on what the bucket has of these times as columns, and on what the stores have of all other
// time.
func (c *columnReader) evaluate(
	ctx context.Context, q *leaves.Question, all days.Finished, spans []days.Span,
) (values [][]promql.Series, notes annotations.Annotations, err error) {
	if series.PartialAllowed(ctx) { // if the bucket hangs, the engine needs time for what the ingesters have
		var cancel context.CancelFunc
		ctx, cancel = c.f.bucketTime(ctx)
		defer cancel()
	}
	mint, maxt := q.Span()
	notes.Merge(c.f.losses(q.Tenant, mint, maxt))
	clean, err := c.complete(ctx, *q, spans, &notes)
	if err != nil {
		return nil, nil, err
	}
	notes.Merge(q.Plan(all, spans, c.reader.Untouched(ctx, q.Tenant, all, clean, q.Matchers())))
	if len(q.Pieces) == 0 {
		return nil, nil, leaves.ErrUnable
	}
	_, others := c.f.otherNames(ctx, q.Leaves[0].Matchers)
	notes.Merge(q.Expired(others))
	idOf := q.Identity()
	for _, gap := range gaps(q.Pieces, mint, maxt) {
		stores := c.f.named(gap[0], gap[1])
		defer stores.Close()
		set := stores.Select(ctx, false, &storage.SelectHints{Start: gap[0], End: gap[1]}, q.Leaves[0].Matchers...)
		for set.Next() {
			s := set.At()
			ls := s.Labels()
			q.Live = append(q.Live, leaves.Live{ID: idOf(ls), From: gap[0], To: gap[1], Labels: ls, Samples: s})
		}
		if set.Err() != nil {
			return nil, nil, set.Err()
		}
		notes.Merge(set.Warnings())
	}
	values, more, err := leaves.Evaluate(ctx, c.reader, *q)
	if err == nil {
		from := "columns"
		if slices.ContainsFunc(q.Pieces, func(p days.Piece) bool { return p.Window > 0 }) {
			from = "windows"
		}
		c.f.m.leaves.WithLabelValues(from).Add(float64(len(q.Leaves)))
	}
	return values, notes.Merge(more), err
}

// labelValues returns the values that a label has among matching series between mint and maxt (Unix ms), if columns can
// tell for some whole days, and else false.
func (c *columnReader) labelValues(
	ctx context.Context, name string, mint, maxt int64, matchers []*labels.Matcher,
) ([]string, annotations.Annotations, bool) {
	user, replica, ok := c.may(ctx)
	if !ok || series.PartialAllowed(ctx) || c.f.ingesterHas(mint) {
		return nil, nil, false
	}
	l := leaves.Select(matchers, replica)
	if l == nil || l.Metric == "" || name == labels.MetricName || slices.Contains(replica, name) {
		return nil, nil, false
	}
	all, err := c.days(ctx, user, replica)
	if err != nil {
		return nil, nil, false
	}
	var whole []days.Span
	for _, m := range all.Samples {
		// Where samples have expired, the stores look into levels, too.
		if m.From >= mint && m.To <= maxt+1 && !c.f.ingesterHas(m.From) && m.Whole() {
			whole = append(whole, days.Span{From: m.From, To: m.To})
		}
	}
	whole = c.reader.Untouched(ctx, user, all, whole, matchers)
	var notes annotations.Annotations
	if len(whole) > 0 {
		whole, err = c.complete(ctx, leaves.Question{Leaves: []*leaves.Leaf{l}, Tenant: user}, whole, &notes)
	}
	if err != nil || len(whole) == 0 {
		return nil, nil, false
	}
	pieces := leaves.PlanSamples(all.Samples, whole)
	found, err := leaves.LabelValues(ctx, c.reader, user, name, l, pieces)
	for _, gap := range gaps(pieces, mint, maxt) {
		if err != nil {
			break
		}
		stores := c.f.samples(gap[0], gap[1])
		var values []string
		var more annotations.Annotations
		values, more, err = stores.LabelValues(ctx, name, nil, matchers...)
		notes.Merge(more)
		for _, value := range values {
			found[value] = struct{}{}
		}
		err = errors.Join(err, stores.Close())
	}
	if err != nil || c.f.cfg.MaxLabels > 0 && len(found) > c.f.cfg.MaxLabels {
		return nil, nil, false // the stores say what is wrong
	}
	return slices.Sorted(maps.Keys(found)), notes, true
}

// gaps returns the times between mint and maxt, Unix ms, that are in no piece.
func gaps(all []days.Piece, mint, maxt int64) (gaps [][2]int64) {
	for _, p := range all {
		if p.Span.From > mint {
			gaps = append(gaps, [2]int64{mint, p.Span.From - 1})
		}
		mint = max(mint, p.Span.To)
	}
	if mint <= maxt {
		gaps = append(gaps, [2]int64{mint, maxt})
	}
	return gaps
}

// complete returns those of some times, which are sorted, of which the ingesters have nothing for the selector: what
// came late is in no column yet, and what was uploaded of late the ingesters have, too.
func (c *columnReader) complete(
	ctx context.Context, q leaves.Question, spans []days.Span, notes *annotations.Annotations,
) ([]days.Span, error) {
	from, to := spans[0].From, spans[len(spans)-1].To-1
	recent, _, err := c.f.querier(c.f.recent, ctx, q.Tenant, from, to, nil)
	if err != nil && series.PartialAllowed(ctx) {
		notes.Add(lacksIngester(err))
		return spans, nil
	}
	if err != nil {
		return nil, err
	}
	defer recent.Close()
	lacking := map[days.Span]bool{}
	set := recent.Select(ctx, false, &storage.SelectHints{Start: from, End: to}, q.Matchers()...)
	var it chunkenc.Iterator
	for len(lacking) < len(spans) && set.Next() {
		it = set.At().Iterator(it)
		for next := from; it.Seek(next) != chunkenc.ValNone && it.AtT() <= to; {
			at := it.AtT()
			i := sort.Search(len(spans), func(i int) bool { return spans[i].To > at })
			if next = spans[i].From; next <= at {
				lacking[spans[i]] = true
				next = spans[i].To
			}
		}
		if it.Err() != nil {
			return nil, it.Err()
		}
	}
	if set.Err() != nil {
		return nil, set.Err()
	}
	notes.Merge(set.Warnings())
	return slices.DeleteFunc(slices.Clone(spans), func(s days.Span) bool { return lacking[s] }), nil
}
