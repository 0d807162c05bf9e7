package main

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"reflect"
	"slices"
	"strings"
	"time"
)

// report holds the results of the run command. Its field names are the keys in results/*.json.
type report struct {
	Started time.Time
	Machine machineInfo
	Flags   runFlags
	Targets []targetInfo
	Loads   []loadInfo
	Runs    []measurement
}

type targetInfo struct{ Name, Binary, Version string }

type loadInfo struct {
	Protocol, Series, LaterSeries, Samples, GPUs, Nodes int
	BytesPerSample                                      float64
}

type column struct {
	title          string
	value          func(m measurement, l loadInfo) float64
	format         func(float64) string
	higherIsBetter bool
}

// extraColumns are reported for --burst and --kill.
var extraColumns = []struct {
	enabled func(runFlags) bool
	column
}{
	{hasBurst, column{"burst: CPU µs/new series", func(m measurement, _ loadInfo) float64 { return m.Burst.CreateNanos / 1000 }, decimals(1), false}},
	{hasBurst, column{"new series/s", func(m measurement, _ loadInfo) float64 { return m.Burst.SeriesPerS }, thousands, true}},
	{hasBurst, column{"background p50 ms before", func(m measurement, _ loadInfo) float64 { return ms(m.Burst.BaselineP50) }, decimals(1), false}},
	{hasBurst, column{"p99 before", func(m measurement, _ loadInfo) float64 { return ms(m.Burst.BaselineP99) }, decimals(1), false}},
	{hasBurst, column{"p50 during", func(m measurement, _ loadInfo) float64 { return ms(m.Burst.P50) }, decimals(1), false}},
	{hasBurst, column{"p99 during", func(m measurement, _ loadInfo) float64 { return ms(m.Burst.P99) }, decimals(1), false}},
	{hasKill, column{"kill -9: s until ready", func(m measurement, _ loadInfo) float64 { return m.Kill.ReadySeconds }, decimals(1), false}},
	{hasKill, column{"CPU s per million series", func(m measurement, _ loadInfo) float64 { return perMillion(m.Kill.CPUSeconds, m.Kill.Series) }, decimals(1), false}},
	{hasKill, column{"% of the last round lost", func(m measurement, _ loadInfo) float64 { return 100 * m.Kill.Lost }, decimals(1), false}},
}

func hasBurst(f runFlags) bool { return f.Burst > 0 }
func hasKill(f runFlags) bool  { return f.Kill }

func perMillion(v float64, n int) float64 {
	if n == 0 {
		return 0
	}
	return v * 1e6 / float64(n)
}

var columns = []column{
	{"CPU µs/sample", func(m measurement, _ loadInfo) float64 { return m.SampleNanos / 1000 }, decimals(3), false},
	{"samples/s", func(m measurement, _ loadInfo) float64 { return m.SamplesPerS }, thousands, true},
	{"CPU µs/new series", func(m measurement, _ loadInfo) float64 { return m.CreateNanos / 1000 }, decimals(1), false},
	{"peak RSS MiB", func(m measurement, _ loadInfo) float64 { return float64(m.PeakRSS) / (1 << 20) }, decimals(0), false},
	{"disk B/sample", func(m measurement, l loadInfo) float64 { return float64(m.Disk) / float64(l.Samples+l.Series) }, decimals(2), false},
	{"WAL B/sample", func(m measurement, l loadInfo) float64 { return float64(m.DiskLog) / float64(l.Samples+l.Series) }, decimals(2), false},
	{"write p99 ms", func(m measurement, _ loadInfo) float64 { return ms(m.WriteP99) }, decimals(1), false},
	{"query p50 ms", func(m measurement, _ loadInfo) float64 { return ms(m.QueryP50) }, decimals(1), false},
	{"query p99 ms", func(m measurement, _ loadInfo) float64 { return ms(m.QueryP99) }, decimals(1), false},
	{"CPU ms/query", func(m measurement, _ loadInfo) float64 { return m.QueryNanos / 1e6 }, decimals(1), false},
}

