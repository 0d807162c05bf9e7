package e2e

import (
	"encoding/binary"
	"fmt"
	"math"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestFaultsAndARestart lets senders do what they should not, or do again what they did, then
// stops the binary by kill -9 and looks at what is left. Each fault has a tenant of its own;
// blocks are ten minutes wide, so that they are cut meanwhile.
func TestFaultsAndARestart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	start := func() *server { return startVarve(t, dir, "--ingester.block-duration=10m") }
	varve := start()
	now := time.Now().Add(-time.Minute).Truncate(time.Second)
	faults := []struct {
		name, tenant string
		before       func(t *testing.T, s *server, now time.Time) (after func(*testing.T, *server))
	}{
		{"samples of the future (RW-03)", "future", futureSamples},
		{"one bad series among 500 (RW-05)", "one-bad", oneBadAmongMany},
		{"the same timestamp twice (RW-06)", "twice", sameTimestampTwice},
		{"a backlog (RW-10)", "backlog", backlog},
		{"bad exemplars (RW-13)", "exemplars", badExemplars},
		{"a series twice in a request (RW-15)", "series-twice", seriesTwice},
		{"two series with one hash (RW-18)", "hash", sameHash},
		{"a record that is cut off (IN-02)", "torn", lastRecordTorn},
		{"flipped bytes in the log", "flipped", flippedBytes},
	}
	after := make([]func(*testing.T, *server), len(faults))
	for i, f := range faults {
		t.Run(f.name, func(t *testing.T) { after[i] = f.before(t, varve.as(f.tenant), now) })
	}
	if t.Failed() {
		return
	}
	varve.kill()
	tearLog(t, filepath.Join(dir, "ingester", "torn", "wal"))
	flipRecords(t, filepath.Join(dir, "ingester", "flipped", "wal"), 0, 2) // the series, and the samples of the second request
	varve = start()
	for i, f := range faults {
		t.Run(f.name+", after kill -9", func(t *testing.T) { after[i](t, varve.as(f.tenant)) })
	}
	blocks, err := filepath.Glob(filepath.Join(dir, "ingester", "*", "*", "meta.json"))
	require.NoError(t, err)
	require.NotEmpty(t, blocks)
	for _, file := range blocks {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		var meta struct{ MaxTime int64 }
		mustUnmarshal(t, text, &meta)
		require.Less(t, meta.MaxTime, time.Now().Add(20*time.Minute).UnixMilli(), "a block of the future: %s", file)
	}
}

// write sends a request of remote write 1.0.
func (s *server) write(list ...prompb.TimeSeries) (int, string) {
	s.t.Helper()
	code, text, _ := s.send("/api/v1/write", snappy.Encode(nil, rw1(s.t, list...)), "Content-Type", "application/x-protobuf", "Content-Encoding", "snappy")
	return code, text
}

// samples are the values of all series that a selector finds in the last three hours, as text.
func (s *server) samples(selector string, until time.Time) map[string][]string {
	s.t.Helper()
	got := map[string][]string{}
	for _, p := range s.instant(selector+"[3h]", until) {
		for _, v := range p.Values {
			got[labels.FromMap(p.Metric).String()] = append(got[labels.FromMap(p.Metric).String()], strings.Trim(string(v[1]), `"`))
		}
	}
	return got
}

// minutes is a series with the values from..to, value m standing m minutes after begin.
func minutes(name string, begin time.Time, from, to int) prompb.TimeSeries {
	s := ts(begin, 0, "__name__", name)
	s.Samples = s.Samples[:0]
	for m := from; m <= to; m++ {
		s.Samples = append(s.Samples, prompb.Sample{Timestamp: begin.Add(time.Duration(m) * time.Minute).UnixMilli(), Value: float64(m)})
	}
	return s
}

func waitForBlocks(t *testing.T, s *server) {
	t.Helper()
	waitFor(t, "blocks of "+s.tenant, func() bool {
		return metric(t, s, fmt.Sprintf(`prometheus_tsdb_blocks_loaded{tenant="%s"}`, s.tenant)) > 0
	})
}

