package querier

import (
	"context"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// CheckLength returns a series.Invalid error if reading a time range of the given length in milliseconds exceeds the
// maximum query length of any tenant in ctx.
// The length is a float64, because the difference of extreme timestamps can overflow an int64.
func (q *Querier) CheckLength(ctx context.Context, millis float64) error {
	for _, name := range tenant.AllFromContext(ctx) {
		limit := q.opts.Memory.Limits.For(name).MaxQueryLength
		if limit > 0 && millis > float64(limit.Milliseconds()) {
			const maxDurationMillis = 9e12 // A Duration overflows at 292 years.
			length := time.Duration(min(millis, maxDurationMillis)) * time.Millisecond
			return series.Errorf(series.Invalid, "query reads a time range of %s, but max_query_length of tenant %s is %s",
				model.Duration(length), name, model.Duration(limit))
		}
	}
	return nil
}

// queryMillis returns the length of the longest time range that a selector of s reads. The lookback delta counts as far
// as it exceeds the default. Offsets only move a range, so they do not count.
func queryMillis(s *parser.EvalStmt, defaultLookback time.Duration) float64 {
	extraLookback := max(s.LookbackDelta, defaultLookback) - defaultLookback
	evaluated := float64(s.End.UnixMilli()) - float64(s.Start.UnixMilli())
	return evaluated + nestedRangeMillis(s.Expr) + float64(extraLookback.Milliseconds())
}

// nestedRangeMillis returns the largest sum of a chain of nested ranges: 65 minutes for rate(x[5m])[1h:].
func nestedRangeMillis(node parser.Node) (millis float64) {
	for child := range parser.ChildrenIter(node) {
		millis = max(millis, nestedRangeMillis(child))
	}
	switch n := node.(type) {
	case *parser.MatrixSelector:
		millis += float64(n.Range.Milliseconds())
	case *parser.SubqueryExpr:
		millis += float64(n.Range.Milliseconds())
	}
	return millis
}
