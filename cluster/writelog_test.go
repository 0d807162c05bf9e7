package cluster

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestWriteFailureLogRateLimit(t *testing.T) {
	t.Parallel()
	var log bytes.Buffer
	w := &loggingIngester{name: "ingester-0", log: slog.New(slog.NewTextHandler(&log, nil))}
	writeErr := errors.New("certificate required")
	lines := func() int { return strings.Count(log.String(), "\n") }
	w.observe(nil, noon)
	w.observe(series.Errorf(series.Invalid, "invalid request"), noon)
	require.Zero(t, lines())
	w.observe(writeErr, noon)
	w.observe(writeErr, noon.Add(59*time.Second))
	require.Equal(t, 1, lines())
	require.Contains(t, log.String(), `member=ingester-0 err="certificate required"`)
	w.observe(writeErr, noon.Add(time.Minute))
	require.Equal(t, 2, lines())
	w.observe(nil, noon.Add(61*time.Second))
	w.observe(nil, noon.Add(62*time.Second))
	require.Equal(t, 3, lines())
	require.Contains(t, log.String(), "accepting writes again")
	w.observe(writeErr, noon.Add(63*time.Second))
	require.Equal(t, 4, lines())
}
