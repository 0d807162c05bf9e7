package quorum

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// An ingester's watermark is the time before which it has uploaded all its samples. A query that ends before it does
// not need that ingester. Watermarks are looked up only if there is no quorum.
func TestIngesterNotRequiredBeforeWatermark(t *testing.T) {
	for name, inject := range map[string]func(fx *fixture, i int){
		"unavailable": func(fx *fixture, i int) { fx.setUnavailable(i) },
		"fails":       func(fx *fixture, i int) { fx.fakes[i].err = errors.New("down") },
		"hangs":       func(fx *fixture, i int) { fx.fakes[i].hang = make(chan struct{}) },
		"data loss":   func(fx *fixture, i int) { fx.view.Members[i].Lost = fx.view.Members[i].Held },
	} {
		runWithFakeClock(t, name, func(t *testing.T) {
			fx := newFixture(t, 3)
			fx.addSeries("m n 0", []point{{1, 7}})
			watermarks := map[string]int64{}
			var lookups atomic.Int64
			fx.view.InBucket = func(_ context.Context, member string, upTo int64) bool {
				lookups.Add(1)
				return upTo < watermarks[member]
			}
			if name == "hangs" {
				fx.setTimeout(time.Second)
			}
			inject(fx, 0)
			got, _, err := fx.query(t.Context(), eq("__name__", "m"))
			require.NoError(t, err)
			require.Len(t, got, 1)
			require.Zero(t, lookups.Load(), "a single failure needs no lookup")

			inject(fx, 1)
			query := func(ctx context.Context) error {
				got, warnings, err := fx.query(ctx, eq("__name__", "m"))
				require.Empty(t, warnings)
				if err == nil {
					require.Len(t, got, 1, "remaining ingester must be queried")
					_, err = fx.nonSelectCalls(ctx)["label values"]()
					require.NoError(t, err)
				}
				return err
			}
			// The fixture's queries end at 100 ms.
			watermarks["ingester-00"] = 100
			watermarks["ingester-01"] = 100
			short, cancel := context.WithTimeout(t.Context(), time.Second) // hung members block until the deadline
			defer cancel()
			require.Error(t, query(short), "a watermark equal to maxt must not be enough")
			require.LessOrEqual(t, lookups.Load(), int64(2), "expected one lookup per ingester")
			watermarks["ingester-01"] = 101
			require.NoError(t, query(t.Context()), "ingester-01's watermark is after maxt, so it is not needed")
		})
	}
}

// Exemplars, metadata and head statistics are never uploaded, so reading them always needs a quorum of ingesters.
func TestWatermarkCoversOnlySamples(t *testing.T) {
	fx := newFixture(t, 3)
	fx.setUnavailable(0)
	fx.setUnavailable(1)
	fx.view.InBucket = func(_ context.Context, _ string, upTo int64) bool { return upTo <= 100 }
	calls := fx.nonSelectCalls(t.Context())
	for _, name := range []string{"label values", "label names"} {
		_, err := calls[name]()
		require.NoError(t, err, name)
	}
	for _, name := range []string{"exemplars", "metadata", "stats"} {
		_, err := calls[name]()
		require.Error(t, err, name)
	}
}
