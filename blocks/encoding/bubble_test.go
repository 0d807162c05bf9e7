package encoding

import (
	"bytes"
	"runtime"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// Other packages write and read blocks in synctest bubbles. Using a channel outside the bubble that created it is
// fatal, so the shared codecs must not keep one. Each size below reuses them in a new bubble.
func TestCodecsOutliveSynctestBubbles(t *testing.T) {
	runtime.GC() // Two cycles empty the pools.
	runtime.GC()
	for _, repeats := range []int{1, 0, 100, 1 << 15, 1 << 19} {
		synctest.Test(t, func(t *testing.T) {
			want := bytes.Repeat([]byte("page"), repeats)
			got, err := decompress(nil, compress(nil, want))
			require.NoError(t, err)
			require.True(t, bytes.Equal(want, got))
		})
	}
}
