package transport

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLogLimiter(t *testing.T) {
	var l LogLimiter
	now := time.Unix(1000, 0)
	count := func(format string) (allowed int) {
		for i := range 1000 {
			if l.Allow(fmt.Sprintf(format, i), now) {
				allowed++
			}
		}
		return allowed
	}
	// Messages that differ only in a port count as one. These two leave room for maxLogMessages-2 others.
	require.Equal(t, 1, count("read tcp 10.0.0.1:9434->10.0.0.2:%d: connection reset"))
	require.Equal(t, 1, count("no key from=[::1]:%d"))
	require.Equal(t, maxLogMessages-2, count("unsupported version %d"))
	now = now.Add(logInterval - 1)
	require.Zero(t, count("no key from=[::1]:%d"))
	now = now.Add(1)
	require.Equal(t, 1, count("no key from=[::1]:%d"))
	require.Len(t, TruncateLog(strings.Repeat("x", 1<<16)), maxLogRunes)
}
