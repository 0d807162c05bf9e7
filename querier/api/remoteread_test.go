package api_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/storage/remote"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

func TestRemoteReadWithAMatcherThatCannotBe(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	for _, kind := range []prompb.ReadRequest_ResponseType{prompb.ReadRequest_SAMPLES, prompb.ReadRequest_STREAMED_XOR_CHUNKS} {
		request := prompb.ReadRequest{AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{kind}, Queries: []*prompb.Query{
			{Matchers: []*prompb.LabelMatcher{{Name: "a", Value: "b"}}},
			{Matchers: []*prompb.LabelMatcher{{Type: prompb.LabelMatcher_RE, Name: "a", Value: "("}}},
		}}
		document, err := request.Marshal()
		if err != nil {
			t.Fatal(err)
		}
		response, err := http.Post(s.URL+"/api/v1/read", "application/x-protobuf", bytes.NewReader(snappy.Encode(nil, document)))
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(response.Body)
		response.Body.Close()
		if response.StatusCode != 400 || !strings.Contains(string(body), "remote read query 2") || err != nil {
			t.Errorf("%s: got %d %s, %v", kind, response.StatusCode, body, err)
		}
	}
}

func TestRemoteReadByOldClients(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	s.Upload(queriertest.Gauge("x", base, base+hour))
	// With start timestamps the head's chunks are of encodings that Prometheus before
	// 3.14 cannot read.
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for at := base + hour/2; at < base+2*hour; at += step {
			n := (at - base) / step
			h := tsdbutil.GenerateTestHistogram(n)
			for name, f := range map[string]func(ls labels.Labels) error{
				"x": func(ls labels.Labels) error {
					_, err := app.Append(0, ls, base, at, 1, nil, nil, storage.AppendV2Options{})
					return err
				},
				"h": func(ls labels.Labels) error {
					_, err := app.Append(0, ls, base, at, 0, h, nil, storage.AppendV2Options{})
					return err
				},
				"fh": func(ls labels.Labels) error {
					_, err := app.Append(0, ls, base, at, 0, nil, h.ToFloat(nil), storage.AppendV2Options{})
					return err
				},
			} {
				if err := f(labels.FromStrings("__name__", name)); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
	want := map[string]int{"x": 240, "h": 180, "fh": 180}

	response, body := s.RemoteRead(base, base+2*hour, prompb.ReadRequest_SAMPLES)
	if response.StatusCode != 200 {
		t.Fatalf("samples: got %d %s", response.StatusCode, body)
	}
	document, err := snappy.Decode(nil, body)
	if err != nil {
		t.Fatal(err)
	}
	var answer prompb.ReadResponse
	if err := answer.Unmarshal(document); err != nil {
		t.Fatal(err)
	}
	got := map[string]int{}
	for _, series := range answer.Results[0].Timeseries {
		got[series.Labels[0].Value] += len(series.Samples) + len(series.Histograms)
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("samples: got %v, want %v", got, want)
	}

	response, body = s.RemoteRead(base, base+2*hour, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	if response.StatusCode != 200 {
		t.Fatalf("chunks: got %d %s", response.StatusCode, body)
	}
	stream := remote.NewChunkedReader(bytes.NewReader(body), 10<<20, nil)
	got = map[string]int{}
	last := map[string]int64{}
	for {
		var frame prompb.ChunkedReadResponse
		if err := stream.NextProto(&frame); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.Fatal(err)
		}
		for _, series := range frame.ChunkedSeries {
			name := series.Labels[0].Value
			for _, c := range series.Chunks {
				if c.Type > prompb.Chunk_FLOAT_HISTOGRAM {
					t.Errorf("a chunk of %s is of encoding %s", name, c.Type)
				}
				chunk, err := chunkenc.FromData(chunkenc.Encoding(c.Type), c.Data)
				if err != nil {
					t.Fatal(err)
				}
				it := chunk.Iterator(nil)
				for v := it.Next(); v != chunkenc.ValNone; v = it.Next() {
					at := it.AtT()
					if at <= last[name] {
						t.Errorf("%s: sample at %d follows %d", name, at, last[name])
					}
					last[name] = at
					if v == chunkenc.ValHistogram {
						_, h := it.AtHistogram(nil)
						if want := tsdbutil.GenerateTestHistogram((at - base) / step); !h.Equals(want) {
							t.Errorf("histogram at %d: got %s, want %s", at, h, want)
						}
						if h.CounterResetHint == histogram.CounterReset {
							t.Errorf("histogram at %d claims a reset", at)
						}
					}
					got[name]++
				}
			}
		}
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("chunks: got %v samples, want %v", got, want)
	}

	s.Ingester.FailWith(series.Errorf(series.Unavailable, "ingester is starting"))
	for _, kind := range []prompb.ReadRequest_ResponseType{prompb.ReadRequest_SAMPLES, prompb.ReadRequest_STREAMED_XOR_CHUNKS} {
		if response, body := s.RemoteRead(base, base+hour, kind); response.StatusCode != 503 || !strings.Contains(string(body), "starting") {
			t.Errorf("%s while the ingester starts: got %d %s, want 503", kind, response.StatusCode, body)
		}
	}
}

// slowClient reads an answer as a test wants it to.
type slowClient struct {
	header   http.Header
	code     int
	deadline time.Time
	writes   int
	read     func(c *slowClient) error // called with every write
}

func (c *slowClient) Header() http.Header { return c.header }

func (c *slowClient) WriteHeader(code int) { c.code = code }

func (c *slowClient) Flush() {}

func (c *slowClient) SetWriteDeadline(d time.Time) error { c.deadline = d; return nil }

func (c *slowClient) Write(p []byte) (int, error) {
	c.writes++
	if err := c.read(c); err != nil {
		return 0, err
	}
	return len(p), nil
}

// serveRead answers a remote read of streamed chunks to c, and tells whether the stream
// broke off.
func serveRead(ctx context.Context, s *queriertest.Server, c *slowClient) (broken bool) {
	s.T.Helper()
	document := queriertest.ReadRequest(s.T, base, base+hour, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "/api/v1/read", bytes.NewReader(document))
	if err != nil {
		s.T.Fatal(err)
	}
	c.header = http.Header{}
	defer func() {
		if p := recover(); p != nil {
			if p != http.ErrAbortHandler {
				panic(p)
			}
			broken = true
		}
	}()
	s.API.ServeHTTP(c, r)
	return false
}

func manySeries(app storage.AppenderV2) {
	for i := range 100 {
		queriertest.Gauge("x", base, base+hour, "i", fmt.Sprint(i))(app)
	}
}

// A client that reads a little now and then would keep a reader of the head open.
func TestRemoteReadEndsHoweverSlowlyItIsRead(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.Timeout, c.WriteTimeout = 100*time.Millisecond, time.Hour
	})
	queriertest.Fill(t, s.Ingester.DB, manySeries)
	hangs := &slowClient{read: func(c *slowClient) error {
		timer := time.NewTimer(time.Until(c.deadline))
		defer timer.Stop()
		<-timer.C
		return os.ErrDeadlineExceeded
	}}
	if !serveRead(t.Context(), s, hangs) && hangs.code != http.StatusServiceUnavailable {
		t.Errorf("a client that reads nothing has the whole answer, code %d", hangs.code)
	}
	if hangs.writes > 2 {
		t.Errorf("a client that reads nothing was written to %d times", hangs.writes)
	}
	trickles := &slowClient{read: func(c *slowClient) error {
		timer := time.NewTimer(20 * time.Millisecond) // of 100 frames: beyond any bound
		defer timer.Stop()
		<-timer.C
		return nil
	}}
	if !serveRead(t.Context(), s, trickles) && trickles.code != http.StatusServiceUnavailable {
		t.Errorf("a client that reads little has the whole answer of %d frames, code %d", trickles.writes, trickles.code)
	}
}

func TestStreamEndsWithItsRequest(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, manySeries)
	ctx, goAway := context.WithCancel(t.Context())
	c := &slowClient{read: func(c *slowClient) error {
		if c.writes == 3 {
			goAway()
		}
		return nil
	}}
	if broken := serveRead(ctx, s, c); !broken || c.writes > 3+2 {
		t.Errorf("the stream broke off: %t, after %d writes; want that after 3", broken, c.writes)
	}
	whole := &slowClient{read: func(*slowClient) error { return nil }}
	if broken := serveRead(t.Context(), s, whole); broken || whole.writes < 100 {
		t.Errorf("without an end: the stream broke off: %t, after %d writes", broken, whole.writes)
	}
}
