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

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestWriteFaultsAcrossRestart sends invalid and repeated writes, kills Varve, and checks the stored data after the
// restart. Each scenario has its own tenant and returns the check to run after the restart. The block duration is 10
// minutes, so that blocks are cut during the test.
func TestWriteFaultsAcrossRestart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	start := func() *server { return startVarve(t, dir, "--ingester.block-duration=10m") }
	varve := start()
	now := time.Now().Add(-time.Minute).Truncate(time.Second)
	faults := []struct {
		name, tenant string
		before       func(t *testing.T, s *server, now time.Time) (after func(*testing.T, *server))
	}{
		{"future samples", "future", futureSamples},
		{"one bad series among 500", "one-bad", oneBadAmongMany},
		{"duplicate timestamps", "duplicate-timestamps", duplicateTimestamps},
		{"backlog", "backlog", backlog},
		{"bad exemplars", "exemplars", badExemplars},
		{"duplicate series in a request", "duplicate-series", duplicateSeries},
		{"hash collision", "hash", hashCollision},
		{"torn WAL record", "torn", tornRecord},
		{"truncated WAL", "truncated", truncatedRecord},
		{"corrupt WAL records", "corrupt", corruptRecords},
	}
	after := make([]func(*testing.T, *server), len(faults))
	for i, f := range faults {
		t.Run(f.name, func(t *testing.T) { after[i] = f.before(t, varve.withTenant(f.tenant), now) })
	}
	if t.Failed() {
		return
	}
	varve.kill()
	tearWAL(t, filepath.Join(dir, "ingester", "torn"))
	truncateWAL(t, filepath.Join(dir, "ingester", "truncated"))
	// Record 0 defines the series, and record 2 holds the samples of the second request.
	corruptWAL(t, filepath.Join(dir, "ingester", "corrupt"), 0, 2)
	varve = start()
	for i, f := range faults {
		t.Run(f.name+", after kill -9", func(t *testing.T) { after[i](t, varve.withTenant(f.tenant)) })
	}
	varve.kill() // Compaction renames and removes block directories.
	blocks, err := filepath.Glob(filepath.Join(dir, "ingester", "*", "*", "meta.json"))
	require.NoError(t, err)
	require.NotEmpty(t, blocks)
	for _, file := range blocks {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		var meta struct{ MaxTime int64 }
		mustUnmarshal(t, text, &meta)
		// A sample may be 10m ahead (--limits.creation-grace-period), and its block ends at most 10m later. Those of
		// futureSamples are about two hours ahead or more.
		require.Less(t, meta.MaxTime, time.Now().Add(20*time.Minute).UnixMilli(), "block %s ends in the future", file)
	}
}

// samples returns the values of the matching series in the three hours before until, keyed by label set.
func (s *server) samples(selector string, until time.Time) map[string][]string {
	s.t.Helper()
	got := map[string][]string{}
	for _, p := range s.instant(selector+"[3h]", until) {
		key := labels.FromMap(p.Metric).String()
		for _, v := range p.Values {
			got[key] = append(got[key], strings.Trim(string(v[1]), `"`))
		}
	}
	return got
}

// minuteSeries returns a series with the value m at m minutes after start, for each m in [first, last].
func minuteSeries(name string, start time.Time, first, last int) prompb.TimeSeries {
	s := newSeries(start, 0, "__name__", name)
	s.Samples = s.Samples[:0]
	for m := first; m <= last; m++ {
		at := start.Add(time.Duration(m) * time.Minute)
		s.Samples = append(s.Samples, prompb.Sample{Timestamp: at.UnixMilli(), Value: float64(m)})
	}
	return s
}

func waitForBlocks(t *testing.T, s *server) {
	t.Helper()
	waitFor(t, "tenant "+s.tenant+" has a TSDB block", func() bool {
		return metricValue(t, s, fmt.Sprintf(`varve_ingester_local_blocks{tenant="%s"}`, s.tenant)) > 0
	})
}

