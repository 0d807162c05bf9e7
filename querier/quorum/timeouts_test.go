package quorum

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTimeoutShortenedForSlowIngester(t *testing.T) {
	long := newTimeouts(time.Hour)
	require.False(t, long.isSlow("a"))
	long.markSlow("a")
	require.True(t, long.isSlow("a"))
	require.Less(t, long.short(), time.Second)
	require.False(t, long.isSlow("b"))
	long.markHealthy("b")
	long.markHealthy("a")
	require.False(t, long.isSlow("a"))

	short := newTimeouts(time.Millisecond)
	require.Equal(t, time.Millisecond, short.short(), "the shortened timeout must not exceed the base timeout")
}
