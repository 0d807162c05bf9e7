package exporter

import (
	"bufio"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/parquet-go/parquet-go"
	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// Format is the file format of a table: CSV or Parquet.
type Format func(io.Writer, *schema) (tableWriter, error)

// The formats of a table. CSV follows RFC 4180 and has a header.
var (
	CSV     Format = newCSVWriter
	Parquet Format = newParquetWriter
)

type tableWriter interface {
	// write appends rows of one series. labelValues has an element for each of the schema's labels.
	write(metric string, labelValues []string, rows []row) error
	// close completes the output.
	close() error
}

type csvWriter struct {
	*schema
	out *cliutil.CSVWriter
}

func newCSVWriter(w io.Writer, s *schema) (tableWriter, error) {
	out := cliutil.NewCSVWriter(bufio.NewWriterSize(w, 1<<20)) // csv.Writer adopts the buffer, and flushes it.
	out.Text(s.columns()...)
	return &csvWriter{schema: s, out: out}, out.EndRow()
}

func (w *csvWriter) write(metric string, labelValues []string, rows []row) error {
	// The bounds of a classic histogram's buckets are numbers, such as -0.5 and +Inf, although they are in a label.
	bound := slices.Index(w.labels, model.BucketLabel)
	if bound >= 0 {
		if _, err := strconv.ParseFloat(labelValues[bound], 64); err != nil {
			bound = -1
		}
	}
	for i := range rows {
		r := &rows[i]
		w.out.Text(series.FormatTime(r.time), metric)
		if w.hasCount {
			w.out.Number(strconv.FormatInt(r.count, 10))
		}
		for _, c := range w.floats {
			// count is the number of float samples, so a row with only a histogram leaves these columns empty.
			text := ""
			if r.count > 0 {
				text = formatFloat(c.value(r))
			}
			w.out.Number(text)
		}
		if w.hasHistograms {
			var text []byte
			if r.histogram != nil {
				text = histogramJSON(r.histogram)
			}
			w.out.Text(string(text))
		}
		for k, value := range labelValues {
			if k == bound {
				w.out.Number(value)
			} else {
				w.out.Text(value)
			}
		}
		if err := w.out.EndRow(); err != nil {
			return err
		}
	}
	return nil
}

// formatFloat formats v losslessly and never as an integer, because readers infer a column's type from its first rows.
func formatFloat(v float64) string {
	switch {
	case math.IsInf(v, 1):
		return "inf"
	case math.IsInf(v, -1):
		return "-inf"
	}
	text := strconv.FormatFloat(v, 'g', -1, 64)
	if !strings.ContainsAny(text, ".eN") { // Unlike 1.5, 1e+21 and NaN, it looks like an integer.
		text += ".0"
	}
	return text
}

func (w *csvWriter) close() error { return w.out.Flush() }

// These limits bound the memory of a parquetWriter, which buffers a page per column and a compressed row group.
const (
	maxParquetLabels = 2_000
	pageBytes        = 64 << 10
	batchValues      = 1 << 16
	rowGroupValues   = 16 << 20
)

type parquetWriter struct {
	*schema
	out       *parquet.GenericWriter[any]
	values    [][]parquet.Value // Buffered rows, by column.
	groupRows int               // Rows in the current row group.
}

func newParquetWriter(w io.Writer, s *schema) (tableWriter, error) {
	if len(s.labels) > maxParquetLabels {
		return nil, series.Errorf(series.Invalid, "the selected series have %d label names, but a Parquet table can "+
			"have at most %d; narrow --match or use --format=csv", len(s.labels), maxParquetLabels)
	}
	// nodes must be in the order of s.columns: time, metric, count, floats, histogram and labels.
	text := parquet.Encoded(parquet.String(), &parquet.RLEDictionary)
	nodes := []parquet.Node{parquet.Encoded(parquet.Timestamp(parquet.Millisecond), &parquet.DeltaBinaryPacked), text}
	if s.hasCount {
		nodes = append(nodes, parquet.Int(64))
	}
	for range s.floats {
		nodes = append(nodes, parquet.Optional(parquet.Leaf(parquet.DoubleType)))
	}
	if s.hasHistograms {
		nodes = append(nodes, parquet.Optional(parquet.String()))
	}
	nodes = append(nodes, slices.Repeat([]parquet.Node{text}, len(s.labels))...)

	group := orderedGroup{Group: parquet.Group{}, order: s.columns()}
	for i, name := range group.order {
		group.Group[name] = nodes[i]
	}
	out := parquet.NewGenericWriter[any](w, parquet.NewSchema("table", group),
		parquet.Compression(&parquet.Zstd), parquet.PageBufferSize(pageBytes))
	return &parquetWriter{schema: s, out: out, values: make([][]parquet.Value, len(nodes))}, nil
}

// orderedGroup has its fields in the given order, whereas parquet.Group sorts them by name.
type orderedGroup struct {
	parquet.Group
	order []string
}

func (g orderedGroup) Fields() []parquet.Field {
	byName := map[string]parquet.Field{}
	for _, f := range g.Group.Fields() {
		byName[f.Name()] = f
	}
	fields := make([]parquet.Field, len(g.order))
	for i, name := range g.order {
		fields[i] = byName[name]
	}
	return fields
}

func (w *parquetWriter) write(metric string, labelValues []string, rows []row) error {
	metricValue := parquet.ValueOf(metric)
	labels := make([]parquet.Value, len(labelValues))
	for i, v := range labelValues {
		labels[i] = parquet.ValueOf(v)
	}
	for i := range rows {
		w.appendRow(metricValue, labels, &rows[i])
		if len(w.values)*len(w.values[0]) >= batchValues {
			if err := w.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

// appendRow buffers a row. Parquet's definition level is 1 for a value in an optional column, and otherwise 0.
func (w *parquetWriter) appendRow(metric parquet.Value, labels []parquet.Value, r *row) {
	column := 0
	put := func(v parquet.Value, definitionLevel int) {
		w.values[column] = append(w.values[column], v.Level(0, definitionLevel, column))
		column++
	}
	put(parquet.Int64Value(r.time), 0)
	put(metric, 0)
	if w.hasCount {
		put(parquet.Int64Value(r.count), 0)
	}
	for _, c := range w.floats {
		if r.count > 0 {
			put(parquet.DoubleValue(c.value(r)), 1)
		} else {
			put(parquet.NullValue(), 0)
		}
	}
	// A row with a histogram always has a column for it: tableExporter.findLabels has searched the blocks in advance.
	if r.histogram != nil {
		put(parquet.ByteArrayValue(histogramJSON(r.histogram)), 1)
	} else if w.hasHistograms {
		put(parquet.NullValue(), 0)
	}
	for _, v := range labels {
		put(v, 0)
	}
}

// flush passes the buffered rows to the Parquet writer.
func (w *parquetWriter) flush() error {
	if len(w.values[0]) == 0 {
		return nil // The Parquet writer computes an invalid pointer from a nil slice.
	}
	w.groupRows += len(w.values[0])
	for i, column := range w.out.ColumnWriters() {
		if _, err := column.WriteRowValues(w.values[i]); err != nil {
			return err
		}
		w.values[i] = w.values[i][:0]
	}
	if w.groupRows*len(w.values) < rowGroupValues {
		return nil
	}
	w.groupRows = 0
	return w.out.Flush()
}

func (w *parquetWriter) close() error {
	if err := w.flush(); err != nil {
		return err
	}
	return w.out.Close()
}
