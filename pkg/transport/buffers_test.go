package transport

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/mem"
)

// The init function in buffers.go installs a pool whose tiers are powers of two. gRPC's own would return 1 MiB.
func TestDefaultBufferPool(t *testing.T) {
	require.Equal(t, 64<<10, cap(*mem.DefaultBufferPool().Get(40 << 10)))
}
