package quorum

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTimeoutShortenedForSlowIngester(t *testing.T) {
	p := newTimeouts(time.Hour)
	require.Equal(t, time.Hour, p.get("a"))
	p.markSlow("a")
	require.Less(t, p.get("a"), time.Second)
	require.Equal(t, time.Hour, p.get("b"))
	p.markHealthy("b")
	p.markHealthy("a")
	require.Equal(t, time.Hour, p.get("a"))

	short := newTimeouts(time.Millisecond)
	short.markSlow("a")
	require.Equal(t, time.Millisecond, short.get("a"), "must not exceed the base timeout")
}
