package scan

import (
	"context"
	"errors"
	"testing"
)

// A canceled query must not wait for another query's load of the same entry.
func TestGetOrLoadCanceledWaiter(t *testing.T) {
	// The cache keeps its newest entry even if that exceeds the capacity, so one byte is enough.
	r := NewReader(nil, 1, nil)
	loading := make(chan struct{})
	done := make(chan struct{})
	first := make(chan int)
	go func() {
		value, _ := getOrLoad(t.Context(), r, cacheKey{}, func() (int, int64, error) {
			close(loading)
			<-done
			return 7, 1, nil
		})
		first <- value
	}()
	<-loading

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	reload := func() (int, int64, error) { return 8, 1, nil }
	if value, err := getOrLoad(ctx, r, cacheKey{}, reload); !errors.Is(err, context.Canceled) {
		t.Errorf("canceled query: got %d, %v, want context.Canceled", value, err)
	}

	close(done)
	if value := <-first; value != 7 {
		t.Errorf("first query: got %d, want 7", value)
	}
	if value, err := getOrLoad(t.Context(), r, cacheKey{}, reload); value != 7 || err != nil {
		t.Errorf("later query: got %d, %v, want the cached 7", value, err)
	}
}
