package loop_test

import (
	"context"
	"errors"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/loop"
)

func TestBackoff(t *testing.T) {
	for name, c := range map[string]struct {
		first, limit    time.Duration
		earlierFailures int
		want            time.Duration
	}{
		"first failure":          {time.Second, time.Minute, 0, time.Second},
		"last below the limit":   {time.Second, time.Minute, 5, 32 * time.Second},
		"first above the limit":  {time.Second, time.Minute, 6, time.Minute},
		"exactly the limit":      {time.Second, 8 * time.Second, 3, 8 * time.Second},
		"begins above the limit": {time.Hour, time.Minute, 0, time.Minute},
		"would overflow":         {time.Minute, time.Hour, 40, time.Hour},
		"endless failures":       {time.Minute, time.Hour, math.MaxInt, time.Hour},
		"no delay":               {0, time.Hour, 100, 0},
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, c.want, loop.Backoff(c.first, c.limit, c.earlierFailures))
		})
	}
}

func TestReceive(t *testing.T) {
	events := make(chan struct{}, 1)
	loop.Notify(events)
	require.NoError(t, loop.Receive(t.Context(), events))

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, loop.Receive(ctx, events), context.Canceled)
}

func TestEachStopsAtTheFirstError(t *testing.T) {
	errFailed := errors.New("failed")
	items := []string{"hangs", "fails", "is skipped"}
	called := make([]bool, len(items))
	hanging := make(chan struct{})
	err := loop.Each(t.Context(), 2, items, func(ctx context.Context, i int, item string) error {
		called[i] = true
		if item == "fails" {
			<-hanging
			return errFailed
		}
		close(hanging)
		<-ctx.Done()
		return ctx.Err()
	})
	require.ErrorIs(t, err, errFailed)
	require.Equal(t, []bool{true, true, false}, called)
}

func TestAll(t *testing.T) {
	doubled := make([]int, 3)
	loop.All(2, []int{1, 2, 3}, func(i, n int) { doubled[i] = 2 * n })
	require.Equal(t, []int{2, 4, 6}, doubled)
}
