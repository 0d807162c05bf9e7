package main

import (
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"
)

// Replica b scrapes a node once more than replica a before the node dies. Deduplication follows a.
func TestXIDThatOnlyOneReplicaSaw(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0, gpuModelFlags...)
	from := s.now.Add(-time.Hour)
	death := from.Add(20*time.Minute + 10*time.Second)
	var req prompb.WriteRequest
	for replica, offset := range map[string]time.Duration{"a": 28 * time.Second, "b": 5 * time.Second} {
		for _, metric := range []string{"DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_XID_ERRORS"} {
			ts := prompb.TimeSeries{Labels: prompb.FromLabels(labels.FromStrings("__name__", metric,
				"Hostname", "n1", "UUID", "GPU-1", "prometheus_replica", replica), nil)}
			for at := from.Add(offset); at.Before(death); at = at.Add(30 * time.Second) {
				sample := prompb.Sample{Timestamp: at.UnixMilli()}
				if metric == "DCGM_FI_DEV_GPU_TEMP" {
					sample.Value = 60
				} else if death.Sub(at) < 10*time.Second {
					sample.Value = 79
				}
				ts.Samples = append(ts.Samples, sample)
			}
			req.Timeseries = append(req.Timeseries, ts)
		}
	}
	body, err := req.Marshal()
	require.NoError(t, err)
	require.Less(t, s.postWrite(body).Code, 300)
	s.settle()
	at := death.Add(2 * time.Minute)
	require.Equal(t, "0", s.values("max_over_time(DCGM_FI_DEV_XID_ERRORS[1h])", at), "deduplication must hide it")
	require.Equal(t, "1", s.values(`count(varve:gpu_fault_timestamp_seconds{xid="79"})`, at))
	const failure = `varve:ledger_failure_end_timestamp_seconds{reason="xid 79", uuid="1"}`
	require.Equal(t, "1", s.values("count("+failure+")", at))
}
