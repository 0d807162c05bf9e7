package head

import (
	"context"
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWaitingCutCanBeCanceled(t *testing.T) {
	h := newWorkHead(t)
	require.True(t, h.cutMu.TryAcquire(1)) // As a verification does.
	defer h.cutMu.Release(1)
	ctx, cancel := context.WithCancel(t.Context())
	go cancel()
	require.ErrorIs(t, h.Cut(ctx, CutOptions{Before: math.MaxInt64}), context.Canceled)
}