func futureSamples(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	requireRejected := func(t *testing.T, s *server) {
		for _, at := range []int64{now.Add(2 * time.Hour).UnixMilli(), now.UnixNano(), math.MaxInt64} {
			x := newSeries(now, 1, "__name__", "x")
			x.Samples[0].Timestamp = at
			code, text := s.write(x)
			require.Equal(t, 400, code, text)
		}
	}
	requireRejected(t, s)
	code, text := s.write(minuteSeries("y", now.Add(-time.Hour), 0, 60))
	require.Equal(t, 204, code, text)
	requireRejected(t, s)
	waitForBlocks(t, s)
	return func(t *testing.T, s *server) {
		requireRejected(t, s)
		code, text := s.write(newSeries(now.Add(time.Second), 61, "__name__", "y"))
		require.Equal(t, 204, code, text)
		require.Len(t, s.samples("y", now.Add(time.Second))[`{__name__="y"}`], 62)
		maxTime := metricValue(t, s, `varve_ingester_head_max_timestamp_seconds{tenant="future"}`)
		require.EqualValues(t, now.Add(time.Second).Unix(), maxTime)
	}
}

func oneBadAmongMany(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	code, text := s.write(newSeries(now, 1, "__name__", "newest"))
	require.Equal(t, 204, code, text)
	var checks []func(*testing.T, *server)
	for _, position := range []int{0, 250, 499} {
		at := fmt.Sprint(position)
		for _, c := range []struct {
			name, reason string
			bad          prompb.TimeSeries
			stored       string
		}{
			// The conflicting series keeps the sample written before, so all 500 have one. Eight days exceed the
			// default out-of-order window of seven.
			{"conflict_" + at, "conflicting_value", newSeries(now, 99, "__name__", "conflict_"+at, "i", at), `"500"`},
			{"old_" + at, "too_old", newSeries(now.AddDate(0, 0, -8), 1, "__name__", "old_"+at, "i", at), `"499"`},
			{"empty_" + at, "empty_label_name", newSeries(now, 1, "__name__", "empty_"+at, "i", at, "", "x"), `"499"`},
		} {
			if c.reason == "conflicting_value" {
				code, text := s.write(newSeries(now, 1, "__name__", c.name, "i", at))
				require.Equal(t, 204, code, text)
			}
			var list []prompb.TimeSeries
			for i := range 500 {
				list = append(list, newSeries(now, 1, "__name__", c.name, "i", fmt.Sprint(i)))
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
			check(t, s) // An identical retry must not change anything.
			checks = append(checks, check)
		}
	}
	return func(t *testing.T, s *server) {
		for _, check := range checks {
			check(t, s)
		}
	}
}

func duplicateTimestamps(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	stale := math.Float64frombits(value.StaleNaN)
	cases := []struct {
		name          string
		first, second float64
		want          int
	}{
		{"same number", 5, 5, 204},
		{"different number", 5, 6, 400},
		{"0, then -0", 0, math.Copysign(0, -1), 400},
		{"-0 twice", math.Copysign(0, -1), math.Copysign(0, -1), 204},
		{"NaN twice", math.NaN(), math.NaN(), 204},
		{"stale marker twice", stale, stale, 204},
		{"stale marker, then number", stale, 7, 400},
		{"NaN, then stale marker", math.NaN(), stale, 400},
		{"+Inf twice", math.Inf(1), math.Inf(1), 204},
		{"+Inf, then -Inf", math.Inf(1), math.Inf(-1), 400},
	}
	// Use Varve's remote write encoder, because the one in Prometheus turns -0 into 0.
	write := func(s *server, at time.Time, v float64, name, place string) (int, string) {
		e := remotewrite.NewEncoder(remotewrite.Protocol1)
		e.Series(series.FromStrings("__name__", "x", "case", name, "place", place))
		e.Sample(0, at.UnixMilli(), v)
		return s.post(remotewrite.Protocol1, e.Snappy())
	}
	for _, place := range []string{"in-order", "out-of-order"} {
		for _, c := range cases {
			if place == "out-of-order" {
				code, text := write(s, now.Add(time.Second), 42, c.name, place)
				require.Equal(t, 204, code, text)
			}
			code, text := write(s, now, c.first, c.name, place)
			require.Equal(t, 204, code, text)
		}
	}
	want := s.samples("x", now.Add(time.Second))
	check := func(t *testing.T, s *server) {
		for _, place := range []string{"in-order", "out-of-order"} {
			for _, c := range cases {
				code, text := write(s, now, c.second, c.name, place)
				require.Equal(t, c.want, code, "%s, %s: %s", c.name, place, text)
				code, text = write(s, now, c.first, c.name, place)
				require.Equal(t, 204, code, "%s, %s: resending the first value: %s", c.name, place, text)
			}
		}
		require.Equal(t, want, s.samples("x", now.Add(time.Second)), "the first value should be kept")
	}
	check(t, s)
	return check
}

// backlog simulates a sender (series a) that is disconnected for 105 minutes while another (series b) keeps writing and
// blocks are cut.
func backlog(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	start := now.Add(-150 * time.Minute)
	for _, list := range []prompb.TimeSeries{minuteSeries("a", start, 0, 45), minuteSeries("b", start, 0, 150)} {
		code, text := s.write(list)
		require.Equal(t, 204, code, text)
	}
	waitForBlocks(t, s)
	catchUp := func(t *testing.T, s *server, from, to int) {
		for ; from < to; from += 5 {
			code, text := s.write(minuteSeries("a", start, from, from+5))
			require.Equal(t, 204, code, "from minute %d: %s", from, text)
		}
		var want []string
		for m := range to + 1 {
			want = append(want, fmt.Sprint(m))
		}
		require.Equal(t, want, s.samples("a", now)[`{__name__="a"}`])
	}
	// Each catch-up starts ten minutes early, and so resends samples that are already stored.
	catchUp(t, s, 35, 95)
	return func(t *testing.T, s *server) {
		catchUp(t, s, 85, 150)
		code, text := s.write(newSeries(start.Add(40*time.Minute), 7, "__name__", "a"))
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "conflicting_value: 1", "conflicts should also be detected with samples in blocks")
		code, text = s.write(newSeries(start.Add(-8*24*time.Hour), 7, "__name__", "a"))
		require.Equal(t, 400, code, text)
		// start is 2h30m before the newest sample.
		require.Contains(t, text, "8d2h30m behind")
		require.Contains(t, text, "window of 1w")
	}
}

