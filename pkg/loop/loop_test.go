package loop_test

import (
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
