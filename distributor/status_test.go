package distributor

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
)

// tomorrow is an age for writeBefore that is too far in the future.
// The arguments of writeBefore after the metric are a value, and then the age of each sample in milliseconds.
const tomorrow = -86_400_000

func (s *testServer) rejectedByReason() map[string]int64 {
	counts := map[string]int64{}
	for _, r := range s.IngestionStatus(tenant.Default).Rejected {
		counts[r.Reason] = r.Samples
	}
	return counts
}

func TestIngestionStatusWindows(t *testing.T) {
	s := newTestServer(t, nil)
	result := promql.Matrix{{Metric: labels.FromStrings("__name__", "r"), Floats: []promql.FPoint{{T: ms(testNow)}}}}

	// For three minutes, a sender writes three valid samples and an invalid one every 15 s. Rule results do not count.
	for range 3 {
		for range 4 {
			s.advance(15 * time.Second)
			s.writeBefore(remotewrite.Protocol1, "x", 1, 3, 2, 1, tomorrow)
		}
		_, err := s.WriteResults(t.Context(), tenant.Default, result)
		require.NoError(t, err)
		require.InDelta(t, 3.0/15, s.IngestionStatus(tenant.Default).SamplesPerSecond, 1e-9)
	}

	// The rate covers a minute, but rejections are kept for an hour: the 12 so far, and one more.
	s.advance(30 * time.Minute)
	s.writeBefore(remotewrite.Protocol1, "latest", 1, tomorrow)
	status := s.IngestionStatus(tenant.Default)
	require.Zero(t, status.SamplesPerSecond)
	require.Equal(t, map[string]int64{"too_far_in_future": 13}, s.rejectedByReason())
	require.Contains(t, status.Rejected[0].Example, "latest")
	s.advance(30 * time.Minute)
	require.Equal(t, map[string]int64{"too_far_in_future": 1}, s.rejectedByReason())
	s.advance(30 * time.Minute)
	require.Empty(t, s.rejectedByReason())
}

// A refused request counts only the samples that had been decoded: none if it is malformed or rate-limited, and two in
// the write that finds no quorum. That write is refunded, so the next one is admitted.
// Two samples pass a burst size of 1 because rateLimiter admits any request while its balance is positive.
func TestIngestionStatusOfRefusedRequests(t *testing.T) {
	s := newTestServer(t, func(c *Config) { c.Limits = rateLimit(1, 1) })
	s.post(remotewrite.Protocol1, []byte("not snappy"))
	s.store.err = series.Errorf(series.Unavailable, "no quorum")
	s.writeBefore(remotewrite.Protocol1, "x", 1, 2, 1)
	s.store.err = nil
	s.writeBefore(remotewrite.Protocol1, "x", 1, 2, 1) // This uses up the burst.
	s.writeBefore(remotewrite.Protocol1, "x", 1, 0)
	require.Equal(t, map[string]int64{"request_rejected": 0, "unavailable": 2, "rate_limited": 0}, s.rejectedByReason())
	// Only one write of two samples was stored, and the rate covers a minute.
	require.InDelta(t, 2.0/60, s.IngestionStatus(tenant.Default).SamplesPerSecond, 1e-9)
}

func TestIngestionStatusCountsRateLimitedRequests(t *testing.T) {
	s := newTestServer(t, func(c *Config) { c.Limits = rateLimit(0.0001, 1) })
	s.writeBefore(remotewrite.Protocol1, "x", 1, 2, 1, tomorrow) // This uses up the burst, and fails only in part.
	s.writeBefore(remotewrite.Protocol1, "x", 1, 0)
	s.advance(40 * time.Minute)
	s.writeBefore(remotewrite.Protocol1, "x", 1, 0)
	requestsOfTwoDistributors := func() map[string]int64 {
		status := s.IngestionStatus(tenant.Default)
		counts := map[string]int64{}
		for _, r := range SumIngestion([]*clusterpb.IngestionStatusResponse{status, status}).Rejected {
			counts[r.Reason] = r.Requests
		}
		return counts
	}
	require.Equal(t, map[string]int64{"rate_limited": 4, "too_far_in_future": 0}, requestsOfTwoDistributors())
	s.advance(40 * time.Minute)
	require.Equal(t, map[string]int64{"rate_limited": 2}, requestsOfTwoDistributors())
}

