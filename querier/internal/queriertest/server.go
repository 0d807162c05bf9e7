// Package queriertest runs a querier and its HTTP API over a TSDB and an in-memory bucket, for use in tests.
package queriertest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/auth/authtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/api"
)

// Server serves the query API over one fake ingester and a bucket. Its methods fail the test on unexpected errors.
type Server struct {
	T        testing.TB
	Ingester *Ingester
	Bucket   *bucket.Client
	Store    *store.Store
	Objects  Objects
	URL      string
	Querier  *querier.Querier
	Registry *prometheus.Registry

	// API builds the API on its first call. That takes longer than many tests, because Prometheus renders the schemas of
	// its OpenAPI specification.
	API func() *api.API
	// Handler passes requests to API with the tenants from their header, or else Tenant.
	Handler http.Handler
	// APIOptions take effect at the next call to Listen.
	APIOptions api.Options
	// CloseSocket stops serving URL. The clock of a synctest bubble stands still while a goroutine waits on a socket.
	CloseSocket func()
}

// StoreConfig is store.DefaultConfig without recent days, so that each read must load the days that it needs.
func StoreConfig() store.Config {
	cfg := store.DefaultConfig()
	cfg.RecentDays = 0
	return cfg
}

// NewServer starts a Server that stops when the test ends. configure may be nil.
func NewServer(t testing.TB, configure func(*querier.Config, *querier.Options)) *Server {
	t.Helper()
	s := &Server{T: t, Registry: prometheus.NewRegistry()}
	s.Bucket = &bucket.Client{Bucket: objstore.NewInMemBucket()}
	s.Objects.bucket = s.Bucket
	cfg := StoreConfig()
	cfg.SyncInterval = time.Hour // tests sync explicitly
	cfg.MaxBlockListAge = 24 * time.Hour
	opts := store.Options{Catalog: catalog.New(s.Bucket), Objects: &s.Objects, Registerer: s.Registry}
	var err error
	s.Store, err = store.Open(cfg, opts)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, s.Store.Close()) })
	s.Ingester = NewIngester(t, OpenDB(t, chunkenc.EncXOR2))
	s.Listen(configure)
	return s
}

// Listen starts a new querier over the same ingester and bucket and directs subsequent requests to it. configure may be
// nil.
// On a later call, configure must replace Options.Registerer, which has the metrics of the first querier.
func (s *Server) Listen(configure func(*querier.Config, *querier.Options)) {
	s.T.Helper()
	cfg := querier.DefaultConfig()
	opts := querier.Options{Ingesters: s.Ingester, Bucket: s.Store, Registerer: s.Registry}
	if configure != nil {
		configure(&cfg, &opts)
	}
	var err error
	s.Querier, err = querier.New(cfg, opts)
	require.NoError(s.T, err)
	s.APIOptions.Gatherer = s.Registry
	s.APIOptions.Build = api.BuildInfo{Version: "0.1.0"}

	// The API is built later, by when another call to Listen may have changed these fields.
	q := s.Querier
	apiOptions := s.APIOptions
	lazyAPI := sync.OnceValue(func() *api.API {
		a, err := api.New(q, apiOptions)
		if err != nil {
			panic(err) // This may not be the test's goroutine.
		}
		return a
	})
	s.API = lazyAPI
	s.Handler = authtest.Open(Tenant, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		lazyAPI().ServeHTTP(w, r)
	}))
	web := httptest.NewServer(s.Handler)
	s.T.Cleanup(web.Close)
	s.URL = web.URL
	s.CloseSocket = web.Close
}

// Upload writes the samples that f appends to a TSDB block and uploads it with UploadDir. It returns the block's
// directory.
func (s *Server) Upload(f func(storage.AppenderV2)) string {
	s.T.Helper()
	dir := blocktest.Write(s.T, f)
	s.UploadDir(dir)
	return dir
}

// UploadDir uploads a TSDB block to the bucket as an ingester would, and syncs the bucket store.
func (s *Server) UploadDir(dir string) {
	s.T.Helper()
	buildtest.Upload(s.T, s.Bucket, Tenant, dir, querier.DefaultConfig().ReplicaLabels...)
	require.NoError(s.T, s.Store.Sync(context.Background(), Tenant))
}

// Response is an HTTP response. The envelope is filled in if the body is JSON.
type Response struct {
	httpapi.Response[json.RawMessage]

	Code   int
	Header http.Header
	Body   string
}

