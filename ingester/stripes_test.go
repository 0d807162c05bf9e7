package ingester

import "testing"

func TestStripesFor(t *testing.T) {
	t.Parallel()
	inUse := 0
	for i, want := range []int{131072, 65536, 32768, 16384, 8192, 4096, 2048, 2048, 2048, 2048} {
		got := stripesFor(0, inUse, 0)
		if got != want {
			t.Errorf("new tenant %d: got %d stripes, want %d", i, got, want)
		}
		inUse += got
	}
	if got := stripesFor(0, 0, 128<<20); got != 16384 {
		t.Errorf("got %d stripes with 128 MiB, want 16384", got)
	}
	for _, c := range []struct {
		series int64
		inUse  int
		want   int
	}{
		{0, 10 * initialStripeBudget, 2048},
		{1, initialStripeBudget, 2048},
		{100_000, initialStripeBudget, 8192},
		{1_000_000, initialStripeBudget, 65536},
		{1_000_000, 0, 131072},
		{3_000_000, 0, 262144},
		{1 << 40, initialStripeBudget, 1 << 20},
	} {
		if got := stripesFor(c.series, c.inUse, 1<<30); got != c.want {
			t.Errorf("stripesFor(%d, %d) = %d, want %d", c.series, c.inUse, got, c.want)
		}
	}
}
