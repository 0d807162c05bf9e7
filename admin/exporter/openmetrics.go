package exporter

import (
	"bufio"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
)

// NewOpenMetricsTarget returns a Target that writes to w. The output is incomplete until Close is called.
func NewOpenMetricsTarget(w io.Writer) *OpenMetricsTarget {
	return &OpenMetricsTarget{out: bufio.NewWriterSize(w, 1<<20)}
}

// OpenMetricsTarget writes float samples in the OpenMetrics text format.
type OpenMetricsTarget struct {
	out               *bufio.Writer
	line              []byte
	skippedStale      int64
	skippedHistograms int64
}

// Close writes the EOF marker and flushes the output.
func (o *OpenMetricsTarget) Close() error {
	_, _ = o.out.WriteString("# EOF\n") // Flush returns the error.
	return o.out.Flush()
}

// concurrency implements Target. The samples of a series must be written in time order, and so must the days.
func (*OpenMetricsTarget) concurrency() int { return 1 }

func (o *OpenMetricsTarget) skipped() (descs []string) {
	if o.skippedStale > 0 {
		descs = append(descs, fmt.Sprintf("%d stale markers (not supported by OpenMetrics)", o.skippedStale))
	}
	if o.skippedHistograms > 0 {
		descs = append(descs,
			fmt.Sprintf("%d native histogram samples (not supported by OpenMetrics)", o.skippedHistograms))
	}
	return descs
}

func (o *OpenMetricsTarget) newWriter(context.Context, block.TimeRange, [sha256.Size]byte) (writer, error) {
	return o, nil
}

// commit and close implement writer. They do nothing, because all days share one stream, which Close ends.

func (o *OpenMetricsTarget) commit() error { return nil }
func (o *OpenMetricsTarget) close() error  { return nil }

func (o *OpenMetricsTarget) add(s outputSeries) (samples int64, err error) {
	o.line = appendSeries(o.line[:0], s.labels)
	prefixLen := len(o.line)
	it := s.Iterator(nil)
	for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
		if kind != chunkenc.ValFloat {
			o.skippedHistograms++
			continue
		}
		t, v := it.At()
		if value.IsStaleNaN(v) {
			o.skippedStale++
			continue
		}
		o.line = append(o.line[:prefixLen], ' ')
		o.line = strconv.AppendFloat(o.line, v, 'g', -1, 64)
		o.line = append(o.line, ' ')
		o.line = strconv.AppendFloat(o.line, float64(t)/1000, 'f', -1, 64)
		o.line = append(o.line, '\n')
		if _, err := o.out.Write(o.line); err != nil {
			return samples, err
		}
		samples++
	}
	return samples, it.Err()
}

// appendSeries appends ls in OpenMetrics syntax, quoting names that are not valid legacy names.
func appendSeries(b []byte, ls labels.Labels) []byte {
	name := ls.Get(model.MetricNameLabel)
	legacy := model.LegacyValidation.IsValidMetricName(name)
	if legacy {
		b = append(b, name...)
	}
	b = append(b, '{')
	if !legacy {
		b = append(appendQuoted(b, name), ',')
	}
	ls.Range(func(l labels.Label) {
		if l.Name == model.MetricNameLabel {
			return
		}
		if model.LegacyValidation.IsValidLabelName(l.Name) {
			b = append(b, l.Name...)
		} else {
			b = appendQuoted(b, l.Name)
		}
		b = append(b, '=')
		b = appendQuoted(b, l.Value)
		b = append(b, ',')
	})
	if b[len(b)-1] == ',' {
		b = b[:len(b)-1]
	}
	return append(b, '}')
}

var escaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`)

func appendQuoted(b []byte, text string) []byte {
	b = append(b, '"')
	b = append(b, escaper.Replace(text)...)
	return append(b, '"')
}
