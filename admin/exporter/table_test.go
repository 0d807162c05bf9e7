package exporter

import (
	"bytes"
	"encoding/csv"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/series"
)

// record maps the column names of a table to the values of a row, formatted as in CSV.
type record map[string]string

func (r record) number(column string) float64 {
	v, err := strconv.ParseFloat(r[column], 64)
	if err != nil {
		panic(err)
	}
	return v
}

func (r record) key() string { return r["metric"] + "/" + r["Hostname"] + "/" + r["time"] }

// table exports a deduplicated table in both formats, checks that they agree and returns the columns and rows.
// width is the length of an interval in ms, or 0 for raw samples.
func (f *fixture) table(width int64, configure func(*Config)) (columns []string, rows []record) {
	f.Helper()
	text, err := f.runTable(Table{Format: CSV, Resolution: width}, configure)
	require.NoError(f, err)
	lines, err := csv.NewReader(bytes.NewReader(text)).ReadAll()
	require.NoError(f, err)
	file, err := f.runTable(Table{Format: Parquet, Resolution: width}, configure)
	require.NoError(f, err)
	require.Equal(f, lines, readParquet(f.T, file))
	for _, line := range lines[1:] {
		r := record{}
		for i, name := range lines[0] {
			r[name] = line[i]
		}
		rows = append(rows, r)
	}
	return lines[0], rows
}

func (f *fixture) runTable(table Table, configure func(*Config)) ([]byte, error) {
	cfg := f.config
	out := &bytes.Buffer{}
	withDedup(&cfg)
	if configure != nil {
		configure(&cfg)
	}
	f.out.Reset()
	err := RunTable(f.Context(), cfg, table, out)
	return out.Bytes(), err
}

// readParquet returns the header and rows of a file, formatted as in CSV.
func readParquet(t *testing.T, file []byte) [][]string {
	r := parquet.NewReader(bytes.NewReader(file))
	lines := [][]string{nil}
	for _, field := range r.Schema().Fields() {
		lines[0] = append(lines[0], field.Name())
	}
	for rows := make([]parquet.Row, 1); ; {
		if n, err := r.ReadRows(rows); n == 0 {
			require.ErrorIs(t, err, io.EOF)
			return lines
		}
		line := []string{series.FormatTime(rows[0][0].Int64())}
		for _, v := range rows[0][1:] {
			switch {
			case v.IsNull():
				line = append(line, "")
			case v.Kind() == parquet.Double:
				line = append(line, formatFloat(v.Double()))
			default:
				line = append(line, v.String())
			}
		}
		lines = append(lines, line)
	}
}

func selecting(selectors ...string) func(*Config) {
	return func(c *Config) {
		for _, text := range selectors {
			var s block.Selector
			if err := s.UnmarshalText([]byte(text)); err != nil {
				panic(err)
			}
			c.Match = append(c.Match, s)
		}
	}
}

func TestTableOfSamples(t *testing.T) {
	f := newFixtureInDir(t)
	want := f.export(withDedup)
	columns, rows := f.table(0, nil)
	require.Equal(t, []string{"time", "metric", "value", "histogram", "Hostname", "k8s.node"}, columns)
	// Over the fixture's 480 minutes, pod.odd is stale every fifth minute and latency has a sample every tenth.
	require.Contains(t, f.out.String(), "skipped: 96 stale markers")
	require.Contains(t, f.out.String(), "the bucket has no samples after 2026-03-02 02:00:00")
	got := seriesMap{}
	histograms := []string{}
	for _, r := range rows {
		at, err := time.Parse(time.RFC3339, r["time"])
		require.NoError(t, err)
		ls := labels.FromStrings("__name__", r["metric"], "Hostname", r["Hostname"], "k8s.node", r["k8s.node"]).WithoutEmpty()
		if r["value"] == "" {
			histograms = append(histograms, r["histogram"])
		} else {
			got.add(ls, at.UnixMilli(), floatBits(r.number("value")))
		}
	}
	require.Len(t, histograms, 48)
	// This is tsdbutil.GenerateTestHistogram(0), in the JSON of Prometheus' query API.
	require.Contains(t, histograms[0], `{"count":"12","sum":"18.4","buckets":[[1,"-4","-2.82842712474619","1"],`)
	delete(want, `{__name__="latency"}`)
	const staleBits = "7ff0000000000002" // A stale marker, as floatBits formats it.
	for name := range want {
		want[name] = slices.DeleteFunc(want[name], func(s string) bool { return strings.HasSuffix(s, staleBits) })
	}
	require.Equal(t, want, got)

	columns, rows = f.table(0, selecting(`util`, `{__name__="util",Hostname="n0"}`))
	require.Equal(t, []string{"time", "metric", "value", "Hostname"}, columns, "only the selected series add columns")
	require.Len(t, rows, 2*480)
	columns, rows = f.table(0, selecting(`absent`))
	require.Equal(t, []string{"time", "metric", "value"}, columns)
	require.Empty(t, rows)
}

