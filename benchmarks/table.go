package main

import (
	"fmt"
	"io"
	"math"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"
)

// writeHeader starts a report with the date, the machine and the versions.
func writeHeader(w io.Writer, targets []*target) {
	cpu, _ := readField("/proc/cpuinfo", "model name") // Not every architecture has it.
	memory, _ := readKilobytes("/proc/meminfo", "MemTotal")
	fmt.Fprintf(w, "%s, %d × %s, %d GiB.\n\n", time.Now().UTC().Format(time.DateOnly), runtime.NumCPU(), cpu, memory>>30)
	for _, t := range targets {
		command := slices.Concat([]string{t.version()}, t.extraArgs, t.loadArgs)
		fmt.Fprintf(w, "- %s: `%s`\n", t.name, strings.Join(command, " "))
	}
}

// table is a Markdown table. Its first row is the header.
type table [][]string

func newTable(header ...string) table { return table{header} }

// perStore returns one column title for each store.
func perStore(targets []*target, unit string) (titles []string) {
	for _, t := range targets {
		titles = append(titles, t.name+unit)
	}
	return titles
}

// add appends a row. Floats are rounded by formatNumber.
func (t *table) add(cells ...any) {
	escape := strings.NewReplacer("|", `\|`, "\n", " ")
	var row []string
	for _, cell := range cells {
		if v, ok := cell.(float64); ok {
			cell = formatNumber(v)
		}
		row = append(row, escape.Replace(fmt.Sprint(cell)))
	}
	*t = append(*t, row)
}

var numeric = regexp.MustCompile(`^-?\d[\d.]*( |$)`)

// write prints the table after a blank line, unless it has no rows.
func (t table) write(w io.Writer) {
	if len(t) < 2 {
		return
	}
	var alignments []string
	for _, cell := range t[1] {
		alignment := "---"
		if numeric.MatchString(cell) {
			alignment = "---:"
		}
		alignments = append(alignments, alignment)
	}
	fmt.Fprintln(w)
	for _, row := range slices.Concat(t[:1], table{alignments}, t[1:]) {
		fmt.Fprintf(w, "| %s |\n", strings.Join(row, " | "))
	}
}

// formatNumber rounds v to three significant digits, but not to less than an integer.
func formatNumber(v float64) string {
	decimals := 0
	if v != 0 && math.Abs(v) < 100 {
		decimals = 2 - int(math.Floor(math.Log10(math.Abs(v))))
	}
	return strconv.FormatFloat(v, 'f', decimals, 64)
}

// withRatios formats one value per store, each but the first with its ratio to the first.
func withRatios(values []float64) (cells []any) {
	for i, v := range values {
		cell := formatNumber(v)
		if i > 0 && values[0] > 0 {
			cell += fmt.Sprintf(" (×%.2f)", v/values[0])
		}
		cells = append(cells, cell)
	}
	return cells
}

// quantile returns the nearest-rank q-quantile of values, or 0 if there are none.
func quantile[T ~int64 | ~float64](values []T, q float64) T {
	if len(values) == 0 {
		return 0
	}
	rank := int(math.Ceil(q*float64(len(values)) - 1e-6)) // Tolerate floating-point error.
	return slices.Sorted(slices.Values(values))[max(rank, 1)-1]
}

func milliseconds(d time.Duration) float64 { return 1e3 * d.Seconds() }

func megabytes(bytes int64) float64 { return float64(bytes) / 1e6 }