func futureSamples(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	refused := func(t *testing.T, s *server) {
		for _, at := range []int64{now.Add(2 * time.Hour).UnixMilli(), now.UnixNano(), math.MaxInt64} {
			x := ts(now, 1, "__name__", "x")
			x.Samples[0].Timestamp = at
			code, text := s.write(x)
			require.Equal(t, 400, code, text)
		}
	}
	refused(t, s)
	code, text := s.write(minutes("y", now.Add(-time.Hour), 0, 60))
	require.Equal(t, 204, code, text)
	refused(t, s)
	waitForBlocks(t, s)
	return func(t *testing.T, s *server) {
		refused(t, s)
		code, text := s.write(ts(now.Add(time.Second), 61, "__name__", "y"))
		require.Equal(t, 204, code, text)
		require.Len(t, s.samples("y", now.Add(time.Second))[`{__name__="y"}`], 62)
		require.EqualValues(t, now.Add(time.Second).UnixMilli(), metric(t, s, `prometheus_tsdb_head_max_time{tenant="future"}`))
	}
}

func oneBadAmongMany(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	code, text := s.write(ts(now, 1, "__name__", "newest"))
	require.Equal(t, 204, code, text)
	var checks []func(*testing.T, *server)
	for _, position := range []int{0, 250, 499} {
		at := fmt.Sprint(position)
		for _, c := range []struct {
			name, reason string
			bad          prompb.TimeSeries
			stored       string
		}{
			{"conflict_" + at, "conflicting_value", ts(now, 99, "__name__", "conflict_"+at, "i", at), `"500"`},
			{"old_" + at, "too_old", ts(now.Add(-5*time.Hour), 1, "__name__", "old_"+at, "i", at), `"499"`},
			{"empty_" + at, "empty_label_name", ts(now, 1, "__name__", "empty_"+at, "i", at, "", "x"), `"499"`},
		} {
			if c.reason == "conflicting_value" {
				code, text := s.write(ts(now, 1, "__name__", c.name, "i", at))
				require.Equal(t, 204, code, text)
			}
			var list []prompb.TimeSeries
			for i := range 500 {
				list = append(list, ts(now, 1, "__name__", c.name, "i", fmt.Sprint(i)))
			}
			list[position] = c.bad
			check := func(t *testing.T, s *server) {
				code, text := s.write(list...)
				require.Equal(t, 400, code, text)
				require.Contains(t, text, fmt.Sprintf(`i="%d"`, position))
				require.Contains(t, text, c.reason+": 1")
				require.Equal(t, c.stored, s.value(t, fmt.Sprintf("sum(count_over_time(%s[3h]))", c.name), now))
				require.Equal(t, c.stored, s.value(t, fmt.Sprintf("sum(%s)", c.name), now))
			}
			check(t, s)
			check(t, s) // an identical resend changes nothing
			checks = append(checks, check)
		}
	}
	return func(t *testing.T, s *server) {
		for _, check := range checks {
			check(t, s)
		}
	}
}

func sameTimestampTwice(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	stale := math.Float64frombits(value.StaleNaN)
	cases := []struct {
		name          string
		first, second float64
		want          int
	}{
		{"a number again", 5, 5, 204},
		{"another number", 5, 6, 400},
		{"0, then -0", 0, math.Copysign(0, -1), 400},
		{"-0 again", math.Copysign(0, -1), math.Copysign(0, -1), 204},
		{"NaN again", math.NaN(), math.NaN(), 204},
		{"a stale marker again", stale, stale, 204},
		{"a stale marker, then a number", stale, 7, 400},
		{"NaN, then a stale marker", math.NaN(), stale, 400},
		{"+Inf again", math.Inf(1), math.Inf(1), 204},
		{"+Inf, then -Inf", math.Inf(1), math.Inf(-1), 400},
	}
	// Prometheus' own encoder makes 0 of -0.
	write := func(s *server, at time.Time, v float64, name, place string) (int, string) {
		e := remotewrite.NewEncoder(remotewrite.Protocol1)
		e.Series(series.FromStrings("__name__", "x", "case", name, "place", place))
		e.Sample(0, at.UnixMilli(), v)
		return s.post(remotewrite.Protocol1, e.Snappy())
	}
	for _, place := range []string{"newest", "late"} {
		for _, c := range cases {
			if place == "late" {
				code, text := write(s, now.Add(time.Second), 42, c.name, place)
				require.Equal(t, 204, code, text)
			}
			code, text := write(s, now, c.first, c.name, place)
			require.Equal(t, 204, code, text)
		}
	}
	want := s.samples("x", now.Add(time.Second))
	again := func(t *testing.T, s *server) {
		for _, place := range []string{"newest", "late"} {
			for _, c := range cases {
				code, text := write(s, now, c.second, c.name, place)
				require.Equal(t, c.want, code, "%s, %s: %s", c.name, place, text)
				code, text = write(s, now, c.first, c.name, place)
				require.Equal(t, 204, code, "%s, %s: the first value: %s", c.name, place, text)
			}
		}
		require.Equal(t, want, s.samples("x", now.Add(time.Second)), "what was stored first stays")
	}
	again(t, s)
	return again
}

