package gossip

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCall(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	a := tc.start("a", nil)
	tc.start("b", func(c *Config) {
		c.Handle = func(_ context.Context, request []byte) error {
			if string(request) != `"ok"` {
				return errors.New(string(request))
			}
			return nil
		}
	})
	tc.waitFor(a, "both members", alive("a", "b"))
	b := *a.Snapshot().Get("b")
	require.NoError(t, a.Call(t.Context(), b, []byte(`"ok"`)))
	require.EqualError(t, a.Call(t.Context(), b, []byte(`"bad"`)), `"bad"`)
	b.Process++
	require.ErrorContains(t, a.Call(t.Context(), b, []byte(`"ok"`)), "another process")
}
