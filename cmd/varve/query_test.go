package main

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestQuery(t *testing.T) {
	s, _ := startServer(t, "--storage.path="+t.TempDir())
	s.waitReady(t, 200, "ready")
	s.writeSample(t) // The series x gets the value 1.
	query := func(args ...string) (string, error) {
		return execute(t, append([]string{"query", "--url=http://" + s.listener.Addr().String()}, args...)...)
	}
	for _, c := range []struct{ args, output, err string }{
		{args: "x", output: `^TIME +VALUE +SERIES\n20\S+Z +1 +x\n$`},
		{args: "x[1h]", output: `^x\n  20\S+Z  1\n$`},
		{args: "--tenant=other x", output: `^empty result\n$`},
		{args: "--time=60 time()", output: `\n1970-01-01T00:01:00Z +60 +\{\}\n$`},
		{args: `--time=60 "text"`, output: `\n1970-01-01T00:01:00Z +text +\{\}\n$`},
		{args: "--start=1 --end=61 --step=1m time()", output: `^\{\}\n  \S+:00:01Z  1\n  \S+:01:01Z  61\n$`},
		{args: "--start=1 --end=61 --step=60 time()+0", output: `^\{\}\n  \S+:00:01Z  1\n  \S+:01:01Z  61\n$`},
		{args: "--start=1 --step=often x", output: "^$", err: `--step: invalid duration "often"`},
		{args: "--explain sum(x)", output: `^aggregate sum\n(?s:.*)└─ scan x\n(?s:.*)deduplication: \w+(, \w+)*\n.*\n$`},
		{args: "--explain --param=dedup=false x", output: `deduplication: off`},
		{args: "--explain --start=-1h --step=5m x", output: `steps: \S+[05]:00Z to \S+ every 5m\n`},
		{args: "--analyze sum(x)", output: `scan x\n(?s:.*)series=1 samples=1 .*\ntotal: `},
		{args: "--analyze label_join(x,'','')", output: `^relabel label_join`, err: "invalid destination label"},
		{args: "sum(", output: "^$", err: "query failed (400 Bad Request)"},
		{args: "--step=1m x", output: "^$", err: "require --start"},
		{args: "--time=0 --start=0 x", output: "^$", err: "can't be used together"},
		{args: "--start=yesterday x", output: "^$", err: `--start: invalid time "yesterday"`},
		{args: "--url=localhost:9433 x", output: "^$", err: "--url or VARVE_URL: expected"},
	} {
		out, err := query(strings.Fields(c.args)...)
		if c.err == "" {
			require.NoError(t, err, c.args)
		} else {
			require.ErrorContains(t, err, c.err, c.args)
		}
		require.Regexp(t, c.output, out, c.args)
	}

	out, err := query("--format=json", "--explain", "x")
	require.NoError(t, err)
	var resp struct {
		Data struct{ Plan struct{ Operator string } }
	}
	require.NoError(t, json.Unmarshal([]byte(out), &resp))
	require.Equal(t, "scan", resp.Data.Plan.Operator)

	// The first query fills the cache, and only the last one may use it.
	for _, noCache := range []string{"false", "true", "true", "false"} {
		_, err = query("--no-cache="+noCache, "--start=-1d", "x")
		require.NoError(t, err)
	}
	_, metrics := s.request(t, http.MethodGet, "/metrics", "")
	require.Contains(t, metrics, `varve_query_cache_requests_total{result="hit"} 1`)
}
