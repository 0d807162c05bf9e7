package querier_test

import (
	"fmt"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// nested wraps the selector x in depth calls. The %s in call stands for the inner expression.
func nested(call string, depth int) string {
	text := "x"
	for range depth {
		text = fmt.Sprintf(call, text)
	}
	return text
}

// The limits are low so that a query that slips through a broken check cannot exhaust memory.
func TestEngineRejectsOversizedQueries(t *testing.T) {
	// The memory suffices for 100,000 subquery steps. A label, assumed to have 32 bytes, can be doubled 11 times.
	// Those figures follow from subqueryStepBytes (64) and maxDerivedLabelBytes (64 KiB). The steps of a subquery cover
	// its own range plus those around it: [1h:100ms] in a range query of two hours has 108,000.
	s := newServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxMemory = 64 * 100_000 })
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour, "a", "v", "b", "w"))
	const overBudget = "(--query.max-memory)"
	joined := "x"
	for i := range 20 {
		joined = fmt.Sprintf(`label_join(%s,"l%d","-","a","b")`, joined, i)
	}
	for _, c := range []struct {
		name    string
		query   string
		hours   int // length of a range query with a 1m step; 0 for an instant query
		wantErr string
	}{
		{"subquery below the limit", `count_over_time(x[50s:1ms])`, 0, ""},
		{"subquery over the limit", `count_over_time(x[100001ms:1ms])`, 0, overBudget},
		{"top-level subquery", `vector(1)[200s:1ms]`, 0, overBudget},
		{"default step below the limit", `count_over_time(x[50000m:])`, 0, ""},
		{"default step over the limit", `count_over_time(x[100001m:])`, 0, overBudget},
		{"long range query", `count_over_time(x[1h:100ms])`, 2, overBudget},
		{"short range query", `count_over_time(x[1h:100ms] offset 1d)`, 1, ""},
		// With @, the subquery is evaluated once, so only its own 36,000 steps count.
		{"step-invariant subquery", `count_over_time(x[1h:100ms] @ end())`, 2, ""},
		{"submillisecond step", `x[5m:0.0001]`, 0, "[5m:100µs]"},

		// The inner subquery has 72,600 steps in 2h1m, and 108,600 in 3h1m.
		{"nested", `max_over_time(count_over_time(x[1m:100ms])[2h:1m])`, 0, ""},
		{"nested, long range", `max_over_time(count_over_time(x[1m:100ms])[3h:1m])`, 0, overBudget},
		// Each of the two subqueries has about 60,000 steps.
		{"nested, summed", `max_over_time(count_over_time(x[1ms:1ms])[60s:1ms])`, 0, overBudget},

		{"join at the limit", nested(`label_join(%s,"a","","a","a")`, 11), 0, ""},
		{
			"join over the limit",
			nested(`label_join(%s,"a","","a","a")`, 12), 0, `label_join would create 131072-byte values for label "a"`,
		},
		{"join via another label", nested(`label_join(label_join(%s,"b","","a","a"),"a","","b")`, 12), 0, "label_join"},
		{"join into 20 labels", joined, 0, ""},
		{
			"join with long separator",
			`label_join(x,"a","` + strings.Repeat("-", 2000) + `"` + strings.Repeat(`,"b"`, 100) + `)`, 0, "label_join",
		},

		{"replace doubling", nested(`label_replace(%s,"a","$1$1","a","(.*)")`, 12), 0, "label_replace"},
		{"replace named groups", nested(`label_replace(%s,"a","${n}${n}","a","(?P<n>.*)")`, 12), 0, "label_replace"},
		{"replace nested groups", nested(`label_replace(%s,"a","$1$2","a","((.*))")`, 12), 0, "label_replace"},
		{"replace whole match", nested(`label_replace(%s,"a",("$0$0"),"a",".*")`, 12), 0, "label_replace"},
		// Disjoint groups that are each used once cannot double the value.
		{"replace swapping", nested(`label_replace(%s,"a","$2-$1","a","(.*)-(.*)")`, 50), 0, ""},
		{
			"replace in aggregation",
			"sum by (a) (" + nested(`label_replace(%s,"a","$1$1","a","(.*)")`, 12) + ") + 1", 0, "label_replace",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			path := "/api/v1/query"
			form := url.Values{"query": {c.query}, "time": {queriertest.Seconds(base + hour)}}
			if c.hours > 0 {
				path = "/api/v1/query_range"
				form = queriertest.RangeParams(base, base+int64(c.hours)*hour, "query", c.query, "step", "1m")
			}
			resp := s.clientFor(t).Do("POST", path, form)
			switch c.wantErr {
			case "":
				require.Equal(t, 200, resp.Code, resp.Body)
			case overBudget:
				require.Equal(t, 422, resp.Code, "%.300s", resp.Body)
			default:
				require.Equal(t, 400, resp.Code, "%.300s", resp.Body)
			}
			require.Contains(t, resp.Error, c.wantErr)
		})
	}

	// The outer query has only three steps, but the subquery covers 570 years.
	resp := s.Get("/api/v1/query_range", url.Values{
		"query": {"count_over_time(x[1h:1h])"},
		"start": {"-9000000000"}, "end": {"9000000000"}, "step": {"9000000000"},
	})
	if resp.Code != 422 || !strings.Contains(resp.Error, overBudget) {
		t.Errorf("centuries: got %d %.300s, want 422", resp.Code, resp.Body)
	}
	resp = s.Query(`label_replace(x,"a","$1","a","(")`, base)
	if resp.Code != 422 || !strings.Contains(resp.Error, "invalid regular expression") {
		t.Errorf("invalid pattern: got %d %s, want 422 from the engine", resp.Code, resp.Body)
	}
}

// A result that is too large must be rejected before it reaches the results cache, which would copy its labels.
func TestResultWithSharedLongLabel(t *testing.T) {
	s := newServer(t, func(c *querier.Config, _ *querier.Options) { c.MaxMemory = 4 << 20 })
	// Each of the 901 steps yields a series with the same 10 kB label name, which makes 9 MB once it is copied.
	query := `count_values("` + strings.Repeat("x", 10_000) + `", vector(time()))`
	resp := s.Do("POST", "/api/v1/explain",
		queriertest.RangeParams(base, base+hour, "query", query, "step", "4s", "analyze", "true"))
	require.Equal(t, 422, resp.Code, "%.200s", resp.Body)
	require.Contains(t, resp.Error, "--query.max-memory")
}

// A request evaluates a query several times if it is cut into pieces or retried, all with the same budget.
func TestEvaluationKeepsOnlyItsResultReserved(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i := range 2000 {
			queriertest.Sample(base, 1, nil, "x", "i", fmt.Sprint(i))(app)
		}
	})
	memory := budget.NewPool(1 << 30).NewBudget(1 << 30)
	ctx := budget.NewContext(tenant.NewContext(t.Context(), queriertest.Tenant), memory)
	q, err := s.Querier.Engine().NewInstantQuery(ctx, s.Querier.Queryable(), nil, "count(x)", time.UnixMilli(base))
	require.NoError(t, err)
	defer q.Close()
	require.NoError(t, q.Exec(ctx).Err)
	// The bounds are loose: they only tell the memory of 2,000 input series from that of one result sample.
	require.Greater(t, memory.Peak(), int64(100<<10))
	require.Positive(t, memory.Used())
	require.Less(t, memory.Used(), int64(1<<10))
}
