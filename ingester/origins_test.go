package ingester

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// An origin is a series as a client has sent it, before relabeling gave several the same labels. A new origin takes
// over, and the first sample of one that returns is rejected. If both go on sending, the lower wins; see origins.go.
func TestReturningOrigin(t *testing.T) {
	t.Parallel()
	// Each digit is the origin of a sample, and x marks those that are rejected.
	for _, c := range []struct{ name, origins, want string }{
		{name: "higher origin returns for good", origins: "21222", want: "..x.."},
		{name: "lower origin returns for good", origins: "12111", want: "..x.."},
		// Each origin loses the sample with which it first returns. From then on, only origin 1 is accepted.
		{name: "alternating, higher origin first", origins: "212121", want: "..xxx."},
		{name: "alternating, lower origin first", origins: "121212", want: "..xx.x"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := &originState{owner: uint64(c.origins[0])}
			got := "." // The first sample has made its origin the owner.
			for i, origin := range c.origins[1:] {
				switch s.admit(uint64(origin), int64(i+1), false) {
				case originAccepted:
					got += "."
				case originCollides:
					got += "x"
				case originIgnored:
					got += "?"
				}
			}
			require.Equal(t, c.want, got)
		})
	}
}
