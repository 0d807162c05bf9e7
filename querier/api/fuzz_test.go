package api_test

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// FuzzServeHTTP checks that arbitrary requests never panic and get a JSON response, except on endpoints that use
// another format.
func FuzzServeHTTP(f *testing.F) {
	s := queriertest.NewServer(f, func(c *querier.Config, _ *querier.Options) {
		c.MaxMemory = 1 << 20
		c.MaxBodyBytes = 1 << 16
		c.Timeout = time.Second
	})
	queriertest.Fill(f, s.Ingester.DB, queriertest.Gauge("x", base, base+hour, "job", "a"))
	for _, seed := range []struct{ method, path, query, body, tenant string }{
		{"GET", "/api/v1/query", "query=x&time=1760047200", "", ""},
		{"POST", "/api/v1/query_range", "", "query=rate(x[5m])&start=1&end=2&step=1", ""},
		{"GET", "/api/v1/label/U__gpu_2e_uuid/values", "match[]=x&limit=1", "", testTenant},
		{"POST", "/api/v1/series", "match[]={", "match[]=%zz", "a/b"},
		// Two bad snappy bodies: one is truncated, and the other declares a length of 4 GiB.
		{"POST", "/api/v1/read", "", "\x10\x3c\x0a\x0e\x08\x01\x10\x02\x1a\x08\x08\x02", ""},
		{"POST", "/api/v1/read", "", "\xff\xff\xff\xff\x0f\x00", ""},
		{"GET", "/api/v1/metadata", "limit=-9223372036854775809", "", ""},
		{"OPTIONS", "/api/v1//", "", "", ""},
		{"GET", "/api/v1/query_exemplars", "query=x+{}&start=a", "", ""},
		{"GET", "/api/v1/query", "query=x&partial_response=1&timeout=1&stats=all&lookback_delta=1h", "", ""},
		{"GET", "/api/v1/query_range", "query=x[5m:0.0001]&start=1&end=1&step=0.0001", "", ""},
		{"GET", "/api/v1/query", "query=label_replace(x[1ms:1ms],\"a\",\"$1$1\",\"a\",\"(.*)\")", "", ""},
	} {
		f.Add(seed.method, seed.path, seed.query, seed.body, seed.tenant)
	}
	f.Fuzz(func(t *testing.T, method, path, query, body, tenant string) {
		r, err := http.NewRequest(method, "http://x/", strings.NewReader(body))
		if err != nil {
			return
		}
		r.URL = &url.URL{Scheme: "http", Host: "x", Path: path, RawQuery: query}
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		if tenant != "" {
			r.Header.Set("X-Scope-OrgID", tenant)
		}
		w := httptest.NewRecorder()
		s.Handler.ServeHTTP(w, r)
		if w.Code == http.StatusNoContent || strings.HasSuffix(path, "/read") || strings.HasSuffix(path, "/openapi.yaml") {
			return
		}
		var resp queriertest.Response
		err = json.Unmarshal(w.Body.Bytes(), &resp)
		hasStatus := resp.Status == "success" || resp.Status == "error"
		if err != nil || !hasStatus {
			t.Errorf("%s %q?%q: got %d %q, want an API response: %v", method, path, query, w.Code, w.Body, err)
		}
	})
}
