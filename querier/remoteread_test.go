package querier_test

import (
	"bytes"
	"io"
	"net/http"
	"testing"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"
)

// A lookup finds the same series after their raw samples have expired, and if its hints have no time range.
func TestRemoteReadWithSeriesHint(t *testing.T) {
	s, _ := newMonthServer(t, twoTeams...)
	_, body := s.RemoteRead(midnight, midnight+threeDays, prompb.ReadRequest_SAMPLES)
	// A lookup returns the series of a full read, each without samples.
	want := map[string]int{}
	for series := range countSamples(t, body) {
		want[series] = 0
	}
	require.NotEmpty(t, want)
	s.setRetention(10, downsampledOnly)

	lookUp := func(kind prompb.ReadRequest_ResponseType) []byte {
		request := prompb.ReadRequest{
			AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{kind},
			Queries: []*prompb.Query{{
				StartTimestampMs: midnight,
				EndTimestampMs:   midnight + threeDays,
				Matchers:         []*prompb.LabelMatcher{{Type: prompb.LabelMatcher_RE, Name: "__name__", Value: ".+"}},
				Hints:            &prompb.ReadHints{Func: "series"},
			}},
		}
		encoded, err := request.Marshal()
		require.NoError(t, err)
		resp, err := http.Post(s.URL+"/api/v1/read", "application/x-protobuf", bytes.NewReader(snappy.Encode(nil, encoded)))
		require.NoError(t, err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		require.Equal(t, http.StatusOK, resp.StatusCode, "%s", body)
		return body
	}
	require.Equal(t, want, countSamples(t, lookUp(prompb.ReadRequest_SAMPLES)))
	require.Equal(t, want, countChunkSamples(t, lookUp(prompb.ReadRequest_STREAMED_XOR_CHUNKS)))
}
