package report

import (
	_ "embed"
	"fmt"
	"html/template"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/demand"
	"github.com/varvedb/varve/gpu/capacity/table"
)

//go:embed report.html
var reportTemplate string

// WriteHTML writes the report as one page without scripts or external resources.
func (r *Report) WriteHTML(w io.Writer) error {
	t, err := template.New("report").Funcs(template.FuncMap{
		"format": table.Column.Format, "unit": func(c table.Column) string { return c.Caption(r.Currency) },
		"omission": omission, "heading": r.heading, "forecastTitle": r.forecastTitle,
		"title": r.title, "periodChart": periodChart, "forecastChart": forecastChart, "figures": r.visibleFigures,
	}).Parse(reportTemplate)
	if err != nil {
		return err
	}
	return t.Execute(w, r)
}

// chart is an SVG chart whose plot area starts at the origin.
type chart struct {
	Legend []table.Column
	Bars   []bar
	Lines  []line
	Band   string // The points of a polygon.
	YTicks []tick
	XTicks []tick
}

const chartWidth, chartHeight = 900, 220

type bar struct {
	X, Y, Width, Height float64
	Class, Title        string
}

type line struct{ Class, Points string }

type tick struct {
	At    float64
	Label string
}

// scaleY adds ticks up to a round number that is at least top, and returns a function from values to y coordinates,
// which grow downward.
func (c *chart) scaleY(top float64) func(float64) float64 {
	// The step is the first of 1, 2, 5, 10, 20, 50, ... that reaches the top in five ticks.
	factors := []float64{2, 2.5, 2}
	step := 1.0
	for i := 0; 5*step < top; i++ {
		step *= factors[i%len(factors)]
	}
	ticks := max(1, math.Ceil(top/step))
	y := func(v float64) float64 { return chartHeight * (1 - min(1, max(0, v/(ticks*step)))) }
	for i := 0.0; i <= ticks; i++ {
		c.YTicks = append(c.YTicks, tick{At: y(i * step), Label: formatNumber(i * step)})
	}
	return y
}

// periodChart draws a bar for each row of t, a period that is named in column 0. It stacks the GPU-hours of each state.
func periodChart(t *table.Table) (c chart) {
	top := 0.0
	for _, row := range t.Rows {
		sum := 0.0
		for i, column := range t.Columns {
			if column.Unit == unitHours {
				v, _ := row[i].(float64)
				sum += v
			}
		}
		top = max(top, sum)
	}

	y := c.scaleY(top)
	width := chartWidth / float64(len(t.Rows))
	c.Legend = slices.DeleteFunc(slices.Clone(t.Columns), func(c table.Column) bool { return c.Unit != unitHours })
	for k, row := range t.Rows {
		x := float64(k) * width
		sum := 0.0
		// Label at most eight bars.
		if k%(1+len(t.Rows)/8) == 0 {
			c.XTicks = append(c.XTicks, tick{At: x + width/2, Label: fmt.Sprint(row[0])})
		}
		for i, column := range t.Columns {
			if v, _ := row[i].(float64); column.Unit == unitHours && v > 0 {
				title := fmt.Sprintf("%s, %s: %s GPU-hours", row[0], column.Title, column.Format(v))
				c.Bars = append(c.Bars, bar{
					X: x + width/10, Y: y(sum + v), Width: width * 0.8, Height: y(sum) - y(sum+v),
					Class: column.ID, Title: title,
				})
				sum += v
			}
		}
	}
	return c
}

// forecastChart shows the history, and the trend until capacity runs out, for at most half a year.
// f must have a Trend, and therefore a history.
func forecastChart(f demand.Forecast) (c chart) {
	first, _ := time.Parse(time.DateOnly, f.History[0].Date)
	// The x axis counts days since the first day of the history. The trend runs for at least four weeks, and a week past
	// RunsOut.
	index := func(d demand.Day) float64 {
		date, _ := time.Parse(time.DateOnly, d.Date)
		return date.Sub(first).Hours() / 24
	}
	last := index(f.History[len(f.History)-1])
	end := last + 28
	if f.Trend.RunsOut != "" {
		end = min(last+180, max(end, index(demand.Day{Date: f.Trend.RunsOut})+7))
	}
	future := f.Trend.Demand + f.Trend.PerDay*(end-last)
	top := future + f.Trend.Error
	for _, d := range f.History {
		top = max(top, d.Peak, d.Capacity)
	}

	y := c.scaleY(top)
	point := func(i, v float64) string { return fmt.Sprintf("%.1f,%.1f", chartWidth*i/end, y(v)) }
	var peaks, capacity []string
	for _, d := range f.History {
		peaks = append(peaks, point(index(d), d.Peak))
		capacity = append(capacity, point(index(d), d.Capacity))
	}

	// The IDs and classes are those of GPU states only to borrow their colors from report.html.
	c.Legend = []table.Column{
		{ID: "unknown", Title: "Healthy GPUs"}, {ID: "busy", Title: "Allocated and queued, at peak hours"},
		{ID: "idle", Title: "Forecast, with its past error"},
	}
	now, e := f.Trend.Demand, f.Trend.Error
	c.Band = strings.Join([]string{
		point(last, now+e), point(end, future+e), point(end, future-e), point(last, now-e),
	}, " ")
	c.Lines = []line{
		{Class: "unknown", Points: strings.Join(append(capacity, point(end, f.Trend.Capacity)), " ")},
		{Class: "busy", Points: strings.Join(peaks, " ")},
		{Class: "idle dashed", Points: point(last, now) + " " + point(end, future)},
	}
	for i := 0.0; i < end; i += 1 + float64(int(end/6)) {
		c.XTicks = append(c.XTicks, tick{chartWidth * i / end, first.AddDate(0, 0, int(i)).Format(time.DateOnly)})
	}
	return c
}
