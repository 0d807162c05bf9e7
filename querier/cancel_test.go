package querier_test

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// A piece is listed under the ID of its query, and stops when that is canceled.
func TestCancelSplitQuery(t *testing.T) {
	t.Parallel()
	s := newSplitServer(t)
	ingester := &hookedIngester{Recent: s.Ingester}
	members := startSplitting(t, s, 3, func(i int, _ *querier.Config, opts *querier.Options) {
		if i != 0 {
			opts.Ingesters = ingester
			return
		}
		opts.Ingesters = &hangsInScans{s.Ingester} // Or else it would take the pieces over.
	})
	coordinator, other := members[0], members[2]
	entered, canceled := ingester.hang()
	response := make(chan queriertest.Response)
	go func() { response <- coordinator.queryTwoHours("sum(up)") }()
	<-entered

	var pieces []struct{ ID, Endpoint string }
	require.Eventually(t, func() bool {
		return json.Unmarshal(other.Get("/api/v1/status/active_queries", nil).Data, &pieces) == nil && len(pieces) > 0
	}, time.Minute, time.Millisecond)
	require.Equal(t, "piece", pieces[0].Endpoint)
	form := url.Values{"id": {pieces[0].ID}}
	require.Equal(t, http.StatusNoContent, coordinator.Do(http.MethodPost, "/api/v1/admin/cancel_query", form).Code)

	got := <-response
	require.Equal(t, "canceled", got.ErrorType, got.Body)
	require.Equal(t, "an operator canceled the query with the ID "+pieces[0].ID, got.Error)
	<-canceled
	for _, m := range members {
		require.Eventually(t, func() bool { return m.Metric("varve_queries_in_flight") == 0 }, time.Minute, time.Millisecond)
	}
}

// hangsInScans answers only the lookups by which a query's work is estimated.
type hangsInScans struct{ source.Recent }

func (h *hangsInScans) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	if req.LabelsOnly {
		return h.Recent.Scan(ctx, req)
	}
	<-ctx.Done()
	return nil, ctx.Err()
}
