package querier_test

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// nested puts calls around x; each %s stands for what is inside.
func nested(call string, levels int) string {
	text := "x"
	for range levels {
		text = fmt.Sprintf(call, text)
	}
	return text
}

// The limits are so low that what a broken check lets through does no harm.
func TestShortQueriesThatTakeMuchMemory(t *testing.T) {
	s := serve(t, func(c *querier.Config, _ *querier.Options) { c.MaxSamples = 10_000 })
	queriertest.Fill(t, s.Ingester.DB, queriertest.Gauge("x", base, base+hour, "a", "v", "b", "w"))
	joined := "x"
	for i := range 20 {
		joined = fmt.Sprintf(`label_join(%s,"l%d","-","a","b")`, joined, i)
	}
	for name, c := range map[string]struct {
		query string
		hours int // of a range query with a step of a minute; 0: an instant query
		text  string
	}{
		"a subquery of as many steps as allowed":  {`count_over_time(x[10s:1ms])`, 0, ""},
		"one of more":                             {`count_over_time(x[10001ms:1ms])`, 0, "[10s1ms:1ms] has 10001 steps"},
		"one that is the whole query":             {`vector(1)[20s:1ms]`, 0, "[20s:1ms] has 20000 steps"},
		"one without a step":                      {`count_over_time(x[10000m:])`, 0, ""},
		"one without a step of more":              {`count_over_time(x[10001m:])`, 0, "has 10001 steps"},
		"one over the range of the query":         {`count_over_time(x[1h:1s])`, 2, "has 10800 steps"},
		"one over a shorter range":                {`count_over_time(x[1h:1s] offset 1d)`, 1, ""},
		"one whose window stands still":           {`count_over_time(x[1h:1s] @ end())`, 2, ""},
		"one within another":                      {`max_over_time(count_over_time(x[1m:1s])[2h:1m])`, 0, ""},
		"one within another, over its range":      {`max_over_time(count_over_time(x[1m:1s])[3h:1m])`, 0, "[1m:1s] has 11040 steps"},
		"one within another that both hold steps": {`max_over_time(count_over_time(x[1ms:1ms])[6s:1ms])`, 0, "has 12001 steps"},
		"a step below a millisecond":              {`x[5m:0.0001]`, 0, "[5m:100µs]"},

		"label_join that doubles":                 {nested(`label_join(%s,"a","","a","a")`, 11), 0, ""},
		"label_join that doubles too often":       {nested(`label_join(%s,"a","","a","a")`, 12), 0, `label_join would create 131072-byte values for label "a"`},
		"label_join by way of another label":      {nested(`label_join(label_join(%s,"b","","a","a"),"a","","b")`, 12), 0, "label_join"},
		"label_join into twenty labels":           {joined, 0, ""},
		"label_join with long separators":         {`label_join(x,"a","` + strings.Repeat("-", 2000) + `"` + strings.Repeat(`,"b"`, 100) + `)`, 0, "label_join"},
		"label_replace that doubles":              {nested(`label_replace(%s,"a","$1$1","a","(.*)")`, 12), 0, "label_replace"},
		"label_replace with names":                {nested(`label_replace(%s,"a","${n}${n}","a","(?P<n>.*)")`, 12), 0, "label_replace"},
		"label_replace with groups in each other": {nested(`label_replace(%s,"a","$1$2","a","((.*))")`, 12), 0, "label_replace"},
		"label_replace of the whole":              {nested(`label_replace(%s,"a",("$0$0"),"a",".*")`, 12), 0, "label_replace"},
		"label_replace that turns two parts":      {nested(`label_replace(%s,"a","$2-$1","a","(.*)-(.*)")`, 50), 0, ""},
		"label_replace below an aggregation":      {"sum by (a) (" + nested(`label_replace(%s,"a","$1$1","a","(.*)")`, 12) + ") + 1", 0, "label_replace"},
	} {
		path, form := "/api/v1/query", url.Values{"query": {c.query}, "time": {queriertest.Seconds(base + hour)}}
		if c.hours > 0 {
			path = "/api/v1/query_range"
			form = url.Values{"query": {c.query}, "start": {queriertest.Seconds(base)}, "end": {queriertest.Seconds(base + int64(c.hours)*hour)}, "step": {"1m"}}
		}
		a := s.Do("POST", path, form)
		switch {
		case c.text == "":
			// What is evaluated may still have too many samples.
			if a.Code != 200 && !strings.Contains(a.Error, "too many samples") {
				t.Errorf("%s: got %d %s, want 200", name, a.Code, a.Body)
			}
		case a.Code != 400 || !strings.Contains(a.Error, c.text):
			t.Errorf("%s: got %d %.300s, want 400 with %q", name, a.Code, a.Body, c.text)
		}
	}
	// Times that overflow in the engine: it takes these for a range of 456 years.
	a := s.Get("/api/v1/query_range", url.Values{"query": {"count_over_time(x[1h:1h])"}, "start": {"-9300007000000000"}, "end": {"9300007000000000"}, "step": {"9000000000"}})
	if a.Code != 400 || !strings.Contains(a.Error, "[1h:1h] has") {
		t.Errorf("a subquery over times that overflow: got %d %.300s, want 400", a.Code, a.Body)
	}
	a = s.Get("/api/v1/query", url.Values{"query": {`label_replace(x,"a","$1","a","(")`}, "time": {queriertest.Seconds(base)}})
	if a.Code != 422 || !strings.Contains(a.Error, "invalid regular expression") {
		t.Errorf("label_replace of a pattern that is none: got %d %s, want 422 as the engine says it", a.Code, a.Body)
	}
}