func badExemplars(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	symbols := writev2.NewSymbolTable()
	refs := func(pairs ...string) []uint32 { return symbols.SymbolizeLabels(labels.FromStrings(pairs...), nil) }
	exemplar := func(id string, at time.Time) writev2.Exemplar {
		return writev2.Exemplar{LabelsRefs: refs("trace_id", id), Value: 1, Timestamp: at.UnixMilli()}
	}
	good := exemplar("good", now.Add(time.Second))
	bad := []writev2.Exemplar{
		good,
		exemplar("no time", time.UnixMilli(0)),
		exemplar(strings.Repeat("x", 200), now),
		exemplar("future", now.Add(50*time.Hour)),
	}
	replica := func(name string, exemplars ...writev2.Exemplar) writev2.TimeSeries {
		lset := refs("__name__", "x_total", "prometheus_replica", name)
		x := writev2.TimeSeries{LabelsRefs: lset, Exemplars: exemplars}
		for i := range 3 {
			at := now.Add(time.Duration(i) * time.Second)
			x.Samples = append(x.Samples, writev2.Sample{Timestamp: at.UnixMilli(), Value: float64(i)})
		}
		return x
	}
	orphan := writev2.TimeSeries{LabelsRefs: refs("__name__", "no_samples"), Exemplars: []writev2.Exemplar{good}}
	send := func(t *testing.T, s *server, written string, list ...writev2.TimeSeries) {
		t.Helper()
		code, text, header := s.sendProto(contentTypeV2, encodeV2(t, symbols.Symbols(), list...))
		require.Equal(t, 204, code, text)
		require.Equal(t, written, header.Get("X-Prometheus-Remote-Write-Exemplars-Written"))
	}
	check := func(t *testing.T, s *server) {
		want := map[string][]string{`{__name__="x_total"}`: {"0", "1", "2"}}
		require.Equal(t, want, s.samples("x_total", now.Add(2*time.Second)))
		require.JSONEq(t, fmt.Sprintf(`{
			"seriesLabels": {"__name__": "x_total"},
			"exemplars": [{"labels": {"trace_id": "good"}, "value": "1", "timestamp": %d}]
		}`, now.Unix()+1), s.exemplar(t, "x_total"))
	}
	// Deliberately dropped exemplars (the distributor's droppedByPolicy) count as written, or senders would log errors.
	// Replica a sends five, and the orphan and replica b one each.
	send(t, s, "7", replica("a", append(bad, good)...), orphan, replica("b", good))
	send(t, s, "1", replica("a", exemplar("too old", now.Add(-5*time.Hour))))
	check(t, s)
	return check
}

