package transport

import (
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/mem"
)

// gRPC's default buffer pool has no tier between 32 KiB and 1 MiB and zeroes whole buffers, so a 40 KiB message would
// make both the sender and the receiver zero 1 MiB. Its codec uses only the default pool, which must be set during
// initialization.
func init() {
	// The tiers are powers of two, from 256 B to 8 MiB.
	pool, err := mem.NewBinaryTieredBufferPool(8, 10, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23)
	if err != nil {
		panic("BUG: " + err.Error())
	}
	experimental.SetDefaultBufferPool(pool)
}