func ms(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

func decimals(n int) func(float64) string {
	return func(v float64) string { return fmt.Sprintf("%.*f", n, v) }
}

func thousands(v float64) string { return fmt.Sprintf("%.0fk", v/1000) }

func median(v []float64) float64 {
	if len(v) == 0 {
		return 0
	}
	s := slices.Clone(v)
	slices.Sort(s)
	if n := len(s); n%2 == 0 {
		return (s[n/2-1] + s[n/2]) / 2
	}
	return s[len(s)/2]
}

type rowKey struct {
	target   string
	protocol int
}

// rows returns the targets with their protocols in the order of their first run.
func (r *report) rows() []rowKey {
	var keys []rowKey
	for _, m := range r.Runs {
		if k := (rowKey{m.Target, m.Protocol}); !slices.Contains(keys, k) {
			keys = append(keys, k)
		}
	}
	return keys
}

func (r *report) summarize(k rowKey, value func(measurement, loadInfo) float64) (mid, low, high float64) {
	var v []float64
	for _, m := range r.Runs {
		if m.Target == k.target && m.Protocol == k.protocol {
			v = append(v, value(m, r.load(k.protocol)))
		}
	}
	if len(v) == 0 {
		return 0, 0, 0
	}
	return median(v), slices.Min(v), slices.Max(v)
}

func (r *report) load(protocol int) loadInfo {
	for _, l := range r.Loads {
		if l.Protocol == protocol {
			return l
		}
	}
	return loadInfo{}
}

func (r *report) markdown() string {
	var b strings.Builder
	base := r.Flags.Base
	if base == "" && len(r.Targets) > 0 {
		base = r.Targets[0].Name
	}
	l := r.load(r.Flags.Protocols[0])
	fmt.Fprintf(&b, "%s. %d × %s, %d GiB, Linux %s.\n", r.Started.UTC().Format("2006-01-02"), r.Machine.CPUs, r.Machine.CPU, r.Machine.MemoryGiB, r.Machine.Kernel)
	fmt.Fprintf(&b, "%d series (%d nodes, %d GPUs, profile %s), %d timed samples per series, %d samples per request, %d senders; medians of %d interleaved runs.\n",
		l.Series, l.Nodes, l.GPUs, r.Flags.Profile, r.Flags.Rounds, r.Flags.Batch, r.Flags.Senders, r.Flags.Repetitions)
	if r.Flags.TargetCPUs != "" {
		fmt.Fprintf(&b, "Targets ran on CPU %s, the load on CPU %s.\n", r.Flags.TargetCPUs, r.Flags.LoadCPUs)
	}
	b.WriteString("\n")
	for _, t := range r.Targets {
		fmt.Fprintf(&b, "- %s: `%s`\n", t.Name, t.Version)
	}
	for _, l := range r.Loads {
		fmt.Fprintf(&b, "- remote write %d.0: %.1f B per sample on the wire\n", l.Protocol, l.BytesPerSample)
	}
	b.WriteString("\n")
	r.mainTable(&b, base, columns)
	b.WriteString("\n")
	var extra []column
	for _, c := range extraColumns {
		if c.enabled(r.Flags) {
			extra = append(extra, c.column)
		}
	}
	if len(extra) > 0 {
		r.mainTable(&b, base, extra)
		b.WriteString("\n")
	}
	r.queryTable(&b)
	return b.String()
}

func (r *report) mainTable(b *strings.Builder, base string, columns []column) {
	b.WriteString("| target | protocol |")
	for _, c := range columns {
		b.WriteString(" " + c.title + " |")
	}
	b.WriteString("\n| --- | --- |" + strings.Repeat(" ---: |", len(columns)) + "\n")
	for _, k := range r.rows() {
		fmt.Fprintf(b, "| %s | %d.0 |", k.target, k.protocol)
		for _, c := range columns {
			mid, low, high := r.summarize(k, c.value)
			fmt.Fprintf(b, " %s", c.format(mid))
			if ref, _, _ := r.summarize(rowKey{base, k.protocol}, c.value); k.target != base && ref > 0 {
				fmt.Fprintf(b, " (×%.2f)", mid/ref)
			} else if mid > 0 && r.Flags.Repetitions > 1 {
				fmt.Fprintf(b, " (%+.0f/%+.0f %%)", 100*(low/mid-1), 100*(high/mid-1))
			}
			b.WriteString(" |")
		}
		b.WriteString("\n")
	}
	fmt.Fprintf(b, "\n×: ratio to the median of %s with the same protocol. Percentages: minimum and maximum relative to the median.\n", base)
}

// queryTable renders each query's median latency and result size. Latencies are comparable only if the sizes match.
func (r *report) queryTable(b *strings.Builder) {
	protocol := r.Flags.Protocols[0]
	var keys []rowKey
	b.WriteString("| query, p50 ms |")
	for _, k := range r.rows() {
		if k.protocol == protocol {
			keys = append(keys, k)
			b.WriteString(" " + k.target + " |")
		}
	}
	b.WriteString(" rows |\n| --- |" + strings.Repeat(" ---: |", len(keys)+1) + "\n")
	if len(r.Runs) == 0 {
		return
	}
	for i, q := range r.Runs[0].Queries {
		fmt.Fprintf(b, "| %s |", q.Name)
		rows := map[int]bool{}
		var counts []string
		for _, k := range keys {
			mid, _, _ := r.summarize(k, func(m measurement, _ loadInfo) float64 { return ms(m.Queries[i].P50) })
			n, _, _ := r.summarize(k, func(m measurement, _ loadInfo) float64 { return float64(m.Queries[i].Rows) })
			fmt.Fprintf(b, " %.1f |", mid)
			rows[int(n)] = true
			counts = append(counts, fmt.Sprintf("%.0f", n))
		}
		if len(rows) == 1 {
			fmt.Fprintf(b, " %s |\n", counts[0])
		} else {
			fmt.Fprintf(b, " **%s** |\n", strings.Join(counts, " / "))
		}
	}
}

// write prints the tables and, if out is set, saves them together with the raw JSON results.
func (r *report) write(out string, stdout io.Writer) error {
	table := r.markdown()
	if _, err := io.WriteString(stdout, table); err != nil {
		return fmt.Errorf("print table: %w", err)
	}
	if out == "" {
		return nil
	}
	if err := os.WriteFile(out, []byte(table), 0o666); err != nil {
		return fmt.Errorf("write table: %w", err)
	}
	raw, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return fmt.Errorf("encode results: %w", err)
	}
	if err := os.WriteFile(jsonPath(out), append(raw, '\n'), 0o666); err != nil {
		return fmt.Errorf("write results: %w", err)
	}
	return nil
}