func TestIngestionStatusOfDeletedTenant(t *testing.T) {
	s := newTestServer(t, nil)
	s.SetCatalog(catalog.New(objstore.NewInMemBucket()))
	s.writeBefore(remotewrite.Protocol1, "x", 1, 1, tomorrow)
	require.NotEmpty(t, s.rejectedByReason())
	_, err := s.catalog.DeleteTenant(t.Context(), tenant.Default)
	require.NoError(t, err)
	require.NoError(t, s.ReloadTombstones(t.Context(), tenant.Default))
	s.writeBefore(remotewrite.Protocol1, "x", 1, 0)
	require.Empty(t, s.rejectedByReason())
	require.Zero(t, s.IngestionStatus(tenant.Default).SamplesPerSecond)
}

func TestRetriesAreLossesIfTheyLast(t *testing.T) {
	for name, c := range map[string]struct {
		limits         tenant.LimitsFunc
		shed, rejected int
		want           string
	}{
		"memory is full":            {shed: 1, want: "x retry_later"},
		"the series limit is a 429": {rejected: 1, want: "x retry_later"},
		"the rate is exceeded":      {limits: rateLimit(0.001, 1), want: " rate_limited"},
	} {
		t.Run(name, func(t *testing.T) {
			s := newTestServer(t, func(cfg *Config) {
				cfg.Limits = c.limits
				cfg.RetrySeriesLimit = true
				cfg.Priority = func(_, _ string) bool { return true }
			})
			s.store.shedEntries = c.shed
			s.store.rejectEntries = c.rejected
			lostAfter := func(writes int, interval time.Duration) (lost []string) {
				for range writes {
					s.advance(interval)
					s.writeBefore(remotewrite.Protocol1, "x", 1, 2, 1, 0)
				}
				for _, l := range s.IngestionStatus(tenant.Default).Lost {
					lost = append(lost, l.Name+" "+l.Reason)
				}
				return lost
			}
			require.NotContains(t, lostAfter(4, 2*time.Minute), c.want, "now and then")
			require.NotContains(t, lostAfter(2, 30*time.Second), c.want, "for a minute")
			require.Contains(t, lostAfter(1, 30*time.Second), c.want)
			s.advance(lossExpiry)
			require.Empty(t, lostAfter(0, 0))
		})
	}
}

func TestSlowedBackfillIsNoLoss(t *testing.T) {
	s := newTestServer(t, func(c *Config) { c.Priority = func(_, _ string) bool { return true } })
	s.store.shedEntries = 1
	for range 10 {
		s.advance(30 * time.Second)
		s.writeBefore(remotewrite.Protocol1, "x", 1, 2*backfillAge.Milliseconds())
	}
	require.Empty(t, s.IngestionStatus(tenant.Default).Lost)
}

func TestShedResultsDoNotStopLaterBatches(t *testing.T) {
	s := newTestServer(t, nil)
	s.store.shedEntries = 1 // Of each batch.
	const labelBytes = 1000
	var m promql.Matrix
	for i := range resultBatchBytes / labelBytes * 3 / 2 {
		ls := labels.FromStrings("__name__", "r", "id", fmt.Sprintf("%0*d", labelBytes, i))
		m = append(m, promql.Series{Metric: ls, Floats: []promql.FPoint{{T: ms(testNow)}}})
	}
	refused, err := s.WriteResults(t.Context(), tenant.Default, m)
	require.NoError(t, err)
	require.Equal(t, 2, refused.Count(series.ReasonRetryLater))
	require.Len(t, s.store.order, len(m)-2)
}
