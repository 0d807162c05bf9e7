package api

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"math"
	"slices"
	"strconv"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/pkg/budget"
)

// jsonCodec leaves query results to the request's sender, and encodes lists of series into a buffer of the right size.
// It delegates all other responses.
type jsonCodec struct{ v1.JSONCodec }

func (c jsonCodec) Encode(r *v1.Response) ([]byte, error) {
	switch data := r.Data.(type) {
	case *v1.QueryData:
		if s, ok := data.Stats.(senderStats); ok {
			// The statistics have carried the sender here; see send.go. Restore them, and hand the response over.
			data.Stats = s.QueryStats
			s.sender.result = r
			return nil, nil
		}
	case []labels.Labels:
		return encodeSeries(*r, data)
	}
	return c.JSONCodec.Encode(r)
}

// splitEnvelope encodes r, which must have an empty array under key, and splits the text inside that array.
// For the key "data", the parts may be `{"status":"success","data":[` and `]}`.
func splitEnvelope(r *v1.Response, key string) (before, after []byte, err error) {
	text, err := v1.JSONCodec{}.Encode(r)
	if err != nil {
		return nil, nil, err
	}
	opening := `"` + key + `":[`
	i := bytes.Index(text, []byte(opening+"]"))
	if i < 0 {
		return nil, nil, errors.New("BUG: response has no empty array " + key)
	}
	return text[:i+len(opening)], text[i+len(opening):], nil
}

func encodeSeries(r v1.Response, list []labels.Labels) ([]byte, error) {
	r.Data = []labels.Labels{}
	before, after, err := splitEnvelope(&r, "data")
	if err != nil {
		return nil, err
	}
	size := len(before) + len(after)
	for _, ls := range list {
		size += len("{},") + budget.LabelsSize(ls) + len(`"":"",`)*ls.Len()
	}
	b := append(make([]byte, 0, size), before...)
	for i, ls := range list {
		if i > 0 {
			b = append(b, ',')
		}
		b = appendLabels(b, ls)
	}
	return append(b, after...), nil
}

// writeResult writes a response whose data is a *v1.QueryData, in pieces of about writeSize bytes.
func writeResult(w io.Writer, r *v1.Response) error {
	e := encoders.Get().(*encoder)
	defer encoders.Put(e)
	e.w = w
	e.buf = e.buf[:0]
	e.err = nil
	defer func() { e.w = nil }()

	// Prometheus' codec encodes a copy of the response with an empty result. The real one is streamed in its place.
	data := *r.Data.(*v1.QueryData)
	result := data.Result
	data.Result = promql.Matrix{}
	envelope := *r
	envelope.Data = &data
	before, after, err := splitEnvelope(&envelope, "result")
	if err != nil {
		return err
	}

	e.buf = append(e.buf, before...)
	switch result := result.(type) {
	case promql.Matrix:
		e.matrix(result)
	case promql.Vector:
		e.vector(result)
	default: // a scalar or string, which is also an array
		e.elements(result)
	}
	e.buf = append(e.buf, after...)
	e.flush(anySize)
	return e.err
}

// encoder writes query results as Prometheus does, but faster.
type encoder struct {
	w   io.Writer
	buf []byte
	err error
	// timestamps caches the text that precedes a value, because the series of a result share their timestamps.
	timestamps [1 << timestampCacheBits]timestampText
}

const timestampCacheBits = 12

type timestampText struct {
	t    int64
	size uint8 // zero if the entry is unused
	text [23]byte
}

var encoders = sync.Pool{New: func() any { return &encoder{buf: make([]byte, 0, writeSize+4096)} }}

// anySize makes flush write whatever is buffered.
const anySize = 0

// flush writes the buffer if it has at least size bytes. It reports whether all writes have succeeded.
func (e *encoder) flush(size int) bool {
	if len(e.buf) >= size && e.err == nil {
		_, e.err = e.w.Write(e.buf)
		e.buf = e.buf[:0]
	}
	return e.err == nil
}

// histogramBatchSize is the number of histograms that Prometheus' codec encodes at a time.
const histogramBatchSize = 16

func (e *encoder) matrix(result promql.Matrix) {
	for i, s := range result {
		e.metric(i, s.Metric)
		if len(s.Floats) > 0 {
			e.buf = append(e.buf, `,"values":[`...)
			for _, p := range s.Floats {
				// Flush before a point and not after it, so that the last comma is still in the buffer below.
				if len(e.buf) >= writeSize && !e.flush(anySize) {
					return
				}
				e.buf = append(e.appendPoint(e.buf, p.T, p.F), ',')
			}
			e.buf[len(e.buf)-1] = ']' // Replaces the last comma.
		}
		if len(s.Histograms) > 0 {
			e.buf = append(e.buf, `,"histograms":[`...)
			for points := range slices.Chunk(s.Histograms, histogramBatchSize) {
				if !e.flush(writeSize) {
					return
				}
				e.elements(points)
				e.buf = append(e.buf, ',')
			}
			e.buf[len(e.buf)-1] = ']' // Replaces the last comma.
		}
		e.buf = append(e.buf, '}')
		if !e.flush(writeSize) {
			return
		}
	}
}

