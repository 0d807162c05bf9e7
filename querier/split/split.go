// Package split shares the work of a large query among the queriers of a cluster. It cuts the query into pieces,
// assigns them to queriers, sends them over gRPC and retries those that fail. The protocol is defined in
// proto/querier.proto.
//
// The querier that received the query, the coordinator, holds a query slot until all pieces are done. Other queriers
// never make a piece wait for a slot. They reject it, and the coordinator evaluates it in its own slot, so queriers
// cannot deadlock on each other.
package split

import (
	"context"
	"errors"
	"log/slog"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/querierpb"
)

// Piece is a part of a query that one querier evaluates on its own.
type Piece = querierpb.Piece

// Result is the result of a piece.
type Result struct {
	Matrices    []promql.Matrix // One for each of the piece's plan nodes, or else one for the whole query.
	Annotations annotations.Annotations
}

// EvaluateFunc evaluates a piece. It must return promptly when ctx is done.
type EvaluateFunc func(ctx context.Context, piece *Piece) (*Result, error)

// Querier is a member of the cluster that evaluates pieces.
type Querier struct {
	Name     string
	Evaluate EvaluateFunc // Nil for the local querier.
}

func (q Querier) isLocal() bool { return q.Evaluate == nil }

// Task is a piece and the querier that it is assigned to.
type Task struct {
	Piece   *Piece
	Querier Querier
}

// Coordinator runs the pieces of queries. It is safe for concurrent use.
type Coordinator struct {
	log                            *slog.Logger
	local, remote, retried, hedged prometheus.Counter
}

// NewCoordinator returns a Coordinator. reg may be nil.
func NewCoordinator(log *slog.Logger, reg prometheus.Registerer) *Coordinator {
	pieces := promauto.With(reg).NewCounterVec(prometheus.CounterOpts{
		Name: "varve_query_pieces_total",
		Help: "Total number of pieces of split queries, by route: local, remote, retried (locally after another " +
			"querier failed) or hedged (also evaluated locally because another querier was slow).",
	}, []string{"route"})
	return &Coordinator{
		log:     log,
		local:   pieces.WithLabelValues("local"),
		remote:  pieces.WithLabelValues("remote"),
		retried: pieces.WithLabelValues("retried"),
		hedged:  pieces.WithLabelValues("hedged"),
	}
}

// Once half of the pieces are done, the others are hedged when they have taken hedgeFactor times as long, but at least
// minHedgeDelay. They are hedged in any case when half of the query's time is up.
const (
	hedgeFactor   = 3
	minHedgeDelay = 2 * time.Second
)

// Run evaluates the tasks concurrently and returns their results in the same order. If a querier fails or is slow,
// local evaluates its piece. Calls to local do not overlap, and all have returned when Run does.
//
// If several pieces fail, Run returns the error of the first, which an unsplit query would have met first.
func (c *Coordinator) Run(ctx context.Context, tasks []Task, local EvaluateFunc) ([]*Result, error) {
	r := &run{Coordinator: c, evaluateLocally: local, localTurn: make(chan struct{}, 1)}
	defer r.wg.Wait() // Runs after cancel, which stops the evaluations that are still in progress.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	overdue := make(chan struct{})
	hedge := sync.OnceFunc(func() { close(overdue) })
	if deadline, ok := ctx.Deadline(); ok {
		timer := time.AfterFunc(time.Until(deadline)/2, hedge)
		defer timer.Stop()
	}

	start := time.Now()
	outcomes := make([]chan outcome, len(tasks))
	half := (len(tasks) + 1) / 2
	var done atomic.Int64
	for i, task := range tasks {
		outcomes[i] = make(chan outcome, 1)
		r.wg.Go(func() {
			outcomes[i] <- r.evaluate(ctx, task, overdue)
			if int(done.Add(1)) == half {
				elapsed := time.Since(start)
				time.AfterFunc(max(hedgeFactor*elapsed, minHedgeDelay)-elapsed, hedge)
			}
		})
	}

	results := make([]*Result, len(tasks))
	for i := range tasks {
		o := <-outcomes[i]
		if o.err != nil {
			return nil, o.err
		}
		results[i] = o.result
	}
	return results, nil
}

// run is the state of one call to Run.
type run struct {
	*Coordinator
	evaluateLocally EvaluateFunc
	localTurn       chan struct{} // Held during a local evaluation, because the query has only one slot.
	wg              sync.WaitGroup
}

type outcome struct {
	result *Result
	err    error
}

// evaluate returns the outcome of a task. If overdue is closed first, it races a local evaluation against the remote.
func (r *run) evaluate(ctx context.Context, task Task, overdue <-chan struct{}) outcome {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if task.Querier.isLocal() {
		r.local.Inc()
		return <-r.start(ctx, r.evaluateInTurn, task.Piece)
	}

	r.remote.Inc()
	remote := r.start(ctx, task.Querier.Evaluate, task.Piece)
	tenant := task.Piece.GetTenant()
	var local <-chan outcome // Nil, and so never ready, until a local evaluation starts.
	for {
		select {
		case o := <-local:
			return o
		case <-overdue:
			r.hedged.Inc()
			r.log.Warn("querier is slow to evaluate a piece", "querier", task.Querier.Name, "tenant", tenant)
			local = r.start(ctx, r.evaluateInTurn, task.Piece)
			overdue = nil // A closed channel would be selected again.
		case o := <-remote:
			if ctx.Err() != nil || !retryable(o.err) {
				return o
			}
			r.log.Warn("querier failed to evaluate a piece", "querier", task.Querier.Name, "tenant", tenant, "err", o.err)
			if local == nil {
				r.retried.Inc()
				local = r.start(ctx, r.evaluateInTurn, task.Piece)
				overdue = nil
			}
		}
	}
}

// retryable reports whether err is the fault of the other querier, rather than of the query or the local budget.
// ErrIndivisible is not retried either, because a local evaluation would find the same data, which cannot be split.
func retryable(err error) bool {
	_, isQueryError := errors.AsType[*QueryError](err)
	return err != nil && !isQueryError && !errors.Is(err, ErrIndivisible) && !errors.Is(err, budget.ErrExceeded)
}

func (r *run) start(ctx context.Context, evaluate EvaluateFunc, piece *Piece) <-chan outcome {
	c := make(chan outcome, 1)
	r.wg.Go(func() {
		var o outcome
		defer func() { c <- o }()
		defer recoverTo(&o.err)
		o.result, o.err = evaluate(ctx, piece)
	})
	return c
}

// recoverTo converts a panic to an error, since pieces run outside the HTTP server's recovery. It must be deferred.
func recoverTo(err *error) {
	if p := recover(); p != nil {
		*err = series.Errorf(series.Internal, "BUG: panic in a piece of a query: %v\n%s", p, debug.Stack())
	}
}

func (r *run) evaluateInTurn(ctx context.Context, piece *Piece) (*Result, error) {
	select {
	case r.localTurn <- struct{}{}:
		defer func() { <-r.localTurn }()
		return r.evaluateLocally(ctx, piece)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
