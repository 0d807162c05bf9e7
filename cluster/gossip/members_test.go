package gossip

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestCrashedProcessDoesNotReturnWhenItsSuccessorLeaves(t *testing.T) {
	now := time.Unix(1000, 0)
	l := &members{known: map[uint64]Member{}, left: map[uint64]leaveRecord{}}
	crashed := Meta{Name: "a", Process: 1}
	successor := Meta{Name: "a", Process: 2}
	l.markAlive(crashed, "a:1", now)
	l.markGone(&crashed, false /* graceful */, now)
	l.markAlive(successor, "a:1", now)
	l.markGone(&successor, true /* graceful */, now)
	for _, m := range l.membership().Members {
		require.NotEqual(t, crashed.Process, m.Process)
	}
}
