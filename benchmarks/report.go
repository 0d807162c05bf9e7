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
	Protocol, Series, AddedSeries, Samples, GPUs, Nodes int
	BytesPerSample                                      float64
}

// result is a measurement together with the load that produced it.
type result struct {
	measurement
	load loadInfo
}

// perSample divides bytes by the number of samples written, including the first sample of each series.
func (r result) perSample(bytes int64) float64 {
	return float64(bytes) / float64(r.load.Samples+r.load.Series)
}

// column is a column of a results table.
type column struct {
	title  string
	format string
	value  func(result) float64
}

var columns = []column{
	{"CPU µs/sample", "%.3f", func(r result) float64 { return r.SampleNanos / 1000 }},
	{"samples/s", "%.0fk", func(r result) float64 { return r.SamplesPerS / 1000 }},
	{"CPU µs/new series", "%.1f", func(r result) float64 { return r.CreateNanos / 1000 }},
	{"peak RSS MiB", "%.0f", func(r result) float64 { return float64(r.PeakRSS) / (1 << 20) }},
	{"disk B/sample", "%.2f", func(r result) float64 { return r.perSample(r.Disk) }},
	{"WAL B/sample", "%.2f", func(r result) float64 { return r.perSample(r.DiskWAL) }},
	{"write p99 ms", "%.1f", func(r result) float64 { return ms(r.WriteP99) }},
	{"query p50 ms", "%.1f", func(r result) float64 { return ms(r.QueryP50) }},
	{"query p99 ms", "%.1f", func(r result) float64 { return ms(r.QueryP99) }},
	{"CPU ms/query", "%.1f", func(r result) float64 { return r.QueryNanos / 1e6 }},
}

var burstColumns = []column{
	{"burst: CPU µs/new series", "%.1f", func(r result) float64 { return r.Burst.CreateNanos / 1000 }},
	{"new series/s", "%.0fk", func(r result) float64 { return r.Burst.SeriesPerS / 1000 }},
	{"background p50 ms before", "%.1f", func(r result) float64 { return ms(r.Burst.BaselineP50) }},
	{"p99 before", "%.1f", func(r result) float64 { return ms(r.Burst.BaselineP99) }},
	{"p50 during", "%.1f", func(r result) float64 { return ms(r.Burst.P50) }},
	{"p99 during", "%.1f", func(r result) float64 { return ms(r.Burst.P99) }},
}

var killColumns = []column{
	{"kill -9: s until ready", "%.1f", func(r result) float64 { return r.Kill.ReadySeconds }},
	{"CPU s per million series", "%.1f", func(r result) float64 {
		return r.Kill.CPUSeconds * 1e6 / float64(max(r.Kill.Series, 1))
	}},
	{"% of the last round lost", "%.1f", func(r result) float64 { return 100 * r.Kill.Lost }},
}

func ms(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

func median(v []float64) float64 {
	if len(v) == 0 {
		return 0
	}
	s := slices.Sorted(slices.Values(v))
	if n := len(s); n%2 == 0 {
		return (s[n/2-1] + s[n/2]) / 2
	}
	return s[len(s)/2]
}

type rowKey struct {
	target   string
	protocol int
}

// rows returns each combination of target and protocol, in the order in which they first ran.
func (r *report) rows() []rowKey {
	var keys []rowKey
	for _, m := range r.Runs {
		if k := (rowKey{m.Target, m.Protocol}); !slices.Contains(keys, k) {
			keys = append(keys, k)
		}
	}
	return keys
}

// summarize returns the median, minimum and maximum of value over the runs of k.
func (r *report) summarize(k rowKey, value func(result) float64) (mid, low, high float64) {
	var v []float64
	for _, m := range r.Runs {
		if m.Target == k.target && m.Protocol == k.protocol {
			v = append(v, value(result{m, r.load(k.protocol)}))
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
	fmt.Fprintf(&b, "%s. %d × %s, %d GiB, Linux %s.\n",
		r.Started.UTC().Format(time.DateOnly), r.Machine.CPUs, r.Machine.CPU, r.Machine.MemoryGiB, r.Machine.Kernel)
	fmt.Fprintf(&b, "%d series (%d nodes, %d GPUs, profile %s), ", l.Series, l.Nodes, l.GPUs, r.Flags.Profile)
	fmt.Fprintf(&b, "%d timed samples per series, %d samples per request, %d senders; medians of %d interleaved runs.\n",
		r.Flags.Rounds, r.Flags.Batch, r.Flags.Senders, r.Flags.Repetitions)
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
	if r.Flags.Burst > 0 {
		extra = append(extra, burstColumns...)
	}
	if r.Flags.Kill {
		extra = append(extra, killColumns...)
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
			fmt.Fprintf(b, " "+c.format, mid)
			if ref, _, _ := r.summarize(rowKey{base, k.protocol}, c.value); k.target != base && ref > 0 {
				fmt.Fprintf(b, " (×%.2f)", mid/ref)
			} else if mid > 0 && r.Flags.Repetitions > 1 {
				fmt.Fprintf(b, " (%+.0f/%+.0f %%)", 100*(low/mid-1), 100*(high/mid-1))
			}
			b.WriteString(" |")
		}
		b.WriteString("\n")
	}
	fmt.Fprintf(b, "\n×: ratio to the median of %s with the same protocol. ", base)
	b.WriteString("Percentages: minimum and maximum relative to the median.\n")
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
			mid, _, _ := r.summarize(k, func(m result) float64 { return ms(m.Queries[i].P50) })
			n, _, _ := r.summarize(k, func(m result) float64 { return float64(m.Queries[i].Rows) })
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
	var merged report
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
			merged = r
			continue
		}
		if err := merged.add(r); err != nil {
			return fmt.Errorf("merge %s: %w", path, err)
		}
	}
	return merged.write(f.Out, stdout)
}

// add appends the runs in other. All flags except --repetitions and --out must match.
func (r *report) add(other report) error {
	a, b := r.Flags, other.Flags
	a.Repetitions, b.Repetitions, a.Out, b.Out = 0, 0, "", ""
	if !reflect.DeepEqual(a, b) {
		return fmt.Errorf("flags differ: %+v and %+v", a, b)
	}
	if !slices.Equal(r.Targets, other.Targets) || r.Machine != other.Machine {
		return fmt.Errorf("targets or machines differ: %+v on %+v and %+v on %+v",
			r.Targets, r.Machine, other.Targets, other.Machine)
	}
	for _, m := range other.Runs {
		m.Repetition += r.Flags.Repetitions
		r.Runs = append(r.Runs, m)
	}
	r.Flags.Repetitions += other.Flags.Repetitions
	return nil
}