// backlog: a is cut off for 105 minutes while b goes on and blocks are cut.
func backlog(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	begin := now.Add(-150 * time.Minute)
	for _, list := range []prompb.TimeSeries{minutes("a", begin, 0, 45), minutes("b", begin, 0, 150)} {
		code, text := s.write(list)
		require.Equal(t, 204, code, text)
	}
	waitForBlocks(t, s)
	catchUp := func(t *testing.T, s *server, from, to int) {
		for ; from < to; from += 5 {
			code, text := s.write(minutes("a", begin, from, from+5))
			require.Equal(t, 204, code, "from minute %d: %s", from, text)
		}
		var want []string
		for m := range to + 1 {
			want = append(want, fmt.Sprint(m))
		}
		require.Equal(t, want, s.samples("a", now)[`{__name__="a"}`])
	}
	catchUp(t, s, 35, 95)
	return func(t *testing.T, s *server) {
		catchUp(t, s, 85, 150)
		code, text := s.write(ts(begin.Add(40*time.Minute), 7, "__name__", "a"))
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "conflicting_value: 1", "the first copy is in a block")
		code, text = s.write(ts(begin.Add(-24*time.Hour), 7, "__name__", "a"))
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "26h30m0s behind")
		require.Contains(t, text, "2h0m0s")
	}
}

func badExemplars(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	symbols := writev2.NewSymbolTable()
	exemplar := func(id string, at time.Time) writev2.Exemplar {
		return writev2.Exemplar{LabelsRefs: symbols.SymbolizeLabels(labels.FromStrings("trace_id", id), nil), Value: 1, Timestamp: at.UnixMilli()}
	}
	good := exemplar("good", now.Add(time.Second))
	without := exemplar("no time", now)
	without.Timestamp = 0
	bad := []writev2.Exemplar{good, without, exemplar(strings.Repeat("x", 200), now), exemplar("future", now.Add(50*time.Hour))}
	of := func(replica string, exemplars ...writev2.Exemplar) writev2.TimeSeries {
		list := writev2.TimeSeries{LabelsRefs: symbols.SymbolizeLabels(labels.FromStrings("__name__", "x_total", "prometheus_replica", replica), nil), Exemplars: exemplars}
		for i := range 3 {
			list.Samples = append(list.Samples, writev2.Sample{Timestamp: now.Add(time.Duration(i) * time.Second).UnixMilli(), Value: float64(i)})
		}
		return list
	}
	orphan := writev2.TimeSeries{LabelsRefs: symbols.SymbolizeLabels(labels.FromStrings("__name__", "no_samples"), nil), Exemplars: []writev2.Exemplar{good}}
	send := func(t *testing.T, s *server, written string, list ...writev2.TimeSeries) {
		t.Helper()
		code, text, header := s.send("/api/v1/write", snappy.Encode(nil, rw2(t, symbols.Symbols(), list...)), "Content-Type", "application/x-protobuf;proto=io.prometheus.write.v2.Request", "Content-Encoding", "snappy")
		require.Equal(t, 204, code, text)
		require.Equal(t, written, header.Get("X-Prometheus-Remote-Write-Exemplars-Written"))
	}
	check := func(t *testing.T, s *server) {
		require.Equal(t, map[string][]string{`{__name__="x_total"}`: {"0", "1", "2"}}, s.samples("x_total", now.Add(2*time.Second)))
		require.JSONEq(t, fmt.Sprintf(`{"seriesLabels":{"__name__":"x_total"},"exemplars":[{"labels":{"trace_id":"good"},"value":"1","timestamp":%d}]}`, now.Unix()+1), s.exemplar(t, "x_total"))
	}
	send(t, s, "7", of("a", append(bad, good)...), orphan, of("b", good)) // what is dropped on purpose counts, or senders would log errors
	send(t, s, "1", of("a", exemplar("too late", now.Add(-5*time.Hour))))
	check(t, s)
	return check
}

