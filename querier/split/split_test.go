package split

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
)

// after returns a querier that takes d to return err, or a result that identifies the piece.
func after(d time.Duration, err error) EvaluateFunc {
	return func(ctx context.Context, p *Piece) (*Result, error) {
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(d):
		}
		if err != nil {
			return nil, err
		}
		return &Result{Matrices: make([]promql.Matrix, p.GetStart())}, nil
	}
}

// The test runs on a fake clock. A local evaluation takes 10 s, and the query may take 2 min.
// A piece that fails or is slow is evaluated locally too, one piece at a time. For a slow piece, this hedge starts at
// 30 s if half of the pieces took 10 s, and at 60 s in any case.
func TestRun(t *testing.T) {
	const s = time.Second
	ok := after(10*s, nil)
	hung := after(time.Hour, nil)
	down := after(s, errors.New("connection refused"))
	first, second := &QueryError{Message: "first"}, &QueryError{Message: "second"}
	for _, c := range []struct {
		name     string
		queriers []EvaluateFunc // nil stands for the local querier
		took     time.Duration
		local    int // the number of local evaluations
		err      error
	}{
		{name: "concurrently", queriers: []EvaluateFunc{ok, nil, ok, ok}, took: 10 * s, local: 1},
		// The local piece runs until 10 s, and the two retries until 20 s and 30 s.
		{name: "retries take turns", queriers: []EvaluateFunc{down, nil, down, ok}, took: 30 * s, local: 3},
		{name: "somewhat slow", queriers: []EvaluateFunc{ok, nil, ok, after(29*s, nil)}, took: 29 * s, local: 1},
		{name: "hedge wins", queriers: []EvaluateFunc{ok, nil, ok, hung}, took: 40 * s, local: 2},
		{name: "hedge loses", queriers: []EvaluateFunc{ok, nil, ok, after(35*s, nil)}, took: 35 * s, local: 2},
		{
			name:     "failure during a hedge",
			queriers: []EvaluateFunc{nil, after(35*s, errors.New("EOF"))}, took: 40 * s, local: 2,
		},
		// Both hedges are due at 60 s, and run one after the other.
		{name: "all hang", queriers: []EvaluateFunc{hung, hung}, took: 80 * s, local: 2},
		{
			// The error of the earliest piece wins, even if it arrives later. Later pieces are not awaited.
			name:     "earliest error",
			queriers: []EvaluateFunc{ok, after(20*s, first), after(s, second), hung}, took: 20 * s, err: first,
		},
		// A remote result is charged to the local budget, so this error is not the peer's fault, and is not retried.
		{name: "local budget", queriers: []EvaluateFunc{after(s, budget.ErrExceeded), ok}, took: s, err: budget.ErrExceeded},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
				defer cancel()
				var tasks []Task
				for i, evaluate := range c.queriers {
					tasks = append(tasks, Task{Piece: &Piece{Start: int64(i)}, Querier: Querier{Evaluate: evaluate}})
				}
				start := time.Now()
				local := 0
				evaluateLocally := func(ctx context.Context, p *Piece) (*Result, error) {
					local++
					return ok(ctx, p)
				}
				results, err := NewCoordinator(slog.New(slog.DiscardHandler), nil).Run(ctx, tasks, evaluateLocally)
				require.Equal(t, c.err, err)
				require.Equal(t, c.took, time.Since(start))
				require.Equal(t, c.local, local)
				for i, r := range results {
					require.Len(t, r.Matrices, i)
				}
			})
		})
	}
}

type panickingHandler struct{}

func (panickingHandler) ServePiece(context.Context, *Piece, func(context.Context, *Result) error) error {
	panic("remote bug")
}

type idleStream struct{ frameStream }

func (idleStream) Context() context.Context { return context.Background() }

func TestPanicsBecomeErrors(t *testing.T) {
	_, err := NewCoordinator(slog.New(slog.DiscardHandler), nil).Run(t.Context(), []Task{{Piece: &Piece{}}},
		func(context.Context, *Piece) (*Result, error) { panic("local bug") })
	require.ErrorContains(t, err, "local bug")
	require.ErrorContains(t, server{handler: panickingHandler{}}.Evaluate(&Piece{}, idleStream{}), "remote bug")
}
