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
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

func TestRemoteReadInvalidMatcher(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	for _, kind := range queriertest.ReadResponseTypes {
		request := prompb.ReadRequest{Queries: []*prompb.Query{
			{Matchers: []*prompb.LabelMatcher{{Name: "a", Value: "b"}}},
			{Matchers: []*prompb.LabelMatcher{{Type: prompb.LabelMatcher_RE, Name: "a", Value: "("}}},
		}}
		request.AcceptedResponseTypes = []prompb.ReadRequest_ResponseType{kind}
		encoded, err := request.Marshal()
		if err != nil {
			t.Fatal(err)
		}
		compressed := bytes.NewReader(snappy.Encode(nil, encoded))
		response, err := http.Post(s.URL+"/api/v1/read", "application/x-protobuf", compressed)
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

// A few bytes of protobuf can decode into many messages, so they are counted first.
func TestRemoteReadRequestSize(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	// Field 1 of a ReadRequest is a query, and field 3 of a query is a matcher.
	query := func(fields []byte) []byte {
		return protowire.AppendBytes(protowire.AppendTag(nil, 1, protowire.BytesType), fields)
	}
	emptyMatcher := protowire.AppendBytes(protowire.AppendTag(nil, 3, protowire.BytesType), nil)
	// The decoder truncates the field number 2^32+1 to 1, and so would take the field for a query.
	overflowingTag := protowire.AppendVarint(nil, (1<<32|1)<<3|uint64(protowire.BytesType))
	for want, encoded := range map[string][]byte{
		"10001 queries":        bytes.Repeat(query(nil), 10_001),
		"60000 label matchers": bytes.Repeat(query(bytes.Repeat(emptyMatcher, 30_000)), 2),
		"invalid field number": protowire.AppendBytes(overflowingTag, nil),
	} {
		body := bytes.NewReader(snappy.Encode(nil, encoded))
		response, err := http.Post(s.URL+"/api/v1/read", "application/x-protobuf", body)
		require.NoError(t, err)
		text, err := io.ReadAll(response.Body)
		require.NoError(t, errors.Join(err, response.Body.Close()))
		require.Equal(t, http.StatusBadRequest, response.StatusCode, want)
		require.Contains(t, string(text), want)
	}
}

func TestRemoteReadPortableEncodings(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	s.Upload(queriertest.Gauge("x", base, base+hour))
	// With start timestamps, the head uses chunk encodings that Prometheus versions before 3.14 cannot read.
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		add := func(name string, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram) {
			_, err := app.Append(0, labels.FromStrings("__name__", name), base, at, v, h, fh, storage.AppendV2Options{})
			require.NoError(t, err)
		}
		for at := base + hour/2; at < base+2*hour; at += step {
			n := (at - base) / step
			h := tsdbutil.GenerateTestHistogram(n)
			add("x", at, 1, nil, nil)
			add("h", at, 0, h, nil)
			add("fh", at, 0, nil, h.ToFloat(nil))
		}
	})
	want := map[string]int{"x": 240, "h": 180, "fh": 180} // Two hours of x and 90 minutes of the others, every 30s.

	response, body := s.RemoteRead(base, base+2*hour, prompb.ReadRequest_SAMPLES)
	if response.StatusCode != 200 {
		t.Fatalf("samples: got %d %s", response.StatusCode, body)
	}
	encoded, err := snappy.Decode(nil, body)
	if err != nil {
		t.Fatal(err)
	}
	var readResp prompb.ReadResponse
	if err := readResp.Unmarshal(encoded); err != nil {
		t.Fatal(err)
	}
	got := map[string]int{}
	for _, series := range readResp.Results[0].Timeseries {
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
		err := stream.NextProto(&frame)
		if errors.Is(err, io.EOF) {
			break
		}
		require.NoError(t, err)
		for _, series := range frame.ChunkedSeries {
			name := series.Labels[0].Value
			for _, c := range series.Chunks {
				if c.Type > prompb.Chunk_FLOAT_HISTOGRAM {
					t.Errorf("%s: got non-portable chunk encoding %s", name, c.Type)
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
							t.Errorf("histogram at %d has an unexpected counter reset hint", at)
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
	for _, kind := range queriertest.ReadResponseTypes {
		response, body := s.RemoteRead(base, base+hour, kind)
		if response.StatusCode != 503 || !strings.Contains(string(body), "starting") {
			t.Errorf("%s while the ingester starts: got %d %s, want 503", kind, response.StatusCode, body)
		}
	}
}

// slowClient is an http.ResponseWriter that lets a test control how the client consumes the response.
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

func (c *slowClient) SetWriteDeadline(d time.Time) error {
	c.deadline = d
	return nil
}

func (c *slowClient) Write(p []byte) (int, error) {
	c.writes++
	if err := c.read(c); err != nil {
		return 0, err
	}
	return len(p), nil
}

// serveRead serves a streamed remote read to c and reports whether the handler aborted the stream.
func serveRead(ctx context.Context, s *queriertest.Server, c *slowClient) (aborted bool) {
	s.T.Helper()
	encoded := queriertest.ReadRequest(s.T, base, base+hour, prompb.ReadRequest_STREAMED_XOR_CHUNKS)
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "/api/v1/read", bytes.NewReader(encoded))
	if err != nil {
		s.T.Fatal(err)
	}
	c.header = http.Header{}
	defer func() {
		if p := recover(); p != nil {
			if p != http.ErrAbortHandler {
				panic(p)
			}
			aborted = true
		}
	}()
	s.Handler.ServeHTTP(c, r)
	return false
}

func manySeries(app storage.AppenderV2) {
	for i := range 100 {
		queriertest.Gauge("x", base, base+hour, "i", fmt.Sprint(i))(app)
	}
}

// A client that reads slowly must not keep a head querier open indefinitely.
func TestRemoteReadSlowClient(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		// A remote read ends after requestTimeoutFactor times the timeout, here 500ms, whatever WriteTimeout allows.
		c.Timeout = 100 * time.Millisecond
		c.WriteTimeout = time.Hour
	})
	queriertest.Fill(t, s.Ingester.DB, manySeries)
	stalled := &slowClient{read: func(c *slowClient) error {
		// On a busy machine, time can run out before the first frame. The error then gets the whole WriteTimeout, but it
		// would fit into a socket's buffer.
		if c.code == http.StatusServiceUnavailable {
			return nil
		}
		require.Less(t, time.Until(c.deadline), time.Minute, "the deadline ignores the end of the request")
		timer := time.NewTimer(time.Until(c.deadline))
		defer timer.Stop()
		<-timer.C
		return os.ErrDeadlineExceeded
	}}
	if !serveRead(t.Context(), s, stalled) && stalled.code != http.StatusServiceUnavailable {
		t.Errorf("stalled client: got status %d, want an aborted stream or 503", stalled.code)
	}
	if stalled.writes > 2 {
		t.Errorf("stalled client: got %d writes, want at most 2", stalled.writes)
	}
	slow := &slowClient{read: func(*slowClient) error {
		timer := time.NewTimer(20 * time.Millisecond) // 100 frames take longer than the request timeout
		defer timer.Stop()
		<-timer.C
		return nil
	}}
	if !serveRead(t.Context(), s, slow) && slow.code != http.StatusServiceUnavailable {
		t.Errorf("slow client: got %d writes and status %d, want an aborted stream or 503",
			slow.writes, slow.code)
	}
}

func TestRemoteReadCancellation(t *testing.T) {
	s := queriertest.NewServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, manySeries)
	ctx, cancel := context.WithCancel(t.Context())
	c := &slowClient{read: func(c *slowClient) error {
		if c.writes == 3 {
			cancel()
		}
		return nil
	}}
	// Prometheus' ChunkedWriter makes three writes per frame: length, checksum and data. The cancellation thus comes
	// at the end of the first frame, and the bound rules out a second whole one.
	if aborted := serveRead(ctx, s, c); !aborted || c.writes > 3+2 {
		t.Errorf("got aborted=%t after %d writes, want an abort after about 3", aborted, c.writes)
	}
	uncanceled := &slowClient{read: func(*slowClient) error { return nil }}
	if aborted := serveRead(t.Context(), s, uncanceled); aborted || uncanceled.writes < 100 {
		t.Errorf("without cancellation: got aborted=%t after %d writes, want a complete stream",
			aborted, uncanceled.writes)
	}
}
