package wire

import (
	"math/bits"
	"sync"

	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/mem"
)

// gRPC's codec takes its buffers from the process' pool only, and that can be set before anything runs only.
func init() { experimental.SetDefaultBufferPool(&buffers{}) }

// smallestBuffer and largestBuffer bound, as powers of two, the buffers that are kept for the next message.
const (
	smallestBuffer = 8  // 256 bytes
	largestBuffer  = 23 // 8 MiB
)

// buffers is a pool of buffers of each power of two. gRPC's own has none between 32 KiB and 1 MiB, and clears all of a buffer
// that it gives away: a message of 40 KiB had both its ends clear a megabyte. Who gets one of these writes it before reading it.
type buffers struct {
	pools [largestBuffer + 1]sync.Pool // of *[]byte with a capacity of at least 1<<i
}

// Get implements mem.BufferPool.
func (b *buffers) Get(length int) *[]byte {
	size := max(smallestBuffer, bits.Len(uint(max(length, 1)-1)))
	if size > largestBuffer {
		buf := make([]byte, length)
		return &buf
	}
	if buf, ok := b.pools[size].Get().(*[]byte); ok {
		*buf = (*buf)[:length]
		return buf
	}
	buf := make([]byte, length, 1<<size)
	return &buf
}

// Put implements mem.BufferPool.
func (b *buffers) Put(buf *[]byte) {
	if size := bits.Len(uint(cap(*buf))) - 1; size >= smallestBuffer && size <= largestBuffer {
		b.pools[size].Put(buf)
	}
}

var _ mem.BufferPool = &buffers{}
