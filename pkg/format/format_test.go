package format_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/format"
)

type object struct {
	N int `json:"n,omitzero"`
}

func TestRoundTrip(t *testing.T) {
	for _, c := range []struct {
		in   object
		want string
	}{
		{object{}, `{"format":1}`},
		{object{N: 7}, `{"format":1,"n":7}`},
	} {
		data, err := format.Marshal(c.in)
		require.NoError(t, err)
		require.Equal(t, c.want, string(data))
		var out object
		require.NoError(t, format.Unmarshal(data, &out))
		require.Equal(t, c.in, out)
	}
	_, err := format.Marshal([]object{})
	require.ErrorContains(t, err, "not encoded as a JSON object")
}

func TestNewerIsNotCorrupt(t *testing.T) {
	for _, newer := range []string{`{"format":2,"n":7}`, `{"n":"another type","format":2}`} {
		var out object
		require.ErrorIs(t, format.Unmarshal([]byte(newer), &out), format.ErrNewer)
		require.Zero(t, out)
	}
	for _, corrupt := range []string{"", `{"format":1`, `{"format":1,"n":"x"}`} {
		err := format.Unmarshal([]byte(corrupt), &object{})
		require.Error(t, err)
		require.NotErrorIs(t, err, format.ErrNewer)
	}
	require.NoError(t, format.Unmarshal([]byte(`{"format":1,"added":true}`), &object{}))
}
