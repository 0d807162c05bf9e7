package quorum

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/versions"
)

// The version of an hour tells the results cache whether its samples may have changed. It is the sum over all
// ingesters, so a write to any one must change it, and an ingester that fails to answer must fail the call.
func TestVersions(t *testing.T) {
	fx := newFixture(t, 3)
	read := func() (uint64, error) {
		hours, _ := versions.ForDays(0, 0)
		err := fx.store.AddVersions(t.Context(), "a", hours)
		return hours.Values[0], err
	}
	seen := map[uint64]bool{}
	requireChanged := func() {
		v, err := read()
		require.NoError(t, err)
		require.False(t, seen[v])
		seen[v] = true
		again, _ := read()
		require.Equal(t, v, again)
	}
	requireChanged()
	for _, ing := range fx.fakes {
		ing.versions.Record(0, 0)
		requireChanged()
	}

	fx.fakes[0].err = errors.New("broken")
	_, err := read()
	require.ErrorContains(t, err, "ingester-00: broken")
	// An ingester that is known to be down is not asked. The other two are a quorum, and the sum loses its part.
	fx.setUnavailable(0)
	requireChanged()

	fx.fakes[1].hang = make(chan struct{})
	fx.setTimeout(time.Millisecond)
	_, err = read()
	require.Error(t, err)
	require.True(t, fx.store.timeouts.isSlow("ingester-01"))

	fx.setUnavailable(1)
	_, err = read()
	require.ErrorContains(t, err, "no read quorum")
}
