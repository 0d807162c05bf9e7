package holders

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestWhoWasLateIsWaitedForBriefly(t *testing.T) {
	p := newPatience(time.Hour)
	require.Equal(t, time.Hour, p.with("a"))
	p.noteLate("a")
	require.Less(t, p.with("a"), time.Second)
	require.Equal(t, time.Hour, p.with("b"))
	p.answered("b")
	p.answered("a")
	require.Equal(t, time.Hour, p.with("a"))

	hasty := newPatience(time.Millisecond)
	hasty.noteLate("a")
	require.Equal(t, time.Millisecond, hasty.with("a"), "never longer than usual")
}
