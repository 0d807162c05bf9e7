package split

import (
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"unsafe"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser/posrange"
	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/querierpb"
	"github.com/varvedb/varve/querier/steps"
)

// timeCoder converts between timestamps and deltas of deltas.
type timeCoder struct{ last, delta int64 }

func (c *timeCoder) encode(t int64) int64 {
	prev := c.delta
	c.delta = t - c.last
	c.last = t
	return c.delta - prev
}

func (c *timeCoder) decode(encoded int64) int64 {
	c.delta += encoded
	c.last += c.delta
	return c.last
}

func encodeSeries(s promql.Series) *querierpb.Series {
	out := &querierpb.Series{
		Labels: series.AppendLabels(nil, s.Metric),
		Times:  make([]int64, 0, len(s.Floats)+len(s.Histograms)),
		Floats: make([]float64, 0, len(s.Floats)),
	}
	var times timeCoder
	for _, p := range s.Floats {
		out.Times = append(out.Times, times.encode(p.T))
		out.Floats = append(out.Floats, p.F)
	}
	var buf encoding.Encbuf
	for _, p := range s.Histograms {
		out.Times = append(out.Times, times.encode(p.T))
		record.EncodeFloatHistogram(&buf, p.H)
	}
	out.Histograms = buf.Get()
	return out
}

// decodedBytes returns the approximate memory that decodeSeries allocates for the series.
func decodedBytes(encoded []*querierpb.Series) int64 {
	const (
		seriesBytes    = int(unsafe.Sizeof(promql.Series{}))
		pointBytes     = int(unsafe.Sizeof(promql.FPoint{}))
		histogramBytes = int(unsafe.Sizeof(histogram.FloatHistogram{}))
	)
	size := 0
	for _, s := range encoded {
		size += seriesBytes + len(s.Labels) + pointBytes*len(s.Times)
		size += histogramBytes*max(0, len(s.Times)-len(s.Floats)) + len(s.Histograms)
	}
	return int64(size)
}

func decodeSeries(in *querierpb.Series, builder *labels.ScratchBuilder) (s promql.Series, err error) {
	if len(in.Floats) > len(in.Times) {
		return s, fmt.Errorf("%d values have %d timestamps", len(in.Floats), len(in.Times))
	}
	if len(in.Labels) > 0 { // Unlike a stored series, a result may have no labels.
		if err := series.LabelBytes(in.Labels).Validate(); err != nil {
			return s, err
		}
	}
	s.Metric = series.LabelBytes(in.Labels).Labels(builder)
	var times timeCoder
	if len(in.Floats) > 0 {
		s.Floats = make([]promql.FPoint, len(in.Floats))
	}
	for i, f := range in.Floats {
		s.Floats[i] = promql.FPoint{T: times.decode(in.Times[i]), F: f}
	}
	buf := encoding.Decbuf{B: in.Histograms}
	for _, t := range in.Times[len(in.Floats):] {
		if !fitsHistogram(buf) {
			return s, errors.New("truncated histogram")
		}
		h := &histogram.FloatHistogram{}
		record.DecodeFloatHistogram(&buf, h)
		s.Histograms = append(s.Histograms, promql.HPoint{T: times.decode(t), H: h})
	}
	return s, buf.Err()
}

// fitsHistogram reports whether buf holds all of its next histogram. Prometheus' decoder allocates the declared number
// of spans and buckets without checking.
func fitsHistogram(buf encoding.Decbuf) bool {
	buf.Byte()      // counter reset hint
	floatLists := 2 // positive and negative buckets
	if histogram.IsCustomBucketsSchema(int32(buf.Varint64())) {
		floatLists++ // bucket bounds
	}
	buf.Skip(4 * 8) // zero threshold, zero count, count and sum
	for range 2 {   // positive and negative spans
		for spans := buf.Uvarint64(); spans > 0 && buf.Err() == nil; spans-- {
			buf.Varint64()
			buf.Uvarint64()
		}
	}
	for range floatLists {
		length := min(buf.Uvarint64(), uint64(buf.Len())+1) // Capped, so that a huge length fails without overflowing.
		buf.Skip(8 * int(length))
	}
	return buf.Err() == nil
}

