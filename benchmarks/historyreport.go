package main

import (
	"encoding/json"
	"fmt"
	"strings"
	"time"
)

// parseValues returns the values in an API response, keyed by labels and timestamp. Label values map to 1.
func parseValues(body []byte) (map[string]float64, error) {
	type row struct {
		Metric map[string]string
		Value  []any
		Values [][]any
	}
	values := map[string]float64{}
	var names struct{ Data []string }
	if json.Unmarshal(body, &names) == nil {
		for _, n := range names.Data {
			values[n] = 1
		}
		return values, nil
	}
	var r struct{ Data struct{ Result []row } }
	if err := json.Unmarshal(body, &r); err != nil {
		return nil, fmt.Errorf("parse response: %w", err)
	}
	for _, s := range r.Data.Result {
		delete(s.Metric, "prometheus_replica") // Varve removes the HA replica label.
		if s.Value != nil {
			s.Values = append(s.Values, s.Value)
		}
		for _, p := range s.Values {
			var v float64
			if _, err := fmt.Sscan(fmt.Sprint(p[1]), &v); err != nil {
				return nil, fmt.Errorf("parse value %v of series %v: %w", p[1], s.Metric, err)
			}
			values[fmt.Sprint(s.Metric, p[0])] = v // The key is deterministic, because fmt sorts map keys.
		}
	}
	return values, nil
}

// mismatchRatio returns the fraction of values that are missing from a or b or differ by more than the relative
// tolerance.
func mismatchRatio(a, b map[string]float64, tolerance float64) float64 {
	union, same := len(b), 0
	for k, x := range a {
		y, ok := b[k]
		switch {
		case !ok:
			union++
		case within(x, y, tolerance):
			same++
		}
	}
	if union == 0 {
		return 0
	}
	return 1 - float64(same)/float64(union)
}

// historyTables renders the results as Markdown.
func historyTables(
	f historyFlags, l *load, end time.Time, instances []*instance, queries []query, mismatches []float64,
) string {
	var b strings.Builder
	m := machine()
	fmt.Fprintf(&b, "%s. %d × %s, Linux %s. ", time.Now().UTC().Format(time.DateOnly), m.CPUs, m.CPU, m.Kernel)
	fmt.Fprintf(&b, "%d GPUs, %d days up to %s, %d samples, 1m scrape interval.\n\n",
		f.GPUs, f.Days, end.Format(time.RFC3339), l.samples)
	for _, p := range instances {
		fmt.Fprintf(&b, "- %s: `%s`\n", p.target.Name, p.target.version())
	}
	b.WriteString("\n| target | write CPU µs/sample | compaction CPU µs/sample | stored B/sample")
	b.WriteString(" | peak RSS MiB: write | compaction | query |\n| --- |" + strings.Repeat(" ---: |", 6) + "\n")
	for _, p := range instances {
		fmt.Fprintf(&b, "| %s | %.3f | %.3f | %.2f | %d | %d | %d |\n", p.target.Name,
			perUnit(p.writeCPU, l.samples)/1000, perUnit(p.compactCPU, l.samples)/1000,
			float64(p.storedBytes)/float64(l.samples), p.writeRSS>>20, p.compactRSS>>20, p.queryRSS>>20)
	}
	first, last := instances[0], instances[len(instances)-1]
	b.WriteString("\n| CPU ms/query |")
	for _, phase := range []string{"", ", cold"} {
		for _, p := range instances {
			fmt.Fprintf(&b, " %s%s |", p.target.Name, phase)
		}
		b.WriteString(" ratio |")
	}
	b.WriteString(" rows | mismatched values |\n| --- |" + strings.Repeat(" ---: |", 2*len(instances)+4) + "\n")
	writeRow := func(name string, value func([]time.Duration) time.Duration) {
		fmt.Fprintf(&b, "| %s |", name)
		for phase := range first.queryCPU {
			for _, p := range instances {
				fmt.Fprintf(&b, " %.1f |", ms(value(p.queryCPU[phase])))
			}
			fmt.Fprintf(&b, " %.2f |", ms(value(first.queryCPU[phase]))/ms(value(last.queryCPU[phase])))
		}
	}
	sum := func(d []time.Duration) (total time.Duration) {
		for i, q := range queries {
			if !q.ExcludeFromTotal {
				total += d[i]
			}
		}
		return total
	}
	for i, q := range queries {
		if q.ExcludeFromTotal && !queries[i-1].ExcludeFromTotal {
			writeRow("**total**", sum)
			b.WriteString(" | |\n")
		}
		writeRow(q.Name, func(d []time.Duration) time.Duration { return d[i] })
		rows := fmt.Sprint(first.rows[i])
		if last.rows[i] != first.rows[i] {
			rows = fmt.Sprintf("**%d / %d**", first.rows[i], last.rows[i])
		}
		fmt.Fprintf(&b, " %s | %.2f %% |\n", rows, 100*mismatches[i])
	}
	fmt.Fprintf(&b, "\nratio: %s divided by %s. cold: first run after a restart, in the order listed.\n",
		first.target.Name, last.target.Name)
	return b.String()
}
