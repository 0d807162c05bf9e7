package input_test

import (
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"

	"github.com/varvedb/varve/pkg/input"
)

// The text is longer than the decoder's buffers, so that characters straddle their ends.
func TestLongText(t *testing.T) {
	text := strings.Repeat("a ß 牢 😀\n", 5000)
	for _, order := range []unicode.Endianness{unicode.LittleEndian, unicode.BigEndian} {
		utf16, err := unicode.UTF16(order, unicode.UseBOM).NewEncoder().String(text)
		require.NoError(t, err)
		for _, saved := range []string{text, "\ufeff" + text, utf16} {
			got, err := input.Text([]byte(saved))
			require.NoError(t, err)
			require.Equal(t, text, string(got))
		}
	}
	_, err := input.Text([]byte(text + "\xfc\n" + text))
	require.EqualError(t, err, "line 5001: invalid character; save the file as UTF-8")
}

// However an integer's digits are grouped, it is either refused or read as itself.
func TestGroupedIntegersAreNeverMisread(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 2000 {
		want := 1 + rng.Int64N(1<<rng.IntN(50))
		want *= []int64{1, 1000}[rng.IntN(2)]
		for _, separator := range []string{"", "_", ".", ",", " ", "'", "\u00a0"} {
			text := strconv.FormatInt(want, 10)
			for i := len(text) - 3; i > 0; i -= 3 {
				text = text[:i] + separator + text[i:]
			}
			got, err := input.Integer(text)
			if err == nil || separator == "" || separator == "_" {
				require.Equal(t, want, got, text)
			}
		}
	}
}