func (e *encoder) vector(result promql.Vector) {
	for i, s := range result {
		e.metric(i, s.Metric)
		if s.H == nil {
			e.buf = append(e.buf, `,"value":`...)
			e.buf = e.appendPoint(e.buf, s.T, s.F)
		} else {
			e.buf = append(e.buf, `,"histogram":`...)
			e.elements([]promql.HPoint{{T: s.T, H: s.H}})
		}
		e.buf = append(e.buf, '}')
		if !e.flush(writeSize) {
			return
		}
	}
}

// elements appends the elements of a value that Prometheus' codec encodes as an array.
func (e *encoder) elements(v any) {
	text, err := v1.JSONCodec{}.Encode(&v1.Response{Data: v})
	if err != nil {
		e.err = err
		return
	}
	// The envelope around v has no brackets, so the outermost ones are those of v.
	opening := bytes.IndexByte(text, '[')
	closing := bytes.LastIndexByte(text, ']')
	e.buf = append(e.buf, text[opening+1:closing]...)
}

// metric opens the JSON object for the result at index and appends its labels.
func (e *encoder) metric(index int, ls labels.Labels) {
	if index > 0 {
		e.buf = append(e.buf, ',')
	}
	e.buf = append(e.buf, `{"metric":`...)
	e.buf = appendLabels(e.buf, ls)
}

func appendLabels(b []byte, ls labels.Labels) []byte {
	b = append(b, '{')
	comma := false
	ls.Range(func(l labels.Label) {
		if comma {
			b = append(b, ',')
		}
		comma = true
		b = appendString(b, l.Name)
		b = append(b, ':')
		b = appendString(b, l.Value)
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
	b = append(b, '"')
	b = append(b, text...)
	return append(b, '"')
}

// appendPoint appends [seconds,"value"] for a timestamp in Unix ms.
func (e *encoder) appendPoint(b []byte, t int64, v float64) []byte {
	// Fibonacci hashing spreads evenly spaced timestamps with few collisions.
	cached := &e.timestamps[uint64(t)*0x9E3779B97F4A7C15>>(64-timestampCacheBits)]
	if cached.t == t && cached.size > 0 {
		b = append(b, cached.text[:cached.size]...)
	} else {
		start := len(b)
		b = append(b, '[')
		b = appendTimestamp(b, t)
		b = append(b, ',', '"')
		if len(b)-start <= len(cached.text) {
			cached.t = t
			cached.size = uint8(copy(cached.text[:], b[start:]))
		}
	}
	return append(appendValue(b, v), '"', ']')
}

// appendTimestamp appends Unix ms as seconds: 1500 as 1.500, and 2000 as 2.
func appendTimestamp(b []byte, t int64) []byte {
	if t < 0 {
		b = append(b, '-')
		t = -t
	}
	b = strconv.AppendInt(b, t/1000, 10)
	if ms := t % 1000; ms != 0 {
		b = append(b, '.', byte('0'+ms/100), byte('0'+ms/10%10), byte('0'+ms%10))
	}
	return b
}

// appendValue appends the shortest decimal that parses as v.
func appendValue(b []byte, v float64) []byte {
	abs := math.Abs(v)
	whole := int64(v)
	if abs < 1e15 && float64(whole) == v {
		isNegativeZero := whole == 0 && math.Signbit(v)
		if !isNegativeZero {
			return strconv.AppendInt(b, whole, 10)
		}
	}

	// Sensors report few decimals. No two decimals of up to 15 digits parse as the same float, so this is the shortest.
	thousandths := uint64(abs*1000 + .5)
	if abs < 1e12 && thousandths != 0 && float64(thousandths)/1000 == abs {
		if v < 0 {
			b = append(b, '-')
		}
		b = strconv.AppendUint(b, thousandths/1000, 10)
		b = append(b, '.', byte('0'+thousandths/100%10), byte('0'+thousandths/10%10), byte('0'+thousandths%10))
		for b[len(b)-1] == '0' { // v is not whole, so a digit remains after the point.
			b = b[:len(b)-1]
		}
		return b
	}

	if abs != 0 && (abs < 1e-6 || abs >= 1e21) { // the same thresholds as in Prometheus
		return strconv.AppendFloat(b, v, 'e', -1, 64)
	}
	return strconv.AppendFloat(b, v, 'f', -1, 64)
}
