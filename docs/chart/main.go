// Command chart draws the README's table of benchmarks. It reads the README from standard input, and writes an SVG
// image to standard output. "make generate" runs it.
package main

import (
	"errors"
	"fmt"
	"html"
	"io"
	"os"
	"regexp"
	"strconv"
	"strings"
)

func main() {
	if err := run(os.Stdin, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "chart:", err)
		os.Exit(1)
	}
}

func run(in io.Reader, out io.Writer) error {
	readme, err := io.ReadAll(in)
	if err != nil {
		return err
	}
	bars, err := parse(string(readme))
	if err != nil {
		return err
	}
	_, err = io.WriteString(out, draw(bars))
	return err
}

// bar is Varve's cost in a benchmark, relative to the peer's.
type bar struct {
	name  string
	ratio float64
}

// row matches, for example, "| [CPU per sample](run.md) | 1.1 µs | 4.4 µs |".
var row = regexp.MustCompile(`(?m)^\| \[(.+)\]\(.+\) \| ([\d.]+) (\S+) \| ([\d.]+) (\S+) \|`)

func parse(readme string) (bars []bar, _ error) {
	for _, m := range row.FindAllStringSubmatch(readme, -1) {
		name := m[1]
		ownUnit, peerUnit := m[3], m[5]
		own, ownErr := strconv.ParseFloat(m[2], 64)
		peer, peerErr := strconv.ParseFloat(m[4], 64)
		if ownErr != nil || peerErr != nil || peer == 0 || ownUnit != peerUnit {
			return nil, fmt.Errorf("%s: want two positive numbers in the same unit", name)
		}
		bars = append(bars, bar{name: name, ratio: own / peer})
	}
	if len(bars) == 0 {
		return nil, errors.New("no table of benchmarks found")
	}
	return bars, nil
}

// The layout, in pixels.
const (
	width      = 860
	left       = 440 // Where the bars start.
	longestBar = 360
	top        = 44 // Where the first row starts.
	rowHeight  = 30
)

const (
	winColor  = "#2563eb"
	lossColor = "#d97706"
)

func draw(bars []bar) string {
	height := top + rowHeight*len(bars) + 30
	largest := 1.0 // The scale always includes the line of parity.
	for _, b := range bars {
		largest = max(largest, b.ratio)
	}
	var svg strings.Builder
	add := func(format string, args ...any) { fmt.Fprintf(&svg, format+"\n", args...) }
	add(`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" font-family="sans-serif" font-size="13">`,
		width, height)
	add(`<rect width="100%%" height="100%%" rx="6" fill="white"/>`)
	add(`<text x="16" y="26" font-weight="bold">Varve's cost relative to VictoriaMetrics. Shorter is better.</text>`)
	for i, b := range bars {
		y := top + rowHeight*i
		length := longestBar * b.ratio / largest
		color := winColor
		if b.ratio > 1 {
			color = lossColor
		}
		add(`<text x="%d" y="%d" text-anchor="end">%s</text>`, left-10, y+15, html.EscapeString(b.name))
		add(`<rect x="%d" y="%d" width="%.0f" height="20" fill="%s"/>`, left, y, length, color)
		add(`<text x="%d" y="%d">%.2f×</text>`, left+longestBar+10, y+15, b.ratio)
	}
	parity := left + longestBar/largest
	add(`<path d="M%.0f %dV%d" stroke="black" stroke-dasharray="3"/>`, parity, top-6, height-30)
	add(`<text x="%.0f" y="%d" text-anchor="middle">VictoriaMetrics</text>`, parity, height-14)
	add(`</svg>`)
	return svg.String()
}
