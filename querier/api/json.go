package api

import (
	"bytes"
	"encoding/json"
	"math"
	"slices"
	"strconv"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	v1 "github.com/prometheus/prometheus/web/api/v1"
)

// jsonCodec encodes float query results about three times faster than Prometheus' codec, by formatting whole numbers as
// integers and preallocating the buffer. It delegates all other responses.
type jsonCodec struct{ v1.JSONCodec }

func (c jsonCodec) Encode(r *v1.Response) ([]byte, error) {
	data, _ := r.Data.(*v1.QueryData)
	if data == nil || !hasFloatsOnly(data.Result) {
		return c.JSONCodec.Encode(r)
	}
	envelope, inner := *r, *data
	envelope.Data, inner.Result = &inner, promql.Matrix{}
	frame, err := c.JSONCodec.Encode(&envelope)
	before, after, found := bytes.Cut(frame, []byte(`"result":[]`))
	if err != nil || !found {
		return c.JSONCodec.Encode(r)
	}
	buf := append(slices.Clip(before), `"result":[`...)
	switch result := data.Result.(type) {
	case promql.Matrix:
		buf = appendMatrix(buf, result)
	case promql.Vector:
		buf = appendVector(buf, result)
	}
	return append(append(buf, ']'), after...), nil
}

// hasFloatsOnly reports whether result is a matrix or vector without histograms.
func hasFloatsOnly(result parser.Value) bool {
	switch result := result.(type) {
	case promql.Matrix:
		return !slices.ContainsFunc(result, func(s promql.Series) bool { return len(s.Histograms) > 0 })
	case promql.Vector:
		return !slices.ContainsFunc(result, func(s promql.Sample) bool { return s.H != nil })
	}
	return false
}

func appendMatrix(b []byte, result promql.Matrix) []byte {
	points := 0
	for _, s := range result {
		points += len(s.Floats)
	}
	for i, s := range result {
		if b = appendMetric(b, i, s.Metric); i == 0 { // estimate the total size from the first series
			b = slices.Grow(b, len(result)*len(b)+24*points)
		}
		for k, p := range s.Floats {
			if b = append(b, ','); k == 0 {
				b = append(b, `"values":[`...)
			}
			b = appendPoint(b, p.T, p.F)
		}
		if len(s.Floats) > 0 {
			b = append(b, ']')
		}
		b = append(b, '}')
	}
	return b
}

func appendVector(b []byte, result promql.Vector) []byte {
	for i, s := range result {
		b = append(appendMetric(b, i, s.Metric), `,"value":`...)
		if b = append(appendPoint(b, s.T, s.F), '}'); i == 0 { // estimate the total size from the first sample
			b = slices.Grow(b, len(result)*len(b))
		}
	}
	return b
}

// appendMetric opens the JSON object for the result at index and appends its labels.
func appendMetric(b []byte, index int, ls labels.Labels) []byte {
	if index > 0 {
		b = append(b, ',')
	}
	b = append(b, `{"metric":{`...)
	comma := false
	ls.Range(func(l labels.Label) {
		if comma {
			b = append(b, ',')
		}
		comma = true
		b = appendString(append(appendString(b, l.Name), ':'), l.Value)
	})
	return append(b, '}')
}

func appendString(b []byte, text string) []byte {
	for i := range len(text) {
		if c := text[i]; c < ' ' || c > '~' || c == '"' || c == '\\' {
			escaped, _ := json.Marshal(text) // cannot fail for a string
			return append(b, escaped...)
		}
	}
	return append(append(append(b, '"'), text...), '"')
}

// appendPoint appends [seconds,"value"] for a timestamp in Unix ms.
func appendPoint(b []byte, ts int64, v float64) []byte {
	b = append(b, '[')
	if ts < 0 {
		b, ts = append(b, '-'), -ts
	}
	b = strconv.AppendInt(b, ts/1000, 10)
	if ms := ts % 1000; ms != 0 {
		b = append(b, '.', byte('0'+ms/100), byte('0'+ms/10%10), byte('0'+ms%10))
	}
	b = append(b, ',', '"')
	n := int64(v)
	switch abs := math.Abs(v); {
	case abs < 1e15 && float64(n) == v && (n != 0 || !math.Signbit(v)): // a whole number other than -0
		b = strconv.AppendInt(b, n, 10)
	case abs != 0 && (abs < 1e-6 || abs >= 1e21): // the same thresholds as in Prometheus
		b = strconv.AppendFloat(b, v, 'e', -1, 64)
	default:
		b = strconv.AppendFloat(b, v, 'f', -1, 64)
	}
	return append(b, '"', ']')
}
