package admit

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestHoldLimit(t *testing.T) {
	for name, c := range map[string]struct {
		cause   Cause
		age     time.Duration
		m       Memory
		seconds []int // The times of the refusals.
		want    Verdict
	}{
		"a first refusal":         {cause: FullMemory, m: Memory{FullFor: time.Hour}, seconds: []int{0}, want: Retry},
		"a brief shortage":        {cause: FullMemory, seconds: []int{0, 29}, want: Retry},
		"a long shortage":         {cause: FullMemory, seconds: []int{0, 29, 30}, want: Reject},
		"a slow eviction":         {cause: FullMemory, m: Memory{Evicting: true}, seconds: []int{0, 30}, want: Reject},
		"an oversized head":       {cause: HeadSize, seconds: []int{0, 30}, want: Reject},
		"a scrape each minute":    {cause: FullMemory, seconds: []int{0, 30, 90, 150}, want: Reject},
		"a later shortage":        {cause: FullMemory, seconds: []int{0, 30, 91, 120}, want: Retry},
		"a sender's clock ahead":  {cause: FullMemory, age: -5 * time.Minute, seconds: []int{0, 30}, want: Reject},
		"a backlog":               {cause: FullMemory, age: time.Hour, seconds: []int{0, 30}, want: Retry},
		"full during a start":     {cause: FullMemory, m: Memory{Starting: true}, seconds: []int{0, 30}, want: Retry},
		"idle series not counted": {cause: ActiveSeries, seconds: []int{0, 30}, want: Retry},
	} {
		t.Run(name, func(t *testing.T) {
			var h Hold
			var d Decision
			for _, second := range c.seconds {
				now := time.Unix(int64(second), 0)
				d, h = h.Limit(Decision{Retry, c.cause}, now.Add(-c.age), now, c.m)
			}
			require.Equal(t, Decision{c.want, c.cause}, d)
		})
	}
}
