package ingester

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReturningOrigin(t *testing.T) {
	t.Parallel()
	// Each digit is the origin of a sample, and x marks those that are rejected.
	for origins, want := range map[string]string{
		"21222": "..x..", "12111": "..x..", "212121": "..xxx.", "121212": "..xx.x",
	} {
		s, got := &originState{owner: uint64(origins[0])}, "."
		for i, origin := range origins[1:] {
			verdict := s.admit(uint64(origin), int64(i+1), false)
			got += map[originVerdict]string{originAccepted: ".", originCollides: "x"}[verdict]
		}
		require.Equal(t, want, got, origins)
	}
}
