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
		c.Handle = func(_ context.Context, request []byte) ([]byte, error) {
			if string(request) != `"ok"` {
				return nil, errors.New(string(request))
			}
			return []byte("1"), nil
		}
	})
	tc.waitFor(a, "both members", alive("a", "b"))
	b := *a.Snapshot().Get("b")
	response, err := a.Call(t.Context(), b, []byte(`"ok"`))
	require.NoError(t, err)
	require.Equal(t, "1", string(response))
	_, err = a.Call(t.Context(), b, []byte(`"bad"`))
	require.EqualError(t, err, `"bad"`)
	b.Process++
	_, err = a.Call(t.Context(), b, []byte(`"ok"`))
	require.ErrorContains(t, err, "another process")
}