// encodeAnnotations encodes each annotation with two texts: Key, by which equal annotations are merged, and Text, which
// adds the position in the query. Key must be read first, because SetQuery changes what Error returns.
func encodeAnnotations(annos annotations.Annotations, query string) (out []*querierpb.Annotation) {
	for _, err := range annos {
		encoded := &querierpb.Annotation{
			Key:  []byte(err.Error()),
			Info: errors.Is(err, annotations.PromQLInfo), PromqlWarning: errors.Is(err, annotations.PromQLWarning),
			Alias: errors.Is(err, alias.ErrConverted),
		}
		if steps.IsSummary(err) {
			encoded.Occurrences = encodeOccurrences(err)
		}
		if a, ok := errors.AsType[steps.PromQLAnnotation](err); ok {
			a.SetQuery(query)
		}
		encoded.Text = []byte(err.Error())
		out = append(out, encoded)
	}
	return out
}

func decodeAnnotations(in []*querierpb.Annotation) (annos annotations.Annotations) {
	for _, a := range in {
		if o := a.GetOccurrences(); o != nil {
			annos.Add(decodeOccurrences(o, a.GetInfo()))
		} else {
			annos.Add(&remoteAnnotation{encoded: a})
		}
	}
	return annos
}

// remoteAnnotation is a steps.PromQLAnnotation from another querier.
type remoteAnnotation struct {
	encoded      *querierpb.Annotation
	showPosition bool
}

func (a *remoteAnnotation) Error() string {
	if a.showPosition {
		return string(a.encoded.GetText())
	}
	return string(a.encoded.GetKey())
}

func (a *remoteAnnotation) Unwrap() error {
	switch {
	case a.encoded.GetInfo():
		return annotations.PromQLInfo
	case a.encoded.GetPromqlWarning():
		return annotations.PromQLWarning
	}
	return nil
}

func (a *remoteAnnotation) Is(target error) bool {
	return target == alias.ErrConverted && a.encoded.GetAlias()
}
func (a *remoteAnnotation) SetQuery(query string) { a.showPosition = query != "" }
func (a *remoteAnnotation) Merge(error) error     { return a }

// encodeOccurrences returns the details of an annotation for which steps.IsSummary is true. They must be merged across
// pieces, and Prometheus offers no way to read them other than reflection.
func encodeOccurrences(err error) *querierpb.Occurrences {
	field := reflect.ValueOf(err).Elem().FieldByName
	position := field("PositionRange").Interface().(posrange.PositionRange)
	o := &querierpb.Occurrences{
		PositionStart: int64(position.Start), PositionEnd: int64(position.End), Count: field("count").Int(),
	}
	if errors.Is(err, annotations.StartTimeOverlapWarning) {
		o.MetricName = []byte(field("metricName").String())
		return o
	}
	_, quoted, _ := strings.Cut(errors.Unwrap(err).Error(), " for metric name ")
	name, _ := strconv.Unquote(quoted) // empty if there is no name
	o.MetricName = []byte(name)
	o.MinTime, o.MaxTime = field("minTs").Int(), field("maxTs").Int()
	o.MinBucket, o.MaxBucket = field("minBucket").Float(), field("maxBucket").Float()
	o.MaxDiff = field("maxDiff").Float()
	o.Count++ // Prometheus counts the occurrences of this annotation from 0.
	return o
}

// decodeOccurrences is the inverse of encodeOccurrences. info tells the two kinds of annotation apart.
func decodeOccurrences(o *querierpb.Occurrences, info bool) error {
	name := string(o.MetricName)
	position := posrange.PositionRange{Start: posrange.Pos(o.PositionStart), End: posrange.Pos(o.PositionEnd)}
	one := func(t int64) error {
		if !info {
			return annotations.NewStartTimeOverlapWarning(name, position)
		}
		return annotations.NewHistogramQuantileForcedMonotonicityInfo(name, position, t, o.MinBucket, o.MaxBucket, o.MaxDiff)
	}
	// Only merging raises the count, so the other occurrences are added in powers of two. Merging power with itself
	// doubles its count.
	sum, power := one(o.MinTime), one(o.MaxTime)
	for n := o.Count - 1; n > 0; n >>= 1 {
		a, _ := errors.AsType[steps.PromQLAnnotation](power)
		if n&1 == 1 {
			sum = a.Merge(sum)
		}
		power = a.Merge(power)
	}
	return sum
}
