package querier_test

import (
	"context"
	"net/http"
	"sync/atomic"
	"testing"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// countingParser counts the expressions that a querier parses.
type countingParser struct {
	promparser.Parser
	parses atomic.Int64
}

func (p *countingParser) ParseExpr(text string) (parser.Expr, error) {
	p.parses.Add(1)
	return p.Parser.ParseExpr(text)
}

// requireParsedOnce checks the response to a request, and resets the count.
func (p *countingParser) requireParsedOnce(t *testing.T, resp queriertest.Response) {
	t.Helper()
	require.Equal(t, http.StatusOK, resp.Code, resp.Body)
	require.EqualValues(t, 1, p.parses.Swap(0))
}

// disputedIngester allows caching, and can fail a scan in a way that makes the querier plan the query again.
type disputedIngester struct {
	source.Recent
	failsNext atomic.Bool
}

func (*disputedIngester) AddVersions(context.Context, string, versions.Hours) error { return nil }

func (ing *disputedIngester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	if req.Selectors[0][0].Value == "disputed" && ing.failsNext.Swap(false) {
		return nil, replicas.ErrUnconfirmed
	}
	return ing.Recent.Scan(ctx, req)
}

func TestQueryIsParsedOnce(t *testing.T) {
	p := &countingParser{}
	ingester := &disputedIngester{}
	s := newServer(t, func(cfg *querier.Config, opts *querier.Options) {
		cfg.CacheBytes = 1 << 20
		ingester.Recent = opts.Ingesters
		opts.Ingesters = ingester
		opts.Parser = p
	})
	queriertest.Fill(t, s.Ingester.DB, combine(
		queriertest.Gauge("x", base, base+4*hour), queriertest.Gauge("disputed", base, base+4*hour)))
	// Prometheus' engine evaluates limit_ratio. rate adds an annotation with a position.
	const text = "sum(rate(x[5m])) + sum(limit_ratio(1, disputed))"

	t.Run("instant", func(t *testing.T) {
		p.requireParsedOnce(t, s.Query(text, base+hour))
	})
	t.Run("range", func(t *testing.T) {
		p.requireParsedOnce(t, s.QueryRange(text, base, base+2*hour, "1m"))
	})
	t.Run("partly cached", func(t *testing.T) {
		cached := s.QueryRange(text, base, base+3*hour, "1m")
		p.requireParsedOnce(t, cached)
		require.EqualValues(t, 1, counterValue(t, s.Registry, "varve_query_cache_requests_total", "hit"))
		require.Contains(t, cached.Body, "(1:10)")
	})
	t.Run("planned again", func(t *testing.T) {
		want := s.Query(text, base+hour)
		p.requireParsedOnce(t, want)
		ingester.failsNext.Store(true)
		got := s.Query(text, base+hour)
		p.requireParsedOnce(t, got)
		require.False(t, ingester.failsNext.Load())
		require.Equal(t, want.Body, got.Body)
	})
	t.Run("explained", func(t *testing.T) {
		for _, analyze := range []string{"false", "true"} {
			form := queriertest.RangeParams(base, base+hour, "query", text, "step", "1m", "analyze", analyze)
			p.requireParsedOnce(t, s.Get("/api/v1/explain", form))
		}
	})
}

func TestSplitQueryIsParsedOnceByEachQuerier(t *testing.T) {
	var parsers [4]countingParser
	m := startQueriers(t, newShardedServer(t), func(i int, _ *querier.Config, opts *querier.Options) {
		opts.Parser = &parsers[i]
	})[0]
	const end = midnight + 2*day + hour
	for name, request := range map[string]func() queriertest.Response{
		"by time":   func() queriertest.Response { return m.QueryRange("sum(rate(x[1h]))", midnight, end, "1h") },
		"by series": func() queriertest.Response { return m.Query("sum(rate(x[1d]))", end) },
	} {
		t.Run(name, func(t *testing.T) {
			before := m.pieces("local")
			resp := request()
			require.Equal(t, before+1, m.pieces("local"))
			for i := range parsers {
				parsers[i].requireParsedOnce(t, resp)
			}
		})
	}
}
