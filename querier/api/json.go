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
			data.Stats, s.sender.result = s.QueryStats, r
			return nil, nil
		}
	case []labels.Labels:
		return encodeSeries(*r, data)
	}
	return c.JSONCodec.Encode(r)
}

// splitEnvelope encodes r, which must have an empty array under key, and splits the text inside that array.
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

	envelope, data := *r, *r.Data.(*v1.QueryData)
	result := data.Result
	envelope.Data, data.Result = &data, promql.Matrix{}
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
	e.flush(0)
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

// flush writes the buffer if it has at least size bytes. It reports whether all writes have succeeded.
func (e *encoder) flush(size int) bool {
	if len(e.buf) >= size && e.err == nil {
		_, e.err = e.w.Write(e.buf)
		e.buf = e.buf[:0]
	}
	return e.err == nil
}

func (e *encoder) matrix(result promql.Matrix) {
	for i, s := range result {
		e.metric(i, s.Metric)
		if len(s.Floats) > 0 {
			e.buf = append(e.buf, `,"values":[`...)
			for _, p := range s.Floats {
				if len(e.buf) >= writeSize && !e.flush(0) {
					return
				}
				e.buf = append(e.appendPoint(e.buf, p.T, p.F), ',')
			}
			e.buf[len(e.buf)-1] = ']'
		}
		if len(s.Histograms) > 0 {
			e.buf = append(e.buf, `,"histograms":[`...)
			for points := range slices.Chunk(s.Histograms, 16) {
				if !e.flush(writeSize) {
					return
				}
				e.elements(points)
				e.buf = append(e.buf, ',')
			}
			e.buf[len(e.buf)-1] = ']'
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
			e.buf = e.appendPoint(append(e.buf, `,"value":`...), s.T, s.F)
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
	e.buf = append(e.buf, text[bytes.IndexByte(text, '[')+1:bytes.LastIndexByte(text, ']')]...)
}

// metric opens the JSON object for the result at index and appends its labels.
func (e *encoder) metric(index int, ls labels.Labels) {
	if index > 0 {
		e.buf = append(e.buf, ',')
	}
	e.buf = appendLabels(append(e.buf, `{"metric":`...), ls)
}

func appendLabels(b []byte, ls labels.Labels) []byte {
	b = append(b, '{')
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
func (e *encoder) appendPoint(b []byte, t int64, v float64) []byte {
	// Fibonacci hashing spreads evenly spaced timestamps with few collisions.
	cached := &e.timestamps[uint64(t)*0x9E3779B97F4A7C15>>(64-timestampCacheBits)]
	if cached.t == t && cached.size > 0 {
		b = append(b, cached.text[:cached.size]...)
	} else {
		start := len(b)
		if b = append(appendTimestamp(append(b, '['), t), ',', '"'); len(b)-start <= len(cached.text) {
			cached.t, cached.size = t, uint8(copy(cached.text[:], b[start:]))
		}
	}
	return append(appendValue(b, v), '"', ']')
}

func appendTimestamp(b []byte, t int64) []byte {
	if t < 0 {
		b, t = append(b, '-'), -t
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
	if n := int64(v); abs < 1e15 && float64(n) == v && (n != 0 || !math.Signbit(v)) { // a whole number other than -0
		return strconv.AppendInt(b, n, 10)
	}
	// Sensors report few decimals. No two decimals of up to 15 digits parse as the same float, so this is the shortest.
	if n := uint64(abs*1000 + .5); abs < 1e12 && n != 0 && float64(n)/1000 == abs {
		if v < 0 {
			b = append(b, '-')
		}
		b = append(strconv.AppendUint(b, n/1000, 10), '.', byte('0'+n/100%10), byte('0'+n/10%10), byte('0'+n%10))
		for b[len(b)-1] == '0' {
			b = b[:len(b)-1]
		}
		return b
	}
	if abs != 0 && (abs < 1e-6 || abs >= 1e21) { // the same thresholds as in Prometheus
		return strconv.AppendFloat(b, v, 'e', -1, 64)
	}
	return strconv.AppendFloat(b, v, 'f', -1, 64)
}
