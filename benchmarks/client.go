package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"strconv"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/tenant"
)

// endpoint is the HTTP API of a store, as one tenant sees it.
type endpoint struct {
	writeURL, queryURL string
	noCache            map[string]string // query parameters that bypass the store's results cache
	tenant             string            // empty for the default
	protocol           remotewrite.Protocol
	client             *http.Client
}

func newEndpoint(writeURL, queryURL string, noCache map[string]string) endpoint {
	transport := &http.Transport{DisableCompression: true, MaxIdleConnsPerHost: 256}
	return endpoint{
		writeURL: writeURL, queryURL: queryURL, noCache: noCache,
		protocol: remotewrite.Protocol1, client: &http.Client{Transport: transport},
	}
}

// as returns the endpoint of another tenant.
func (e endpoint) as(tenant string) endpoint {
	e.tenant = tenant
	return e
}

// statusError is a response other than 2xx.
type statusError struct {
	status int
	body   []byte
}

func (e *statusError) Error() string { return fmt.Sprintf("status %d: %.500s", e.status, e.body) }

// do sends a request and returns the body of the response.
func (e endpoint) do(ctx context.Context, method, url string, header http.Header, body []byte) ([]byte, error) {
	body, _, err := e.exchange(ctx, method, url, header, body)
	return body, err
}

// exchange is like do, and also returns the header of the response.
func (e endpoint) exchange(ctx context.Context, method, url string, header http.Header, body []byte,
) ([]byte, http.Header, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return nil, nil, err
	}
	maps.Copy(req.Header, header)
	if e.tenant != "" {
		req.Header.Set(tenant.Header, e.tenant)
	}
	resp, err := e.client.Do(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close()
	body, err = io.ReadAll(resp.Body)
	if err != nil {
		return body, resp.Header, err
	}
	if resp.StatusCode/100 != 2 {
		return nil, nil, &statusError{status: resp.StatusCode, body: body}
	}
	return body, resp.Header, nil
}

func get(ctx context.Context, url string) ([]byte, error) {
	body, err := endpoint{client: http.DefaultClient}.do(ctx, http.MethodGet, url, nil, nil)
	if err != nil {
		return nil, fmt.Errorf("get %s: %w", url, err)
	}
	return body, nil
}

// query returns the unparsed response to req.
func (e endpoint) query(ctx context.Context, req request) ([]byte, error) {
	params := maps.Clone(req.params)
	header := http.Header{}
	if !req.useCache {
		header.Set("Cache-Control", "no-store")
		for name, value := range e.noCache {
			params.Set(name, value)
		}
	}
	return e.do(ctx, http.MethodGet, e.queryURL+req.path+"?"+params.Encode(), header, nil)
}

// value evaluates an aggregation at a time in Unix milliseconds. It returns the sum of the absolute values of the
// finite results, which is 0 if there are none.
func (e endpoint) value(ctx context.Context, expr string, at int64) (float64, error) {
	params := url.Values{"query": {expr}, "time": {formatSeconds(at)}}
	body, err := e.query(ctx, request{path: "/api/v1/query", params: params})
	if err != nil {
		return 0, fmt.Errorf("query %s: %w", expr, err)
	}
	r, err := parseResult(body)
	if err != nil {
		return 0, err
	}
	_, magnitude := r.summary()
	return magnitude, nil
}

// countSamples returns the number of samples that a selector has in [mint, maxt], in Unix milliseconds.
func (e endpoint) countSamples(ctx context.Context, selector string, mint, maxt int64) (int, error) {
	// A PromQL range excludes its start, so it takes one more millisecond to include mint.
	n, err := e.value(ctx, fmt.Sprintf("sum(count_over_time(%s[%dms]))", selector, maxt-mint+1), maxt)
	return int(n), err
}

// formatSeconds formats a millisecond timestamp as seconds, for the HTTP API.
func formatSeconds(ms int64) string { return strconv.FormatFloat(float64(ms)/1000, 'f', 3, 64) }

// errNoMetric means that no process exposes a metric. Metrics with labels are absent until they have a value.
var errNoMetric = errors.New("metric is not exposed")

// metric returns the sum of the named metrics over all series and processes of the store.
func (s *store) metric(ctx context.Context, names ...string) (float64, error) {
	return sumMetrics(ctx, s.processes, names...)
}

func sumMetrics(ctx context.Context, processes []*process, names ...string) (sum float64, err error) {
	found := map[string]bool{}
	for _, p := range processes {
		body, err := get(ctx, p.url+"/metrics")
		if err != nil {
			return 0, errors.Join(err, p.checkAlive())
		}
		parser := expfmt.NewTextParser(model.UTF8Validation)
		families, err := parser.TextToMetricFamilies(bytes.NewReader(body))
		if err != nil {
			return 0, fmt.Errorf("parse metrics of %s: %w", p.name, err)
		}
		for _, name := range names {
			for _, m := range families[name].GetMetric() {
				found[name] = true
				sum += m.GetGauge().GetValue() + m.GetCounter().GetValue() + m.GetUntyped().GetValue()
			}
		}
	}
	for _, name := range names {
		if !found[name] {
			return 0, fmt.Errorf("%w: %s", errNoMetric, name)
		}
	}
	return sum, nil
}
