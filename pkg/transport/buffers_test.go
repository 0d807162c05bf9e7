package transport

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/mem"
)

func TestDefaultBufferPool(t *testing.T) {
	require.Equal(t, 64<<10, cap(*mem.DefaultBufferPool().Get(40 << 10)))
}