func seriesTwice(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	entry := func(pairs []string, samples ...prompb.Sample) prompb.TimeSeries {
		x := ts(now, 0, pairs...)
		x.Samples = samples
		return x
	}
	at := func(seconds int, v float64) prompb.Sample {
		return prompb.Sample{Timestamp: now.Add(time.Duration(seconds) * time.Second).UnixMilli(), Value: v}
	}
	x, turned := []string{"__name__", "x", "a", "1"}, []string{"a", "1", "__name__", "x"}
	again := func(t *testing.T, s *server) {
		code, text := s.write(entry(x, at(0, 1), at(15, 2)), entry(turned, at(0, 1), at(15, 3)), entry(x, at(-15, 0)))
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "refused 1 in all (conflicting_value: 1)")
		require.Equal(t, map[string][]string{`{__name__="x", a="1"}`: {"0", "1", "2"}}, s.samples("x", now.Add(15*time.Second)))
	}
	again(t, s)
	return again
}

// sameHash: storage, selectors and series keep apart what Prometheus' labels give the same hash.
func sameHash(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	// One pair for each way in which labels can be built.
	pairs := [][2][]string{
		{{"__name__", "metric", "lbl1", "value", "lbl2", "l6CQ5y"}, {"__name__", "metric", "lbl1", "value", "lbl2", "v7uDlF"}},
		{{"__name__", "metric", "lbl", "HFnEaGl"}, {"__name__", "metric", "lbl", "RqcXatm"}},
	}
	require.True(t, slices.ContainsFunc(pairs, func(p [2][]string) bool {
		return labels.FromStrings(p[0]...).Hash() == labels.FromStrings(p[1]...).Hash()
	}), "the test proves nothing")
	var all []prompb.TimeSeries
	want := map[string][]string{}
	for i, p := range slices.Concat(pairs[0][:], pairs[1][:]) {
		code, text := s.write(ts(now, float64(i), p...))
		require.Equal(t, 204, code, text)
		all = append(all, ts(now.Add(time.Second), float64(i+10), p...))
		want[labels.FromStrings(p...).String()] = []string{fmt.Sprint(i), fmt.Sprint(i + 10)}
	}
	again := func(t *testing.T, s *server) {
		code, text := s.write(all...)
		require.Equal(t, 204, code, text)
		require.Equal(t, want, s.samples("metric", now.Add(time.Second)))
		for series, values := range want {
			require.Equal(t, map[string][]string{series: values}, s.samples(series, now.Add(time.Second)))
		}
		var list []map[string]string
		mustUnmarshal(t, s.get("/api/v1/series", url.Values{"match[]": {"metric"}}).Data, &list)
		require.Len(t, list, len(want))
	}
	again(t, s)
	return again
}

