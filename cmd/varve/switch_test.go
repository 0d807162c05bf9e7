package main

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"
)

// failoverCase is a series of an HA pair, whose replica a fails just after b has restarted.
type failoverCase struct {
	metric      string
	baseline    float64   // What a reads for half an hour.
	peak        []float64 // What a reads next, and last.
	bothSawPeak bool      // Whether b is back in time for the last value of peak.
	after       float64   // What b reads for half an hour after the failure.
}

// sendFailover sends c. The replicas scrape every 15s, b 2s after a, and a for the last time at failure.
func (s *simulation) sendFailover(name string, failure time.Time, c failoverCase) {
	const interval, scrapes = 15 * time.Second, 120
	a := prompb.TimeSeries{Labels: prompb.FromLabels(labels.FromStrings("__name__", name, "prometheus_replica", "a"), nil)}
	b := prompb.TimeSeries{Labels: prompb.FromLabels(labels.FromStrings("__name__", name, "prometheus_replica", "b"), nil)}
	add := func(ts *prompb.TimeSeries, sinceFailure time.Duration, v float64) {
		ts.Samples = append(ts.Samples, prompb.Sample{Timestamp: failure.Add(sinceFailure).UnixMilli(), Value: v})
	}
	for i := range scrapes {
		add(&a, time.Duration(i+1-scrapes-len(c.peak))*interval, c.baseline)
	}
	for i, v := range c.peak {
		add(&a, time.Duration(i+1-len(c.peak))*interval, v)
	}
	if c.bothSawPeak {
		add(&b, 2*time.Second-interval, c.peak[len(c.peak)-1])
	}
	for i := range scrapes {
		add(&b, 2*time.Second+time.Duration(i)*interval, c.after)
	}

	body, err := (&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{a, b}}).Marshal()
	require.NoError(s.t, err)
	resp := s.postWrite(body)
	require.Equal(s.t, http.StatusNoContent, resp.Code, resp.Body)
}

// A peak before a switch between HA replicas is shown wherever it is stored, and even if the query ends with it. Near
// midnight, only the next day's samples show that the incoming replica does not lag.
func TestPeakBeforeSwitchIsKept(t *testing.T) {
	t.Parallel()
	cases := []failoverCase{
		{metric: "xid", peak: []float64{79}, bothSawPeak: true, after: 48},
		{metric: "temperature", baseline: 60, peak: []float64{66, 72, 78, 84, 90, 94}, after: 61},
		{metric: "ecc_errors", peak: []float64{1, 2}},
	}
	midnight := simulationStart.Truncate(day).Add(-3 * day)
	failures := map[string]time.Time{
		"mid_hour":        midnight.Add(-90 * time.Minute),
		"before_the_hour": midnight.Add(-65*time.Minute - 5*time.Second),
		"before_midnight": midnight.Add(-2 * time.Minute),
		// b's last sample of the day is too early to rule out a lag.
		"five_minutes_before_midnight": midnight.Add(-5*time.Minute - 5*time.Second),
	}
	s := newSimulation(t, 0, "--compactor.ha-replica-retention=30d")
	for when, failure := range failures {
		for _, c := range cases {
			s.sendFailover(c.metric+"_"+when, failure, c)
		}
	}
	requirePeaks := func(stage string) {
		for when, failure := range failures {
			for _, c := range cases {
				want := fmt.Sprint(c.peak[len(c.peak)-1])
				name := c.metric + "_" + when
				require.Equal(t, want, s.values(name, failure), "%s, %s", name, stage)
				query := fmt.Sprintf("max_over_time(%s[2d])", name)
				require.Equal(t, want, s.values(query, midnight.Add(day)), "%s, %s", query, stage)
			}
		}
	}

	requirePeaks("in the head")
	s.flush()
	requirePeaks("uploaded")
	s.compactFor(time.Hour)
	require.NotEmpty(t, s.loadListing().Downsampled)
	requirePeaks("compacted")
	s.compactFor(30*day, 8*day)
	require.Len(t, s.loadListing().Raw, 2)
	requirePeaks("without HA replicas")
}
