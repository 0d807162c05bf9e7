package distributor

import (
	"bytes"
	"compress/gzip"
	"errors"
	"net/http"
	"strings"
	"testing"
	"unicode"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

func limitRequestsForFuzzing(c *Config) {
	c.MaxBodyBytes = 1 << 20
	c.MaxDecodedBytes = 1 << 20
	c.MaxRequestBytes = 8 << 20
}

// FuzzHTTP covers what comes before FuzzPush and FuzzOTLP: content negotiation and decompression.
func FuzzHTTP(f *testing.F) {
	e := remotewrite.NewEncoder(v2)
	addSample(e, 1, "__name__", "x")
	f.Add(false, typeProtobuf+";proto=io.prometheus.write.v2.Request", "snappy", e.Snappy())
	o := newOTLPBuilder()
	o.gauge("x", 1, testNow)
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	_, err := w.Write(o.json(f))
	require.NoError(f, errors.Join(err, w.Close()))
	f.Add(true, typeJSON+"; charset=utf-8", "gzip", compressed.Bytes())
	f.Add(true, typeProtobuf, "zstd", []byte("\x28\xb5\x2f\xfd\x20\x00\x01\x00\x00")) // An empty frame.

	s := newTestServer(f, limitRequestsForFuzzing)
	f.Fuzz(func(t *testing.T, otlp bool, contentType, encoding string, body []byte) {
		if strings.ContainsFunc(contentType+encoding, unicode.IsControl) {
			return // The HTTP client would not send these.
		}
		// The server's helpers must not use f inside the fuzz target.
		s.t = t
		path := "/api/v1/write"
		if otlp {
			path = otlpPath
		}
		resp := s.send(http.MethodPost, path, 0, bytes.NewReader(body),
			"Content-Type", contentType, "Content-Encoding", encoding)
		require.Contains(t, []int{200, 204, 400, 413, 415}, resp.code, resp.body)
	})
}