func lastRecordTorn(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	for i := range 3 {
		code, text := s.write(ts(now.Add(time.Duration(i)*time.Second), float64(i), "__name__", "x"))
		require.Equal(t, 204, code, text)
	}
	return func(t *testing.T, s *server) {
		damage := map[string]float64{}
		for _, kind := range []string{"torn tail", "corruption", "missing segment"} {
			damage[kind] = metric(t, s, fmt.Sprintf(`varve_ingester_wal_corruptions_total{kind="%s"}`, kind))
		}
		require.Equal(t, map[string]float64{"torn tail": 1, "corruption": 2, "missing segment": 0}, damage, "flippedBytes has the other two")
		require.Equal(t, []string{"0", "1"}, s.samples("x", now.Add(time.Minute))[`{__name__="x"}`], "what was torn is lost, nothing else")
		code, text := s.write(ts(now.Add(2*time.Second), 2, "__name__", "x"))
		require.Equal(t, 204, code, text)
	}
}

// tearLog cuts the last record of a log, as a loss of power does.
func tearLog(t *testing.T, dir string) {
	t.Helper()
	segments, err := filepath.Glob(filepath.Join(dir, "[0-9]*"))
	require.NoError(t, err)
	slices.Sort(segments)
	last := segments[len(segments)-1]
	info, err := os.Stat(last)
	require.NoError(t, err)
	require.NoError(t, os.Truncate(last, info.Size()-3))
}

// flippedBytes: a record costs its own samples, and nothing if it names series. Answers say what they may lack.
func flippedBytes(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	for i := range 4 {
		at := now.Add(time.Duration(i) * time.Second)
		code, text := s.write(ts(at, float64(i), "__name__", "x", "i", "1"), ts(at, float64(i), "__name__", "x", "i", "2"))
		require.Equal(t, 204, code, text)
	}
	return func(t *testing.T, s *server) {
		left := []string{"0", "2", "3"}
		want := map[string][]string{`{__name__="x", i="1"}`: left, `{__name__="x", i="2"}`: left}
		require.Equal(t, want, s.samples("x", now.Add(time.Minute)))
		warnings := func(at time.Time) []string {
			return s.get("/api/v1/query", url.Values{"query": {"x"}, "time": {fmt.Sprint(at.Unix())}}).Warnings
		}
		require.Len(t, warnings(now.Add(3*time.Second)), 1)
		require.Contains(t, warnings(now.Add(3 * time.Second))[0], "may be missing")
		require.Empty(t, warnings(now.Add(-12*time.Hour)))
	}
}

// What was not on the disk when the machine lost power is gone, and the log that is left may look whole.
func TestLossOfPower(t *testing.T) {
	t.Parallel()
	dir, now := t.TempDir(), time.Now()
	boot := filepath.Join(dir, "boot-id")
	if _, err := os.Stat("/proc/sys/kernel/random/boot_id"); err != nil {
		t.Skip("a loss of power is noticed on Linux only")
	}
	varve := startVarve(t, dir)
	code, text := varve.write(ts(now, 1, "__name__", "x"))
	require.Equal(t, 204, code, text)
	warnings := func(at time.Time) []string {
		return varve.get("/api/v1/query", url.Values{"query": {"x"}, "time": {fmt.Sprint(at.Unix())}}).Warnings
	}
	varve.kill()
	varve = startVarve(t, dir)
	require.Empty(t, warnings(now.Add(time.Second)), "the log has all after kill -9")

	varve.kill()
	require.NoError(t, os.WriteFile(boot, []byte("another start of the machine"), 0o666))
	varve = startVarve(t, dir)
	require.Len(t, warnings(now.Add(time.Second)), 1)
	require.Contains(t, warnings(now.Add(time.Second))[0], "may be missing")
	require.Empty(t, warnings(now.Add(-12*time.Hour)))
	varve.interrupt()
	require.NoFileExists(t, boot, "all is on the disk")
}

// flipRecords flips a byte in records of a log's first segment, each of which is in a frame of its own.
func flipRecords(t *testing.T, dir string, which ...int) {
	t.Helper()
	file := filepath.Join(dir, "00000000")
	content, err := os.ReadFile(file)
	require.NoError(t, err)
	for i, at := 0, 0; i <= slices.Max(which); i++ {
		length := int(binary.BigEndian.Uint16(content[at+1:]))
		if slices.Contains(which, i) {
			content[at+7+length/2] ^= 1
		}
		at += 7 + length
	}
	require.NoError(t, os.WriteFile(file, content, 0o666))
}