// requireAggregates checks the table of a resolution against the samples that it must summarize.
func (f *fixture) requireAggregates(samples []record, width int64, configure func(*Config)) {
	f.Helper()
	intervals := map[string][]record{}
	for _, s := range samples {
		at, err := time.Parse(time.RFC3339, s["time"])
		require.NoError(f, err)
		// An interval is left-open, and its row has the time of its end.
		end := series.FormatTime((at.UnixMilli() + width - 1) / width * width)
		key := record{"metric": s["metric"], "Hostname": s["Hostname"], "time": end}.key()
		intervals[key] = append(intervals[key], s)
	}
	_, rows := f.table(width, configure)
	for _, r := range rows {
		in := intervals[r.key()]
		require.NotEmpty(f, in, "unexpected or duplicate row %s", r.key())
		delete(intervals, r.key())
		if r["metric"] == "latency" {
			require.Equal(f, in[len(in)-1]["histogram"], r["histogram"], r.key())
			continue
		}
		want := map[string]float64{"count": float64(len(in)), "min": math.NaN(), "max": math.NaN(), "reset_correction": 0}
		for i, s := range in {
			v := s.number("value")
			if i > 0 && v < want["last"] {
				want["reset_correction"] += want["last"]
			}
			// As in min_over_time and max_over_time, any number replaces a NaN. The series pod.odd has NaNs.
			if v < want["min"] || math.IsNaN(want["min"]) {
				want["min"] = v
			}
			if v > want["max"] || math.IsNaN(want["max"]) {
				want["max"] = v
			}
			want["sum"] += v
			want["last"] = v
		}
		want["first"] = in[0].number("value")
		want["avg"] = want["sum"] / want["count"]
		for column, v := range want {
			require.Equal(f, fmt.Sprintf("%.9g", v), fmt.Sprintf("%.9g", r.number(column)), "%s of %s", column, r.key())
		}
	}
	require.Empty(f, intervals, "missing rows")
}

