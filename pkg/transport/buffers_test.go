package transport

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/mem"
)

func TestBuffers(t *testing.T) {
	b := &bufferPool{}
	for _, n := range []int{0, 1, 255, 256, 257, 1 << 12, 1<<12 + 1, 40 << 10, 1 << 23, 1<<23 + 1, 64 << 20} {
		for range 3 {
			buf := b.Get(n)
			require.Len(t, *buf, n)
			require.LessOrEqual(t, cap(*buf), max(256, 2*n), "buffer is oversized")
			b.Put(buf)
		}
	}
	foreign := make([]byte, 0, 3000) // not allocated by the pool
	b.Put(&foreign)
	for range 3 {
		require.Len(t, *b.Get(2048), 2048)
		require.Len(t, *b.Get(4096), 4096)
	}
}

func TestDefaultBufferPool(t *testing.T) {
	require.IsType(t, &bufferPool{}, mem.DefaultBufferPool())
}

func BenchmarkBuffers(b *testing.B) {
	for name, pool := range map[string]mem.BufferPool{
		"varve": &bufferPool{},
		"grpc":  mem.NewTieredBufferPool(256, 4<<10, 16<<10, 32<<10, 1<<20),
	} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				pool.Put(pool.Get(40 << 10))
			}
		})
	}
}
