package ingester

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLargeTenantsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const large, small = 100 << 20, 1 << 20
		turns := newTurns(1 << 30)
		mustWait := func(size int64) bool {
			ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
			defer cancel()
			_, err := turns.take(ctx, size)
			return err != nil
		}
		release, err := turns.take(t.Context(), large)
		require.NoError(t, err)
		require.True(t, mustWait(large))
		require.False(t, mustWait(small))
		require.False(t, mustWait(small))
		require.True(t, mustWait(small))
		release()
		require.False(t, mustWait(large))
	})
}
