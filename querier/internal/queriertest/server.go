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
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/api"
)

// server is a querier behind HTTP over a TSDB and a bucket.
type Server struct {
	T        testing.TB
	Ingester *Ingester
	Bucket   *bucket.Client
	Store    *store.Store
	// columns are objects of the bucket. They count how often one is opened.
	Objects  Objects
	URL      string
	Querier  *querier.Querier
	Registry *prometheus.Registry

	API *api.API
	// APIOptions take effect at the next call to Listen.
	APIOptions api.Options
}

// serve makes a server; change may alter what it is made of.
func NewServer(t testing.TB, change func(*querier.Config, *querier.Options)) *Server {
	t.Helper()
	s := &Server{T: t, Ingester: &Ingester{}, Registry: prometheus.NewRegistry()}
	var err error
	if s.Bucket, err = bucket.OpenDir(t.TempDir()); err != nil {
		t.Fatal(err)
	}
	s.Objects.dir = s.Bucket.LocalDir
	cfg := store.DefaultConfig()
	cfg.SyncInterval, cfg.MaxSnapshotAge = time.Hour, 24*time.Hour // tests refresh when they want
	if s.Store, err = store.Open(cfg, store.Options{Bucket: s.Bucket, Objects: &s.Objects, Registerer: s.Registry}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Store.Close(); err != nil {
			t.Error(err)
		}
	})
	s.Ingester.DB = OpenDB(t, chunkenc.EncXOR2)
	s.Listen(change)
	return s
}

// listen starts a querier over the server's stores.
func (s *Server) Listen(change func(*querier.Config, *querier.Options)) {
	s.T.Helper()
	cfg := querier.DefaultConfig()
	cfg.DefaultTenant = Tenant
	opts := querier.Options{Ingesters: s.Ingester, Bucket: s.Store, Registerer: s.Registry}
	if change != nil {
		change(&cfg, &opts)
	}
	var err error
	if s.Querier, err = querier.New(cfg, opts); err != nil {
		s.T.Fatal(err)
	}
	s.APIOptions.Gatherer, s.APIOptions.Build = s.Registry, api.BuildInfo{Version: "0.1.0"}
	if s.API, err = api.New(s.Querier, s.APIOptions); err != nil {
		s.T.Fatal(err)
	}
	web := httptest.NewServer(s.API)
	s.T.Cleanup(web.Close)
	s.URL = web.URL
}

// upload makes a block of what f appends, puts it into the bucket as an ingester does, and shows that to the store. It
// returns the block's folder.
func (s *Server) Upload(f func(storage.AppenderV2)) string {
	s.T.Helper()
	dir := blocktest.Write(s.T, f)
	s.UploadDir(dir)
	return dir
}

func (s *Server) UploadDir(dir string) {
	s.T.Helper()
	buildtest.Ship(s.T, s.Bucket, Tenant, dir, querier.DefaultConfig().ReplicaLabels...)
	if err := s.Store.Sync(context.Background(), Tenant); err != nil {
		s.T.Fatal(err)
	}
}

// lose deletes from the bucket what upload has put there of a block, but for the manifest. It returns the name of an
// object that is missing then.
func (s *Server) DeleteObject(dir string) string {
	s.T.Helper()
	all, err := catalog.List(s.T.Context(), s.Bucket, Tenant, nil)
	if err != nil {
		s.T.Fatal(err)
	}
	for _, m := range all {
		if m.Sources[0].String() == filepath.Base(dir) {
			object := m.Objects(Tenant)[0]
			if err := s.Bucket.Delete(s.T.Context(), object); err != nil {
				s.T.Fatal(err)
			}
			return object
		}
	}
	s.T.Fatalf("nothing in the bucket is made of %s", dir)
	return ""
}

// answer is Prometheus' envelope.
type Response struct {
	Code        int
	Header      http.Header
	Body        string
	Status      string          `json:"status"`
	Data        json.RawMessage `json:"data"`
	ErrorType   string          `json:"errorType"`
	Error       string          `json:"error"`
	Warnings    []string        `json:"warnings"`
	ContentType string
}

