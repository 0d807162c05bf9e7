package querier

import (
	"context"
	"testing"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
)

type filterFunc func()

func (f filterFunc) Accept(string) (bool, float64) {
	f()
	return true, 1
}

func TestSearchStopsWhenCanceled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	calls := 0
	hints := &storage.SearchHints{Filter: filterFunc(func() {
		calls++
		cancel()
	})}
	require.ErrorIs(t, searchResults(ctx, []string{"a", "b", "c"}, hints, nil, nil).Err(), context.Canceled)
	require.Equal(t, 1, calls)
}