// Do sends a request, with form in the body for POST and in the URL otherwise. header holds pairs of names and values.
func (s *Server) Do(method, path string, form url.Values, header ...string) Response {
	s.T.Helper()
	target := s.URL + path
	var body io.Reader
	if method == http.MethodPost {
		body = strings.NewReader(form.Encode())
	} else if len(form) > 0 {
		target += "?" + form.Encode()
	}
	r, err := http.NewRequestWithContext(context.Background(), method, target, body)
	require.NoError(s.T, err)
	if method == http.MethodPost {
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	for i := 0; i < len(header); i += 2 {
		r.Header.Add(header[i], header[i+1])
	}
	return s.Send(r)
}

// Send sends r, retrying if the server resets the connection.
func (s *Server) Send(r *http.Request) Response {
	s.T.Helper()
	response, err := http.DefaultClient.Do(r)
	for tries := 1; isConnReset(err) && r.GetBody != nil && tries < 20; tries++ {
		r.Body, err = r.GetBody()
		require.NoError(s.T, err)
		response, err = http.DefaultClient.Do(r)
	}
	require.NoError(s.T, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(s.T, err)
	resp := Response{Code: response.StatusCode, Header: response.Header, Body: string(body)}
	if strings.HasPrefix(resp.Header.Get("Content-Type"), "application/json") && len(body) > 0 {
		require.NoError(s.T, json.Unmarshal(body, &resp), "%s %s: decode response %q", r.Method, r.URL, body)
	}
	return resp
}

// isConnReset reports whether the server closed the connection before the response was read. After rejecting a large
// body, net/http waits only 500 ms before closing, which can be too short on a slow machine.
func isConnReset(err error) bool {
	return errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET)
}

// Get sends a GET request.
func (s *Server) Get(path string, form url.Values) Response {
	s.T.Helper()
	return s.Do(http.MethodGet, path, form)
}

// Query runs an instant query at a Unix millisecond timestamp. params holds pairs of names and values.
func (s *Server) Query(query string, at int64, params ...string) Response {
	s.T.Helper()
	return s.Get("/api/v1/query", addParams(url.Values{"query": {query}, "time": {Seconds(at)}}, params))
}

// QueryRange runs a range query. params holds pairs of names and values.
func (s *Server) QueryRange(query string, start, end int64, step string, params ...string) Response {
	s.T.Helper()
	return s.Get("/api/v1/query_range", addParams(RangeParams(start, end, "query", query, "step", step), params))
}

// RangeParams returns a form with start and end, given in Unix ms. params holds pairs of further names and values.
func RangeParams(start, end int64, params ...string) url.Values {
	return addParams(url.Values{"start": {Seconds(start)}, "end": {Seconds(end)}}, params)
}

func addParams(form url.Values, pairs []string) url.Values {
	for i := 0; i < len(pairs); i += 2 {
		form.Add(pairs[i], pairs[i+1])
	}
	return form
}

// Value returns the value of an instant query that must yield exactly one series.
func (s *Server) Value(query string, at int64) string {
	s.T.Helper()
	resp := s.Query(query, at)
	var data struct {
		Result []struct {
			Value [2]any `json:"value"`
		} `json:"result"`
	}
	require.Equal(s.T, http.StatusOK, resp.Code, "query %s: %s", query, resp.Body)
	require.NoError(s.T, json.Unmarshal(resp.Data, &data), "query %s: %s", query, resp.Body)
	require.Len(s.T, data.Result, 1, "query %s: %s", query, resp.Body)
	return data.Result[0].Value[1].(string)
}

// Strings decodes the data of a successful response as a list of strings.
func (r Response) Strings(t testing.TB) []string {
	t.Helper()
	var values []string
	require.Equal(t, http.StatusOK, r.Code, r.Body)
	require.NoError(t, json.Unmarshal(r.Data, &values), r.Body)
	return values
}

// Seconds formats a Unix millisecond timestamp as an API parameter.
func Seconds(ms int64) string { return fmt.Sprintf("%.3f", float64(ms)/1000) }

// Metric returns the value of the first series of the named gauge.
func (s *Server) Metric(name string) float64 {
	s.T.Helper()
	s.API() // registers its metrics
	families, err := s.Registry.Gather()
	require.NoError(s.T, err)
	for _, f := range families {
		if f.GetName() == name {
			return f.Metric[0].GetGauge().GetValue()
		}
	}
	s.T.Fatalf("no metric %s", name)
	return 0
}

// ReadResponseTypes lists all remote read response types.
var ReadResponseTypes = []prompb.ReadRequest_ResponseType{
	prompb.ReadRequest_SAMPLES, prompb.ReadRequest_STREAMED_XOR_CHUNKS,
}

// RemoteRead sends a remote read for all series and returns the response and its body. params holds pairs of URL
// parameter names and values.
func (s *Server) RemoteRead(
	mint, maxt int64, kind prompb.ReadRequest_ResponseType, params ...string,
) (*http.Response, []byte) {
	s.T.Helper()
	target := s.URL + "/api/v1/read?" + addParams(url.Values{}, params).Encode()
	response, err := http.Post(target, "application/x-protobuf", bytes.NewReader(ReadRequest(s.T, mint, maxt, kind)))
	require.NoError(s.T, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(s.T, err)
	return response, body
}

// ReadRequest encodes a remote read request for all series.
func ReadRequest(t testing.TB, mint, maxt int64, kind prompb.ReadRequest_ResponseType) []byte {
	t.Helper()
	request := prompb.ReadRequest{
		AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{kind},
		Queries: []*prompb.Query{{
			StartTimestampMs: mint, EndTimestampMs: maxt,
			Matchers: []*prompb.LabelMatcher{{Type: prompb.LabelMatcher_RE, Name: "__name__", Value: ".+"}},
		}},
	}
	encoded, err := request.Marshal()
	require.NoError(t, err)
	return snappy.Encode(nil, encoded)
}