// A table of intervals is the same whether it is computed from raw samples, read from aggregates or a mix of both.
func TestTableOfIntervals(t *testing.T) {
	f := newFixture(t)
	// Add hours 22-24, so that the interval that ends at midnight has samples in the blocks of two days.
	midnight := testDay.UnixMilli() + 24*hour
	buildtest.Upload(t, f.bucket, testTenant,
		blocktest.Write(t, func(app storage.AppenderV2) { f.fill(app, midnight-2*hour) }), "replica")
	_, samples := f.table(0, nil)
	between := func(from, to int64) []record { // Left-open.
		return slices.DeleteFunc(slices.Clone(samples), func(r record) bool {
			return r["time"] <= series.FormatTime(from) || r["time"] > series.FormatTime(to)
		})
	}
	check := func(widths ...int64) {
		t.Helper()
		for _, width := range widths {
			f.requireAggregates(samples, width, nil)
			require.NotContains(t, f.out.String(), "expired")
			f.requireAggregates(between(0, midnight), width, func(c *Config) { c.To = midnight })
			f.requireAggregates(between(midnight, midnight+width), width,
				func(c *Config) { c.From, c.To = midnight, midnight+width })
			// A range that is not aligned is widened to whole intervals.
			f.requireAggregates(between(midnight-width, midnight+width), width,
				func(c *Config) { c.From, c.To = midnight-1, midnight+1 })
		}
	}
	check(5*minute, hour)
	f.compact()
	check(5*minute, hour)

	// The deletion ends within an interval, whose other samples must remain.
	from, to := testDay.UnixMilli()+hour, testDay.UnixMilli()+2*hour+12*minute
	f.delete(`util{Hostname="n2"}`, from, to)
	samples = slices.DeleteFunc(samples, func(r record) bool {
		inRange := r["time"] >= series.FormatTime(from) && r["time"] <= series.FormatTime(to)
		return strings.HasPrefix(r.key(), "util/n2/") && inRange
	})
	check(5*minute, hour)

	f.expire(`{Hostname="n0"} raw 1d, downsampled forever`, `{__name__="latency"} raw 1d, downsampled forever`)
	check(5*minute, hour)
	_, rows := f.table(0, selecting("util"))
	require.False(t, slices.ContainsFunc(rows, func(r record) bool { return r["Hostname"] == "n0" }))
	require.Contains(t, f.out.String(), "have expired at this resolution on 2 days (2026-03-01 to 2026-03-02)")

	f.expire(`{} raw 1d, downsampled forever`)
	check(5*minute, hour)
	_, err := f.runTable(Table{Format: CSV, Resolution: 0}, nil)
	require.ErrorContains(t, err, "nothing to export: some or all selected series have expired")
}

func TestTableColumnNames(t *testing.T) {
	f := newFixture(t)
	buildtest.Upload(t, f.bucket, testTenant, blocktest.Write(t, func(app storage.AppenderV2) {
		ls := labels.FromStrings("__name__", "odd", "time", "a", "value", "b", "label_value", "c", "max", "d", "x,y", "e")
		_, err := app.Append(0, ls, 0, testDay.UnixMilli(), math.Inf(-1), nil, nil, storage.AppendV2Options{})
		require.NoError(t, err)
	}))
	// A label that has the name of a column gets the prefix "label_" until its name is free. A table of samples has a
	// column "value" but no "max", and a table of intervals has the opposite.
	_, rows := f.table(0, selecting("odd"))
	require.Equal(t, []record{{
		"time": "2026-03-01T00:00:00.000Z", "metric": "odd", "value": "-inf",
		"label_time": "a", "label_label_value": "b", "label_value": "c", "max": "d", "x,y": "e",
	}}, rows)
	require.Contains(t, f.out.String(), "label value is in column label_label_value")
	_, rows = f.table(hour, selecting("odd"))
	require.Equal(t, []string{"-inf", "d", "b"}, []string{rows[0]["max"], rows[0]["label_max"], rows[0]["value"]})
}

// Spark refuses a file in which two columns differ only in case.
func TestTableColumnsDifferInMoreThanCase(t *testing.T) {
	f := newFixture(t)
	buildtest.Upload(t, f.bucket, testTenant, blocktest.Write(t, func(app storage.AppenderV2) {
		ls := labels.FromStrings("__name__", "odd",
			"HOSTNAME", "a", "Hostname", "b", "hostname", "c", "Time", "d", "UUID", "e")
		_, err := app.Append(0, ls, 0, testDay.UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
		require.NoError(t, err)
	}))
	_, rows := f.table(0, selecting("odd"))
	require.Equal(t, []record{{
		"time": "2026-03-01T00:00:00.000Z", "metric": "odd", "value": "1.0",
		"label_HOSTNAME": "a", "label_label_Hostname": "b", "hostname": "c", "label_Time": "d", "UUID": "e",
	}}, rows)
}

func TestTableCorruptBlock(t *testing.T) {
	f := newFixtureInDir(t)
	all, err := catalogtest.Raw(t.Context(), f.bucket, testTenant)
	require.NoError(t, err)
	name := filepath.Join(f.bucket.LocalDir, block.TenantPrefix(testTenant), all[len(all)-1].Data[0].Name)
	require.NoError(t, os.Truncate(name, 100))
	_, err = f.runTable(Table{Format: Parquet, Resolution: 0}, nil)
	require.Equal(t, series.Corrupt, series.KindOf(err))
}
