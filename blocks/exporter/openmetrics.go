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

	"github.com/varvedb/varve/blocks/days"
)

// Text returns a target that writes OpenMetrics text, day by day. Close ends it: what has no end is no whole text.
func Text(w io.Writer) *OpenMetrics { return &OpenMetrics{out: bufio.NewWriterSize(w, 1<<20)} }

// OpenMetrics is a target: see Text.
type OpenMetrics struct {
	out        *bufio.Writer
	line       []byte
	markers    int64 // stale markers that are left out
	histograms int64
}

// Close writes the end.
func (o *OpenMetrics) Close() error {
	_, _ = o.out.WriteString("# EOF\n") // Flush returns the error
	return o.out.Flush()
}

func (*OpenMetrics) atOnce() int { return 1 }

func (o *OpenMetrics) rest() (left []string) {
	if o.markers > 0 {
		left = append(left, fmt.Sprintf("%d stale markers, for which the text has no sign", o.markers))
	}
	if o.histograms > 0 {
		left = append(left, fmt.Sprintf("%d samples of native histograms, for which the text has no form", o.histograms))
	}
	return left
}

func (o *OpenMetrics) begin(context.Context, days.Span, [sha256.Size]byte) (writer, error) {
	return o, nil
}
func (o *OpenMetrics) end() error   { return nil }
func (o *OpenMetrics) close() error { return nil }

func (o *OpenMetrics) add(s sampled) (samples int64, err error) {
	o.line = appendSeries(o.line[:0], s.labels)
	begin := len(o.line)
	it := s.Iterator(nil)
	for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
		if kind != chunkenc.ValFloat {
			o.histograms++
			continue
		}
		t, v := it.At()
		if value.IsStaleNaN(v) {
			o.markers++
			continue
		}
		o.line = strconv.AppendFloat(append(o.line[:begin], ' '), v, 'g', -1, 64)
		o.line = append(strconv.AppendFloat(append(o.line, ' '), float64(t)/1000, 'f', -1, 64), '\n')
		if _, err := o.out.Write(o.line); err != nil {
			return samples, err
		}
		samples++
	}
	return samples, it.Err()
}

// appendSeries appends the name and the labels of a series.
func appendSeries(b []byte, ls labels.Labels) []byte {
	name := ls.Get(labels.MetricName)
	plain := model.LegacyValidation.IsValidMetricName(name)
	if plain {
		b = append(b, name...)
	}
	b = append(b, '{')
	if !plain {
		b = append(appendQuoted(b, name), ',')
	}
	ls.Range(func(l labels.Label) {
		if l.Name == labels.MetricName {
			return
		}
		if model.LegacyValidation.IsValidLabelName(l.Name) {
			b = append(b, l.Name...)
		} else {
			b = appendQuoted(b, l.Name)
		}
		b = append(appendQuoted(append(b, '='), l.Value), ',')
	})
	if b[len(b)-1] == ',' {
		b = b[:len(b)-1]
	}
	return append(b, '}')
}

var escapes = strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`)

func appendQuoted(b []byte, text string) []byte {
	return append(append(append(b, '"'), escapes.Replace(text)...), '"')
}
