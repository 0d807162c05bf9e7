package ingester

import (
	"cmp"
	"context"
	"math"

	"golang.org/x/sync/semaphore"
)

// turns bounds the memory that the cuts, or the uploads, of all tenants take together. Those that may need the memory
// of a whole block run one at a time. Small ones have their own turns, so that a large tenant does not hold them up.
type turns struct {
	large, small *semaphore.Weighted
	maxSmall     int64 // In bytes.
}

const (
	// A head or block is small if it takes at most 1/smallDivisor of the limit. Writing it takes a few times as much.
	smallDivisor  = 200
	minSmallBytes = 1 << 20
	// Each turn also takes buffers of a fixed size, so there is a small one for each memoryPerTurn of the limit.
	memoryPerTurn = 512 << 20
	minSmallTurns = 2
	maxSmallTurns = 4
)

// newTurns takes Config.MemoryLimit.
func newTurns(limit int64) *turns {
	limit = cmp.Or(limit, math.MaxInt64)
	return &turns{
		large:    semaphore.NewWeighted(1),
		small:    semaphore.NewWeighted(min(max(limit/memoryPerTurn, minSmallTurns), maxSmallTurns)),
		maxSmall: max(limit/smallDivisor, minSmallBytes),
	}
}

// take waits for the turn of a head or block with the given size in bytes.
func (t *turns) take(ctx context.Context, size int64) (release func(), _ error) {
	lane := t.small
	if size > t.maxSmall {
		lane = t.large
	}
	return func() { lane.Release(1) }, lane.Acquire(ctx, 1)
}