func duplicateSeries(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	entry := func(pairs []string, samples ...prompb.Sample) prompb.TimeSeries {
		x := newSeries(now, 0, pairs...)
		x.Samples = samples
		return x
	}
	at := func(seconds int, v float64) prompb.Sample {
		return prompb.Sample{Timestamp: now.Add(time.Duration(seconds) * time.Second).UnixMilli(), Value: v}
	}
	x := []string{"__name__", "x", "a", "1"}
	reordered := []string{"a", "1", "__name__", "x"}
	check := func(t *testing.T, s *server) {
		code, text := s.write(entry(x, at(0, 1), at(15, 2)), entry(reordered, at(0, 1), at(15, 3)), entry(x, at(-15, 0)))
		require.Equal(t, 400, code, text)
		require.Contains(t, text, "rejected 1 in total (conflicting_value: 1)")
		want := map[string][]string{`{__name__="x", a="1"}`: {"0", "1", "2"}}
		require.Equal(t, want, s.samples("x", now.Add(15*time.Second)))
	}
	check(t, s)
	return check
}

// hashCollision checks that label sets with the same Prometheus hash remain distinct series.
func hashCollision(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	// The hash depends on the labels implementation selected by build tags, so there is one colliding pair for each.
	pairs := [][2][]string{
		{
			{"__name__", "metric", "lbl1", "value", "lbl2", "l6CQ5y"},
			{"__name__", "metric", "lbl1", "value", "lbl2", "v7uDlF"},
		},
		{{"__name__", "metric", "lbl", "HFnEaGl"}, {"__name__", "metric", "lbl", "RqcXatm"}},
	}
	require.True(t, slices.ContainsFunc(pairs, func(p [2][]string) bool {
		return labels.FromStrings(p[0]...).Hash() == labels.FromStrings(p[1]...).Hash()
	}), "no pair collides in this build")
	var batch []prompb.TimeSeries
	want := map[string][]string{}
	for i, p := range slices.Concat(pairs[0][:], pairs[1][:]) {
		code, text := s.write(newSeries(now, float64(i), p...))
		require.Equal(t, 204, code, text)
		batch = append(batch, newSeries(now.Add(time.Second), float64(i+10), p...))
		want[labels.FromStrings(p...).String()] = []string{fmt.Sprint(i), fmt.Sprint(i + 10)}
	}
	check := func(t *testing.T, s *server) {
		code, text := s.write(batch...)
		require.Equal(t, 204, code, text)
		require.Equal(t, want, s.samples("metric", now.Add(time.Second)))
		for series, values := range want {
			require.Equal(t, map[string][]string{series: values}, s.samples(series, now.Add(time.Second)))
		}
		var list []map[string]string
		mustUnmarshal(t, s.get("/api/v1/series", url.Values{"match[]": {"metric"}}).Data, &list)
		require.Len(t, list, len(want))
	}
	check(t, s)
	return check
}

// tornRecord checks that an incomplete record, which was never acknowledged, does not count as data loss.
func tornRecord(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	now = now.Add(-2 * time.Hour) // All tenants are warned of a loss, so avoid the times of the other scenarios.
	code, text := s.write(newSeries(now, 0, "__name__", "x"))
	require.Equal(t, 204, code, text)
	return func(t *testing.T, s *server) {
		require.Equal(t, 1.0, metricValue(t, s, `varve_ingester_wal_corruptions_total{kind="torn tail"}`))
		// The two corrupt WALs are those of truncatedRecord and corruptRecords.
		require.Equal(t, 2.0, metricValue(t, s, `varve_ingester_wal_corruptions_total{kind="corruption"}`))
		require.Empty(t, s.query("x", now).Warnings)
		code, text := s.write(newSeries(now.Add(time.Second), 1, "__name__", "x"))
		require.Equal(t, 204, code, text)
		require.Equal(t, []string{"0", "1"}, s.samples("x", now.Add(time.Minute))[`{__name__="x"}`])
	}
}

// truncatedRecord checks that the loss of an acknowledged record is reported. Its WAL ends in a partial record, like
// that of tornRecord, and Prometheus could not tell them apart. Varve can, because each commit also stores the number
// of records and their time range in a separate file; see walSummary in ingester/head.
func truncatedRecord(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	now = now.Add(-time.Hour) // See tornRecord.
	for i := range 3 {
		code, text := s.write(newSeries(now.Add(time.Duration(i)*time.Second), float64(i), "__name__", "x"))
		require.Equal(t, 204, code, text)
	}
	return func(t *testing.T, s *server) {
		require.Len(t, s.query("x", now.Add(2*time.Second)).Warnings, 1, "an acknowledged sample is missing")
		values := s.samples("x", now.Add(time.Minute))[`{__name__="x"}`]
		require.Equal(t, []string{"0", "1"}, values, "only the truncated record should be lost")
		code, text := s.write(newSeries(now.Add(2*time.Second), 2, "__name__", "x"))
		require.Equal(t, 204, code, text)
	}
}

