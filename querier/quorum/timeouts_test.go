package quorum

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTimeoutShortenedForSlowIngester(t *testing.T) {
	long := newTimeouts(time.Hour)
	require.Equal(t, time.Hour, long.get("a"))
	long.markSlow("a")
	require.Less(t, long.get("a"), time.Second)
	require.Equal(t, time.Hour, long.get("b"))
	long.markHealthy("b")
	long.markHealthy("a")
	require.Equal(t, time.Hour, long.get("a"))

	short := newTimeouts(time.Millisecond)
	short.markSlow("a")
	require.Equal(t, time.Millisecond, short.get("a"), "the shortened timeout must not exceed the base timeout")
}
