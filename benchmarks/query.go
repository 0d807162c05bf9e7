package main

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
)

//go:embed queries.yaml
var builtinQueries []byte

// query is an instant query, a range query (Range), a label values request (Label and Match) or a series request
// (Match).
type query struct {
	Name  string        `yaml:"name"`
	Query string        `yaml:"query"`
	Range time.Duration `yaml:"range"`
	Step  time.Duration `yaml:"step"`
	Label string        `yaml:"label"`
	Match string        `yaml:"match"`

	// Kind is panel, stat or rule. It replaces Range and Step in the corpus benchmark; see corpus-tuned.yaml.
	Kind string `yaml:"kind"`

	// Used only by the history benchmark; see history.yaml.
	Tolerance        float64 `yaml:"tolerance"`
	ExcludeFromTotal bool    `yaml:"excludeFromTotal"`
}

func parseQueries(b []byte) ([]query, error) {
	dec := yaml.NewDecoder(bytes.NewReader(b))
	dec.KnownFields(true)
	var qs []query
	if err := dec.Decode(&qs); err != nil {
		return nil, fmt.Errorf("parse queries: %w", err)
	}
	for _, q := range qs {
		switch {
		case q.Name == "":
			return nil, fmt.Errorf("query without a name: %+v", q)
		case (q.Query == "") == (q.Match == ""):
			return nil, fmt.Errorf("query %q: exactly one of query and match is required", q.Name)
		case !slices.Contains([]string{"", "panel", "stat", "rule"}, q.Kind):
			return nil, fmt.Errorf("query %q: invalid kind %q: must be panel, stat or rule", q.Name, q.Kind)
		case q.Range > 0 && q.Step <= 0:
			return nil, fmt.Errorf("query %q: range requires a step", q.Name)
		}
	}
	return qs, nil
}

// urlFor returns the path and parameters for repetition i of q. It replaces {{node}} and {{uuid}} with a node and a GPU
// from l, and the range [all] with the duration of l.
func (q *query) urlFor(l *load, i int) (string, url.Values) {
	fill := strings.NewReplacer(
		"{{node}}", pick(l.nodes, i), "{{uuid}}", pick(l.uuids, i),
		"[all", fmt.Sprintf("[%ds", (l.to-l.from)/1000+1)).Replace
	v := url.Values{}
	switch {
	case q.Query != "" && q.Range > 0:
		v.Set("query", fill(q.Query))
		v.Set("start", formatSeconds(max(l.from, l.to-q.Range.Milliseconds())))
		v.Set("end", formatSeconds(l.to))
		v.Set("step", fmt.Sprint(q.Step.Seconds()))
		return "/api/v1/query_range", v
	case q.Query != "":
		v.Set("query", fill(q.Query))
		v.Set("time", formatSeconds(l.to))
		return "/api/v1/query", v
	}
	v.Set("match[]", fill(q.Match))
	v.Set("start", formatSeconds(l.from))
	v.Set("end", formatSeconds(l.to))
	if q.Label != "" {
		return "/api/v1/label/" + q.Label + "/values", v
	}
	return "/api/v1/series", v
}

// pick deterministically selects a value for repetition i. The prime stride spreads repetitions over the fleet.
func pick(values []string, i int) string {
	if len(values) == 0 {
		return ""
	}
	return values[(i*7919+13)%len(values)]
}

type response struct {
	Latency time.Duration
	Rows    int // number of series or label values
	Bytes   int
	Body    []byte
}

func doQuery(ctx context.Context, client *http.Client, base, path string, v url.Values) (response, error) {
	r, err := fetch(ctx, client, base+path+"?"+v.Encode(), http.Header{"Cache-Control": {"no-store"}})
	if err == nil {
		r.Rows, err = countRows(r.Body)
	}
	return r, err
}

// fetch reads a response without parsing it.
func fetch(ctx context.Context, client *http.Client, url string, header http.Header) (r response, err error) {
	defer func(start time.Time) { r.Latency = time.Since(start) }(time.Now())
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return r, err
	}
	req.Header = header
	resp, err := client.Do(req)
	if err != nil {
		return r, err
	}
	defer resp.Body.Close()
	r.Body, err = io.ReadAll(resp.Body)
	if r.Bytes = len(r.Body); err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("status %d: %.500s", resp.StatusCode, r.Body)
	}
	return r, err
}

// countRows returns the number of series or label values in an API response.
func countRows(body []byte) (int, error) {
	var r struct {
		Status string
		Error  string
		Data   json.RawMessage
	}
	if err := json.Unmarshal(body, &r); err != nil {
		return 0, fmt.Errorf("parse response: %w", err)
	}
	if r.Status != "success" {
		return 0, fmt.Errorf("status %s: %s", r.Status, r.Error)
	}
	var list []json.RawMessage
	if json.Unmarshal(r.Data, &list) == nil {
		return len(list), nil
	}
	var result struct{ Result []json.RawMessage }
	if err := json.Unmarshal(r.Data, &result); err != nil {
		return 0, fmt.Errorf("parse response data: %w", err)
	}
	return len(result.Result), nil
}

// countSamples returns the number of samples of a metric that t holds in [from, to], in milliseconds.
func countSamples(ctx context.Context, client *http.Client, t *target, metric string, from, to int64) (float64, error) {
	v := url.Values{}
	v.Set("query", fmt.Sprintf("sum(count_over_time(%s[%dms]))", metric, to-from+1))
	v.Set("time", formatSeconds(to))
	t.addQueryParams(v)
	resp, err := doQuery(ctx, client, t.QueryURL, "/api/v1/query", v)
	if err != nil {
		return 0, err
	}
	var r struct {
		Data struct {
			Result []struct{ Value []any }
		}
	}
	if err := json.Unmarshal(resp.Body, &r); err != nil {
		return 0, fmt.Errorf("parse response: %w", err)
	}
	if len(r.Data.Result) != 1 || len(r.Data.Result[0].Value) != 2 {
		return 0, nil // nothing visible yet
	}
	var n float64
	_, err = fmt.Sscan(fmt.Sprint(r.Data.Result[0].Value[1]), &n)
	return n, err
}
