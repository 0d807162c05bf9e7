package admit

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"
)

// TestDataDriven runs the files in testdata; pass -rewrite to update their expected output. The arguments of a command
// describe a state. Each input line changes some of them for one case, and is printed with its result.
//
//	series, head, histogram    Call Decide, DecideHead or DecideHistogram.
//	evict                      Calls Tenant.NeedsEviction.
//	flood                      Each line has metrics that create series in turn until all are refused. Unlike in the
//	                           other commands, the lines build on each other.
//
// The arguments are named after fields; see state.set. series defaults to active, and the memory limit to 1,000 bytes.
// Inputs start with "gpu" and results with "model". NAME=SERIES/BYTES/NAMES sets what one holds.
func TestDataDriven(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			var args []string
			for _, arg := range d.CmdArgs {
				args = append(args, arg.String())
			}
			flooded := parseState(t, args)
			var out strings.Builder
			for line := range strings.SplitSeq(d.Input, "\n") {
				var result string
				if d.Cmd == "flood" {
					result = flooded.flood(strings.Fields(line))
				} else {
					result = parseState(t, append(args, strings.Fields(line)...)).run(t, d.Cmd)
				}
				fmt.Fprintf(&out, "%s: %s\n", line, result)
			}
			return out.String()
		})
	})
}

type state struct {
	s         Series
	t         Tenant
	m         Memory
	histogram int
}

func parseState(t *testing.T, args []string) *state {
	st := &state{t: Tenant{IdleCounted: true, Priority: map[string]Holding{}}, m: Memory{Limit: 1000}}
	for _, arg := range args {
		name, value, _ := strings.Cut(arg, "=")
		st.set(t, name, value)
	}
	st.t.Series = max(st.t.Series, st.t.Active)
	return st
}

func (st *state) set(t *testing.T, name, value string) {
	number := func() int64 {
		n, err := strconv.ParseInt(value, 10, 64)
		require.NoError(t, err, name)
		return n
	}
	duration := func() time.Duration {
		d, err := time.ParseDuration(value)
		require.NoError(t, err, name)
		return d
	}
	setters := map[string]func(){
		"metric":         func() { st.s.Metric, st.s.Class = value, classOf(value) },
		"new-name":       func() { st.s.HasNewName = true },
		"historical":     func() { st.s.IsHistorical = true },
		"gained":         func() { st.s.Ownership = Gained },
		"foreign":        func() { st.s.Ownership = Foreign },
		"size":           func() { st.histogram = int(number()) },
		"max":            func() { st.t.MaxSeries = float64(number()) },
		"series":         func() { st.t.Series = int(number()) },
		"active":         func() { st.t.Active = int(number()) },
		"idle-uncounted": func() { st.t.IdleCounted = false },
		"oversized-for":  func() { st.t.OversizedFor = duration() },
		"names":          func() { st.t.LabelNames = int(number()) },
		"bytes":          func() { st.t.Bytes = number() },
		"limit":          func() { st.m.Limit = number() },
		"starting":       func() { st.m.Starting = true },
		"evicting":       func() { st.m.Evicting = true },
		"full":           func() { st.m.Full = true },
		"full-for":       func() { st.m.FullFor = duration() },
		"level":          func() { st.m.Level = number() },
		"share":          func() { st.m.Share = number() },
	}
	if classOf(name) != Ordinary {
		h := Holding{Class: classOf(name)}
		_, err := fmt.Sscanf(value+"/0/0", "%d/%d/%d", &h.Series, &h.Bytes, &h.LabelNames)
		require.NoError(t, err, name)
		st.t.Priority[name] = h
		return
	}
	require.Contains(t, setters, name)
	setters[name]()
}

func classOf(metric string) Class {
	prefix, _, _ := strings.Cut(metric, "_")
	return map[string]Class{"gpu": Input, "model": Result}[prefix]
}

func (st *state) run(t *testing.T, command string) string {
	switch command {
	case "series":
		return format(Decide(st.s, st.t, st.m))
	case "head":
		return format(DecideHead(st.m))
	case "histogram":
		return format(DecideHistogram(st.histogram, st.s, st.t, st.m))
	case "evict":
		return strconv.FormatBool(st.t.NeedsEviction())
	}
	t.Fatalf("unknown command %q", command)
	return ""
}

// flood lets the metrics create series of one byte until all are refused, and returns how many each has created.
func (st *state) flood(metrics []string) string {
	created := make([]int, len(metrics))
	for grown := true; grown; {
		grown = false
		for i, metric := range metrics {
			if Decide(Series{Metric: metric, Class: classOf(metric)}, st.t, st.m).Verdict != Accept {
				continue
			}
			grown = true
			created[i]++
			st.t.Series++
			st.t.Active++
			st.t.Bytes++
			st.m.Level++
			if own := st.t.Priority[metric]; classOf(metric) != Ordinary {
				st.t.Priority[metric] = Holding{Class: classOf(metric), Series: own.Series + 1, Bytes: own.Bytes + 1}
			}
		}
	}
	return strings.Trim(fmt.Sprint(created), "[]")
}

func format(d Decision) string {
	verdicts := map[Verdict]string{Accept: "accept", Retry: "retry", Reject: "reject"}
	limits := map[Cause]string{
		LabelNames: " (label names)", ActiveSeries: " (series limit)", Start: " (start)", FullMemory: " (memory)",
		HeadSize: " (head size)",
	}
	return verdicts[d.Verdict] + limits[d.Cause]
}

func TestShare(t *testing.T) {
	for name, c := range map[string]struct {
		sizes []int64
		want  int64
	}{
		"no tenants":                 {want: 0},
		"empty tenants":              {sizes: []int64{0, 0}, want: 0},
		"a single tenant is at it":   {sizes: []int64{98_765_432_101}, want: 98_765_432_101},
		"a tenant of a single byte":  {sizes: []int64{1}, want: 1},
		"equal tenants are at it":    {sizes: []int64{7, 7, 7}, want: 7},
		"tiny tenants hardly matter": {sizes: []int64{60, 30, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1}, want: 45},
	} {
		t.Run(name, func(t *testing.T) { require.Equal(t, c.want, Share(c.sizes)) })
	}
}
