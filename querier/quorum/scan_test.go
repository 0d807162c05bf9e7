package quorum

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
)

// addSparseSeries stores each series on only two of its three replicas, and returns them all.
func (fx *fixture) addSparseSeries() map[string][]point {
	want := map[string][]point{}
	for node := range 30 {
		text := fmt.Sprintf("m node-%d 0", node)
		want[text] = []point{{1, float64(node)}}
		fx.addSeries(text, want[text], node%3)
	}
	return want
}

// A query survives the loss of any one ingester in the middle of a stream. Losing two is never silent.
func TestFailureInMidStream(t *testing.T) {
	fail := func(f *fakeIngester) {
		f.err = errors.New("connection reset")
		f.failAfter = 5
	}
	hang := func(f *fakeIngester) {
		f.hang = make(chan struct{})
		f.hangAfter = 5
	}
	for name, inject := range map[string]func(*fakeIngester){"fails": fail, "hangs": hang} {
		runWithFakeClock(t, name, func(t *testing.T) {
			retries := 0
			for victim := range 3 {
				// With a current view, a query reads two ingesters. The third is a standby, which a retry reads too.
				fx := newFixture(t, 3).withCurrentView()
				want := fx.addSparseSeries()
				inject(fx.fakes[victim])
				got, warnings, err := fx.query(t.Context())
				require.NoError(t, err)
				require.Empty(t, warnings)
				require.Equal(t, want, got)
				require.EqualValues(t, fx.retries, testutil.ToFloat64(fx.store.metrics.hedged.WithLabelValues(hedgeFailure)))
				retries += fx.retries

				inject(fx.fakes[(victim+1)%3])
				for _, partial := range []bool{false, true} {
					fx.partial = partial
					ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
					_, warnings, err = fx.query(ctx)
					cancel()
					// ErrUnconfirmed only asks for a retry with all replicas, and must not be the outcome.
					require.NotErrorIs(t, err, replicas.ErrUnconfirmed)
					warned := partial && len(warnings) == 1
					require.True(t, err != nil || warned)
				}
			}
			require.Equal(t, 2, retries, "only the standby's failure goes unnoticed")
		})
	}
}

// The parts of a query are read concurrently. If all ingesters are slow, they must agree on which one to give up.
// selection.tryAbandon gives up the first of the three. The other two are then needed for a quorum, so they must wait.
func TestConcurrentStreamsKeepQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, 3)
		fx.addSparseSeries()
		release := make(chan struct{})
		for _, f := range fx.fakes {
			f.hang = release
			f.hangAfter = 1
			// All three streams then time out before the first that was abandoned reports its failure.
			f.cancelDelay = time.Second
		}
		sel, err := fx.store.Scan(t.Context(), fx.request())
		require.NoError(t, err)
		defer sel.Close()
		errs := make(chan error)
		for _, next := range sel.Streams(t.Context(), source.IDRange{}) {
			go func() {
				b, err := next()
				for b != nil {
					b, err = next()
				}
				errs <- err
			}()
		}
		time.Sleep(time.Hour)
		close(release)
		require.NoError(t, errors.Join(<-errs, <-errs, <-errs))
	})
}

// A canceled query is not held against the ingesters. TestMain checks that it leaks no goroutines.
func TestCancelInMidStream(t *testing.T) {
	fx := newFixture(t, 3)
	fx.addSparseSeries()
	ctx, cancel := context.WithCancel(t.Context())
	sel, err := fx.store.Scan(ctx, fx.request())
	require.NoError(t, err)
	defer sel.Close()
	join := source.NewJoin(sel.Streams(ctx, source.IDRange{}))
	require.True(t, join.Next())
	cancel()
	for join.Next() {
	}
	require.ErrorIs(t, join.Err(), context.Canceled)
	require.Zero(t, testutil.CollectAndCount(fx.store.metrics.failures))
}