// do sends a request; form goes into the URL of a GET and the body of a POST.
func (s *Server) Do(method, path string, form url.Values, header ...string) Response {
	s.T.Helper()
	target, body := s.URL+path, io.Reader(nil)
	if method == http.MethodPost {
		body = strings.NewReader(form.Encode())
	} else if len(form) > 0 {
		target += "?" + form.Encode()
	}
	r, err := http.NewRequestWithContext(context.Background(), method, target, body)
	if err != nil {
		s.T.Fatal(err)
	}
	if method == http.MethodPost {
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	for i := 0; i < len(header); i += 2 {
		r.Header.Add(header[i], header[i+1])
	}
	return s.Send(r)
}

func (s *Server) Send(r *http.Request) Response {
	s.T.Helper()
	response, err := http.DefaultClient.Do(r)
	for tries := 1; hungUp(err) && r.GetBody != nil && tries < 20; tries++ {
		if r.Body, err = r.GetBody(); err != nil {
			s.T.Fatal(err)
		}
		response, err = http.DefaultClient.Do(r)
	}
	if err != nil {
		s.T.Fatal(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		s.T.Fatal(err)
	}
	a := Response{Code: response.StatusCode, Header: response.Header, Body: string(body), ContentType: response.Header.Get("Content-Type")}
	if strings.HasPrefix(a.ContentType, "application/json") && len(body) > 0 {
		if err := json.Unmarshal(body, &a); err != nil {
			s.T.Fatalf("%s %s: answer %q is no JSON: %v", r.Method, r.URL, body, err)
		}
	}
	return a
}

// hungUp tells whether the server closed a connection before its answer was read: who refuses a large body waits half a second for that, which on a slow
// machine may be too short.
func hungUp(err error) bool {
	return errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET)
}

func (s *Server) Get(path string, form url.Values) Response {
	s.T.Helper()
	return s.Do(http.MethodGet, path, form)
}

// value returns the one number of an instant query's answer.
func (s *Server) Value(query string, at int64) string {
	s.T.Helper()
	a := s.Get("/api/v1/query", url.Values{"query": {query}, "time": {Seconds(at)}})
	var data struct {
		Result []struct {
			Value [2]any `json:"value"`
		} `json:"result"`
	}
	if a.Code != http.StatusOK {
		s.T.Fatalf("query %s: %d %s", query, a.Code, a.Body)
	}
	if err := json.Unmarshal(a.Data, &data); err != nil {
		s.T.Fatalf("query %s: %v in %s", query, err, a.Body)
	}
	if len(data.Result) != 1 {
		s.T.Fatalf("query %s: %d results in %s, want 1", query, len(data.Result), a.Body)
	}
	return data.Result[0].Value[1].(string)
}

// strings returns an answer whose data is a list of strings.
func (a Response) Strings(t testing.TB) []string {
	t.Helper()
	var values []string
	if a.Code != http.StatusOK {
		t.Fatalf("got %d %s", a.Code, a.Body)
	}
	if err := json.Unmarshal(a.Data, &values); err != nil {
		t.Fatalf("%v in %s", err, a.Body)
	}
	return values
}

func Seconds(ms int64) string { return fmt.Sprintf("%.3f", float64(ms)/1000) }

// metric returns the value of a metric without labels, or with its first ones.
func (s *Server) Metric(name string) float64 {
	s.T.Helper()
	families, err := s.Registry.Gather()
	if err != nil {
		s.T.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == name {
			return f.Metric[0].GetGauge().GetValue()
		}
	}
	s.T.Fatalf("no metric %s", name)
	return 0
}

// eventually waits for what other goroutines bring about.
func (s *Server) Eventually(what string, f func() bool) {
	s.T.Helper()
	for began := time.Now(); !f(); time.Sleep(time.Millisecond) {
		if time.Since(began) > time.Minute {
			s.T.Fatalf("it does not come about that %s", what)
		}
	}
}

// vector asks and returns the values by their labels.
func (s *Server) Vector(query string, at int64, more ...string) map[string]string {
	s.T.Helper()
	form := url.Values{"query": {query}, "time": {Seconds(at)}}
	for i := 0; i < len(more); i += 2 {
		form.Set(more[i], more[i+1])
	}
	a := s.Get("/api/v1/query", form)
	require.Equal(s.T, http.StatusOK, a.Code, a.Body)
	var data struct {
		Result []struct {
			Metric map[string]string
			Value  [2]any
		}
	}
	require.NoError(s.T, json.Unmarshal(a.Data, &data))
	got := map[string]string{}
	for _, r := range data.Result {
		ls := labels.FromMap(r.Metric).String()
		require.NotContains(s.T, got, ls)
		got[ls] = r.Value[1].(string)
	}
	return got
}

// read sends a remote read of all series.
func (s *Server) RemoteRead(mint, maxt int64, kind prompb.ReadRequest_ResponseType) (*http.Response, []byte) {
	s.T.Helper()
	response, err := http.Post(s.URL+"/api/v1/read", "application/x-protobuf", bytes.NewReader(ReadRequest(s.T, mint, maxt, kind)))
	if err != nil {
		s.T.Fatal(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		s.T.Fatal(err)
	}
	return response, body
}

// readRequest encodes a remote read of all series.
func ReadRequest(t testing.TB, mint, maxt int64, kind prompb.ReadRequest_ResponseType) []byte {
	t.Helper()
	request := prompb.ReadRequest{
		AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{kind},
		Queries: []*prompb.Query{{
			StartTimestampMs: mint, EndTimestampMs: maxt,
			Matchers: []*prompb.LabelMatcher{{Type: prompb.LabelMatcher_RE, Name: "__name__", Value: ".+"}},
		}},
	}
	document, err := request.Marshal()
	if err != nil {
		t.Fatal(err)
	}
	return snappy.Encode(nil, document)
}
