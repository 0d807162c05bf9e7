package transport

import (
	"math/bits"
	"sync"

	"google.golang.org/grpc/experimental"
)

// gRPC's codec uses only the default pool, which must be set during initialization.
func init() { experimental.SetDefaultBufferPool(&bufferPool{}) }

// Bounds on pooled buffer sizes, as powers of two.
const (
	minBufferShift = 8  // 256 bytes
	maxBufferShift = 23 // 8 MiB
)

// bufferPool has one tier per power of two and does not zero buffers, so callers must write before reading. gRPC's
// default pool has no tier between 32 KiB and 1 MiB and zeroes whole buffers, so a 40 KiB message makes both the sender
// and the receiver zero 1 MiB.
type bufferPool struct {
	pools [maxBufferShift + 1]sync.Pool // of *[]byte with a capacity of at least 1<<i
}

func (b *bufferPool) Get(length int) *[]byte {
	shift := max(minBufferShift, bits.Len(uint(max(length, 1)-1)))
	if shift > maxBufferShift {
		buf := make([]byte, length)
		return &buf
	}
	if buf, ok := b.pools[shift].Get().(*[]byte); ok {
		*buf = (*buf)[:length]
		return buf
	}
	buf := make([]byte, length, 1<<shift)
	return &buf
}

func (b *bufferPool) Put(buf *[]byte) {
	if shift := bits.Len(uint(cap(*buf))) - 1; shift >= minBufferShift && shift <= maxBufferShift {
		b.pools[shift].Put(buf)
	}
}
