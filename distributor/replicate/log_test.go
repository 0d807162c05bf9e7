package replicate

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
	noon := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	var log bytes.Buffer
	owner := NewOwner("ingester-0", nil)
	logger := slog.New(slog.NewTextHandler(&log, nil))
	writeErr := errors.New("certificate required")
	lines := func() int { return strings.Count(log.String(), "\n") }
	// An invalid request is not the ingester's failure. Others are logged once a minute, and a recovery is logged once
	// and starts that minute over.
	owner.logResult(logger, nil, noon)
	owner.logResult(logger, series.Errorf(series.Invalid, "invalid request"), noon)
	require.Zero(t, lines())
	owner.logResult(logger, writeErr, noon)
	owner.logResult(logger, writeErr, noon.Add(59*time.Second))
	require.Equal(t, 1, lines())
	require.Contains(t, log.String(), `member=ingester-0 err="certificate required"`)
	owner.logResult(logger, writeErr, noon.Add(time.Minute))
	require.Equal(t, 2, lines())
	owner.logResult(logger, nil, noon.Add(61*time.Second))
	owner.logResult(logger, nil, noon.Add(62*time.Second))
	require.Equal(t, 3, lines())
	require.Contains(t, log.String(), "accepting writes again")
	owner.logResult(logger, writeErr, noon.Add(63*time.Second))
	require.Equal(t, 4, lines())
}
