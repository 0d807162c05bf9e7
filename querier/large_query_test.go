package querier_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// gpus returns the names of n GPUs.
func gpus(n int) []string {
	rnd := rand.New(rand.NewPCG(1, 2))
	names := make([]string, n)
	for i := range names {
		names[i] = fmt.Sprintf("GPU-%08x-%04x-%04x-%04x-%012x", rnd.Uint32(), i, rnd.Uint32()>>16, rnd.Uint32()>>16, rnd.Uint64()>>16)
	}
	return names
}

// Grafana writes "All" as the names of all GPUs of a fleet, some 500 kB.
func TestAMatcherNamesAWholeFleet(t *testing.T) {
	t.Parallel()
	names := gpus(12_000)
	all := "(" + strings.Join(names[1:], "|") + ")"
	temp := `temp{UUID=~"` + all + `"}`
	for kind, change := range kindsOfServer(t) {
		s := serve(t, change)
		queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
			for i, name := range names[:3] {
				ls := labels.FromStrings("__name__", "temp", "UUID", name, "gpu", fmt.Sprint(i))
				_, err := app.Append(0, ls, 0, base, float64(i), nil, nil, storage.AppendV2Options{Exemplars: []exemplar.Exemplar{{Labels: labels.FromStrings("t", name), Value: 1, Ts: base, HasTs: true}}})
				require.NoError(t, err)
			}
		})
		span := url.Values{"time": {queriertest.Seconds(base)}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base)}, "step": {"60"}, "query": {temp}, "match[]": {temp}}
		for path, found := range map[string]string{
			"query": `"UUID":"%s"`, "query_range": `"UUID":"%s"`, "series": `"UUID":"%s"`, "labels": `"UUID"`, "label/UUID/values": `"%s"`, "query_exemplars": `"UUID":"%s"`,
		} {
			for _, method := range []string{http.MethodGet, http.MethodPost} {
				if path == "label/UUID/values" && method == http.MethodPost {
					continue // there is none
				}
				a := s.Do(method, "/api/v1/"+path, span)
				require.Equal(t, http.StatusOK, a.Code, "%s: %s %s: %.300s", kind, method, path, a.Body)
				for i, name := range names[:3] {
					if strings.Contains(found, "%s") {
						require.Equal(t, i > 0, strings.Contains(string(a.Data), fmt.Sprintf(found, name)), "%s: %s %s: GPU %d in %.500s", kind, method, path, i, a.Body)
					}
				}
			}
		}
		for _, path := range []string{"format_query", "parse_query"} {
			a := s.Do(http.MethodPost, "/api/v1/"+path, span)
			require.Equal(t, http.StatusOK, a.Code, "%s: %s: %.300s", kind, path, a.Body)
			require.Contains(t, string(a.Data), all, "%s: %s shows the expression as it came", kind, path)
		}
		require.Equal(t, []string{"1", "2"}, readGPUs(t, s, all), "%s: read", kind)
	}
}

// kindsOfServer are one process, and a querier before an ingester.
func kindsOfServer(t testing.TB) map[string]func(*querier.Config, *querier.Options) {
	return map[string]func(*querier.Config, *querier.Options){"one process": nil, "cluster": behindTheWire(t, 0, nil)}
}

// readGPUs reads the series whose UUID matches by remote read, and returns their label gpu.
func readGPUs(t testing.TB, s *server, pattern string) (gpus []string) {
	t.Helper()
	request := prompb.ReadRequest{Queries: []*prompb.Query{{
		StartTimestampMs: base, EndTimestampMs: base + hour, Hints: &prompb.ReadHints{StepMs: 60_000, RangeMs: 300_000, StartMs: base, EndMs: base + hour, Func: "rate"},
		Matchers: []*prompb.LabelMatcher{{Type: prompb.LabelMatcher_RE, Name: "UUID", Value: pattern}},
	}}}
	document, err := request.Marshal()
	require.NoError(t, err)
	response, err := http.Post(s.URL+"/api/v1/read", "application/x-protobuf", bytes.NewReader(snappy.Encode(nil, document)))
	require.NoError(t, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode, "%.300s", body)
	plain, err := snappy.Decode(nil, body)
	require.NoError(t, err)
	var answer prompb.ReadResponse
	require.NoError(t, answer.Unmarshal(plain))
	for _, one := range answer.Results[0].Timeseries {
		require.Len(t, one.Samples, 1, "samples that were stored, and no others")
		for _, l := range one.Labels {
			if l.Name == "gpu" {
				gpus = append(gpus, l.Value)
			}
		}
	}
	slices.Sort(gpus)
	return gpus
}

// Each selector is read on its own, one that comes again is not.
func TestManySelectors(t *testing.T) {
	t.Parallel()
	for kind, change := range kindsOfServer(t) {
		s := serve(t, change)
		queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
			for i := range 600 {
				_, err := app.Append(0, labels.FromStrings("__name__", fmt.Sprintf("m%d", i), "i", fmt.Sprint(i)), 0, base, 1, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		})
		var selectors []string
		for i := range 600 {
			selectors = append(selectors, fmt.Sprintf("m%d", i))
		}
		form := url.Values{"query": {strings.Join(selectors, " or ")}, "time": {queriertest.Seconds(base)}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base)}, "step": {"60"}, "match[]": append(selectors, selectors...)}
		for _, path := range []string{"query", "query_range", "series", "labels", "label/__name__/values", "format_query", "parse_query", "query_exemplars"} {
			a := s.Get("/api/v1/"+path, form)
			require.Equal(t, http.StatusOK, a.Code, "%s: %s: %.300s", kind, path, a.Body)
			var data any
			require.NoError(t, json.Unmarshal(a.Data, &data))
			switch path {
			case "query", "query_range":
				require.Len(t, data.(map[string]any)["result"], 600, "%s: %s", kind, path)
			case "series", "label/__name__/values":
				require.Len(t, data, 600, "%s: %s", kind, path)
			}
		}
	}
}