// lastWALSegment returns the path of the newest WAL segment in a tenant's directory.
func lastWALSegment(t *testing.T, dir string) string {
	t.Helper()
	segments, err := filepath.Glob(filepath.Join(dir, "head", "*.wal", "[0-9]*"))
	require.NoError(t, err)
	require.NotEmpty(t, segments)
	return slices.Max(segments)
}

// tearWAL appends the start of a record to a tenant's WAL, as a crash during a write would.
func tearWAL(t *testing.T, dir string) {
	t.Helper()
	last := lastWALSegment(t, dir)
	content, err := os.ReadFile(last)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(last, slices.Concat(content, content[:10]), 0o666))
}

// truncateWAL cuts off the end of the last record of a tenant's WAL.
func truncateWAL(t *testing.T, dir string) {
	t.Helper()
	last := lastWALSegment(t, dir)
	info, err := os.Stat(last)
	require.NoError(t, err)
	require.NoError(t, os.Truncate(last, info.Size()-3))
}

// corruptRecords checks that a corrupt samples record loses only its own samples, that a corrupt series record loses
// nothing, and that queries over the affected range return a warning. Unlike Prometheus, the head resumes replay at the
// next intact record, and keeps a second copy of the series records; see kindDefinitions in ingester/head.
func corruptRecords(t *testing.T, s *server, now time.Time) func(*testing.T, *server) {
	for i := range 4 {
		at := now.Add(time.Duration(i) * time.Second)
		v := float64(i)
		code, text := s.write(newSeries(at, v, "__name__", "x", "i", "1"), newSeries(at, v, "__name__", "x", "i", "2"))
		require.Equal(t, 204, code, text)
	}
	return func(t *testing.T, s *server) {
		remaining := []string{"0", "2", "3"}
		want := map[string][]string{`{__name__="x", i="1"}`: remaining, `{__name__="x", i="2"}`: remaining}
		require.Equal(t, want, s.samples("x", now.Add(time.Minute)))
		warnings := func(at time.Time) []string { return s.query("x", at).Warnings }
		require.Len(t, warnings(now.Add(3*time.Second)), 1)
		require.Contains(t, warnings(now.Add(3 * time.Second))[0], "may be missing")
		require.Empty(t, warnings(now.Add(-12*time.Hour)))
	}
}

// A changed boot ID reveals a power loss. Acknowledged samples were on disk, so Varve has nothing to warn about.
func TestPowerLoss(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	now := time.Now()
	boot := filepath.Join(dir, "boot-id")
	if _, err := os.Stat("/proc/sys/kernel/random/boot_id"); err != nil {
		t.Skip("power loss detection requires Linux")
	}
	varve := startVarve(t, dir)
	code, text := varve.write(newSeries(now, 1, "__name__", "x"))
	require.Equal(t, 204, code, text)
	warnings := func(at time.Time) []string {
		return varve.get("/api/v1/query", url.Values{"query": {"x"}, "time": {fmt.Sprint(at.Unix())}}).Warnings
	}
	varve.kill()
	varve = startVarve(t, dir)
	require.Empty(t, warnings(now.Add(time.Second)), "kill -9 should not lose data")

	varve.kill()
	require.NoError(t, os.WriteFile(boot, []byte("different boot ID"), 0o666))
	varve = startVarve(t, dir)
	require.Empty(t, warnings(now.Add(time.Second)))
	varve.interrupt()
	require.NoFileExists(t, boot, "a graceful shutdown should remove the boot ID file")
}

// corruptWAL flips a bit in the records with the given indexes in a tenant's last WAL segment. The records up to the
// last index must not be split across WAL pages.
func corruptWAL(t *testing.T, dir string, indexes ...int) {
	t.Helper()
	file := lastWALSegment(t, dir)
	content, err := os.ReadFile(file)
	require.NoError(t, err)
	const headerSize = 7 // Type (1 byte), length (2) and checksum (4).
	at := 0
	for i := range slices.Max(indexes) + 1 {
		length := int(binary.BigEndian.Uint16(content[at+1:]))
		if slices.Contains(indexes, i) {
			content[at+headerSize+length/2] ^= 1
		}
		at += headerSize + length
	}
	require.NoError(t, os.WriteFile(file, content, 0o666))
}
