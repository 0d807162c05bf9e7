package querier

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// tieWarning holds the warning about the first tie between replicas that an attempt at a query has read; see
// replicas.TieObserver. It is safe for concurrent use.
//
// The warning travels in the context, not with the series: a tie shows only when samples are read, and Prometheus'
// storage interfaces ask for warnings before that.
type tieWarning struct{ first atomic.Pointer[error] }

type tieWarningKey struct{}

// withTieWarning returns a context whose reads report their ties to the returned warning.
func withTieWarning(ctx context.Context) (context.Context, *tieWarning) {
	w := &tieWarning{}
	return context.WithValue(ctx, tieWarningKey{}, w), w
}

// addTo adds the warning, if there was a tie. It does not compose (see steps.Composes), so the result is not cached.
func (w *tieWarning) addTo(annos *annotations.Annotations) {
	if warning := w.first.Load(); warning != nil {
		annos.Add(*warning)
	}
}

// recordTie counts a tie at t (Unix ms), and reports it to the query of ctx, if there is one.
func (s *stores) recordTie(ctx context.Context, stored stream.Labels, t int64) {
	s.metrics.ties.Inc()
	w, isQuery := ctx.Value(tieWarningKey{}).(*tieWarning)
	if !isQuery || w.first.Load() != nil {
		return
	}
	warning := fmt.Errorf("%w: replicas disagree on some samples and no value has a majority, for example on %s at %s; "+
		"the result may use a value that was rejected as conflicting; if an ingester is down, bring it back",
		annotations.PromQLWarning, labels.New(stored.List(nil)...), plan.FormatTime(t))
	w.first.CompareAndSwap(nil, &warning)
}
