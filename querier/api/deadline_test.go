package api_test

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// TestCancellationStopsEveryOperator in package exec checks how much work is done after the deadline.
func TestNestedLabelReplaceTimesOut(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 5000 {
			queriertest.Sample(base, 1, nil, "x", "i", fmt.Sprint(i))(app)
		}
	})
	query := "x"
	for i := range 1200 {
		query = fmt.Sprintf(`label_replace(%s, "l%d", "v", "i", ".*")`, query, i)
	}
	form := url.Values{"query": {query}, "time": {queriertest.Seconds(base)}, "timeout": {"200ms"}}
	require.Equal(t, "timeout", s.Do(http.MethodPost, "/api/v1/query", form).ErrorType)
	awaitStates(t, s)
}

// The time of a streamed read includes that which its client, such as varve import, takes to store the samples.
func TestStreamedRemoteReadMayOutlastTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(time.UnixMilli(base + hour)))
		const timeout = time.Minute
		s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) { c.Timeout = timeout })
		s.CloseSocket()
		queriertest.Fill(t, s.Ingester.DB, manySeries)
		c := &slowClient{read: func(c *slowClient) error {
			if c.writes == 1 {
				time.Sleep(2 * timeout)
			}
			return nil
		}}
		require.False(t, serveRead(t.Context(), s, c), "aborted")
		require.Greater(t, c.writes, 100)
	})
}
