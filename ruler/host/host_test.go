package host_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler/host"
)

// newHost returns a Host whose queries count themselves, and whose writes have one result refused for a reason.
func newHost(queries *atomic.Int64, refusal series.Reason) *host.Host {
	return host.New(host.Config{MaxConcurrent: 1}, host.Options{
		Catalog: catalog.New(objstore.NewInMemBucket()),
		Query: func(context.Context, rules.Query) (promql.Matrix, error) {
			queries.Add(1)
			return nil, nil
		},
		Write: func(context.Context, string, promql.Matrix) (*series.Rejections, error) {
			refused := &series.Rejections{}
			refused.Add(refusal, 1, nil)
			return refused, nil
		},
	})
}

func TestOnlyWorkOnThePastWaitsForTheModel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var queries atomic.Int64
		h := newHost(&queries, "")
		start := func(query rules.QueryFunc, name string) {
			go func() {
				_, err := query(tenant.NewContext(t.Context(), name), rules.Query{})
				assert.NoError(t, err)
			}()
			time.Sleep(time.Second)
		}
		end := h.BeginModelStep("a")
		start(h.QueryBehindModel, "a")
		require.Zero(t, queries.Load())
		start(h.QueryBehindModel, "b")
		start(h.QueryInTurn, "a")
		require.EqualValues(t, 2, queries.Load())
		end()
		time.Sleep(time.Second)
		require.EqualValues(t, 3, queries.Load())
	})
}

func TestRefusedResults(t *testing.T) {
	write := func(refusal series.Reason) error { return newHost(nil, refusal).WriteResults(t.Context(), nil) }
	require.NoError(t, write(series.ReasonConflict), "a previous owner has stored the result")

	shed := write(series.ReasonRetryLater)
	require.ErrorAs(t, shed, &host.ShedError{})
	require.True(t, rules.Retryable(shed))

	rejected := write(series.ReasonSeriesLimit)
	require.ErrorAs(t, rejected, new(*series.Rejections))
	require.False(t, rules.Retryable(rejected))
}