// merge combines reports with identical settings, so that repetitions can be run separately on a shared machine.
func merge(f mergeFlags, stdout io.Writer) error {
	var all report
	for i, path := range f.Files {
		b, err := os.ReadFile(path)
		if err != nil {
			return fmt.Errorf("read results: %w", err)
		}
		var r report
		if err := json.Unmarshal(b, &r); err != nil {
			return fmt.Errorf("parse results %s: %w", path, err)
		}
		if i == 0 {
			all = r
			continue
		}
		if err := all.add(r); err != nil {
			return fmt.Errorf("merge %s: %w", path, err)
		}
	}
	return all.write(f.Out, stdout)
}

// add appends the runs in other. All flags except --repetitions and --out must match.
func (r *report) add(other report) error {
	a, b := r.Flags, other.Flags
	a.Repetitions, b.Repetitions, a.Out, b.Out = 0, 0, "", ""
	if !reflect.DeepEqual(a, b) {
		return fmt.Errorf("flags differ: %+v and %+v", a, b)
	}
	if !slices.Equal(r.Targets, other.Targets) || r.Machine != other.Machine {
		return fmt.Errorf("targets or machines differ: %+v on %+v and %+v on %+v", r.Targets, r.Machine, other.Targets, other.Machine)
	}
	for _, m := range other.Runs {
		m.Repetition += r.Flags.Repetitions
		r.Runs = append(r.Runs, m)
	}
	r.Flags.Repetitions += other.Flags.Repetitions
	return nil
}
