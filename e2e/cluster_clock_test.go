package e2e

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// To a distributor whose clock is a quarter of an hour behind all samples of now are from the future. It must not refuse them for good, as their senders
// would drop them: others take them.
func TestClusterClockThatIsWrong(t *testing.T) {
	t.Parallel() // it waits most of the time
	c := newCluster(t)
	distributor, querier := c.usual()
	late := c.start("late", "distributor", "--clock-skew=-15m")
	now := time.Now()
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	e.Series(series.FromStrings("__name__", "now"))
	e.Sample(0, now.UnixMilli(), 1)
	waitFor(t, "it knows that its clock is wrong", func() bool {
		s, err := late.status()
		return err == nil && s.NotReady == "local clock is 15m0s behind the cluster median"
	})
	code, message := late.post(remotewrite.Protocol2, e.Snappy())
	require.Equal(t, 503, code, message)
	require.Contains(t, message, "local clock is 15m0s behind")
	code, message = distributor.post(remotewrite.Protocol2, e.Snappy())
	require.Equal(t, 204, code, message)
	require.Len(t, querier.instant("now", now), 1)
}
