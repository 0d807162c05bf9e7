package distributor

import (
	"context"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

type gpuFlagRecorder struct {
	Appender
	hasGPUs bool
}

func (r *gpuFlagRecorder) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	r.hasGPUs = b.HasGPUs
	return r.Appender.Append(ctx, tenant, b, res)
}

func TestBatchesSayThatTenantHasGPUs(t *testing.T) {
	s := newTestServer(t, func(c *Config) {
		c.Priority = func(_, metric string) bool { return strings.HasPrefix(metric, "gpu_") }
		c.GPULabels = func(string) []string { return []string{"UUID"} }
	})
	r := &gpuFlagRecorder{Appender: s.appender}
	s.appender = r
	send := func(pairs ...string) {
		e := remotewrite.NewEncoder(remotewrite.Protocol1)
		addSample(e, 1, pairs...)
		require.Equal(t, http.StatusNoContent, s.post(remotewrite.Protocol1, e.Snappy()).code)
	}
	send("__name__", "gpu_up")
	send("UUID", "1", "__name__", "app")
	send("__name__", "a")
	require.False(t, r.hasGPUs)
	send("UUID", "1", "__name__", "gpu_temp")
	send("__name__", "b")
	require.True(t, r.hasGPUs)
}
