package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
)

// result is a parsed vector or matrix. In a list of series or label values, each element counts as one point.
type result struct {
	series      map[string][]point // by the JSON text of their labels
	annotations []string
}

type point struct{ t, v float64 }

// UnmarshalJSON parses [timestamp, "value"].
func (p *point) UnmarshalJSON(b []byte) (err error) {
	t, v, _ := bytes.Cut(b, []byte(","))
	p.t, err = strconv.ParseFloat(string(bytes.Trim(t, "[ ")), 64)
	if err != nil {
		return err
	}
	p.v, err = strconv.ParseFloat(string(bytes.Trim(v, `"] `)), 64)
	return err
}

func parseResult(body []byte) (*result, error) {
	var resp struct {
		Warnings, Infos []string
		Data            json.RawMessage
	}
	if err := json.Unmarshal(body, &resp); err != nil {
		return nil, fmt.Errorf("parse response: %w", err)
	}
	r := &result{series: map[string][]point{}, annotations: append(resp.Warnings, resp.Infos...)}
	slices.Sort(r.annotations)

	// The endpoints for series and label values return a list, and those for queries an object.
	var list []json.RawMessage
	if bytes.HasPrefix(resp.Data, []byte("[")) && json.Unmarshal(resp.Data, &list) == nil {
		for _, element := range list {
			r.series[string(element)] = []point{{v: 1}}
		}
		return r, nil
	}
	var data struct {
		Result []struct {
			Metric json.RawMessage
			Value  *point
			Values []point
		}
	}
	if err := json.Unmarshal(resp.Data, &data); err != nil {
		return nil, fmt.Errorf("parse response data: %w", err)
	}
	for _, s := range data.Result {
		if s.Value != nil {
			s.Values = append(s.Values, *s.Value)
		}
		r.series[string(s.Metric)] = s.Values
	}
	return r, nil
}

// summary returns the number of points and the sum of the magnitudes of the finite ones. It skips NaN, as MetricsQL
// does.
func (r *result) summary() (points int, magnitude float64) {
	for _, s := range r.series {
		for _, p := range s {
			if math.IsNaN(p.v) {
				continue
			}
			points++
			if !math.IsInf(p.v, 0) {
				magnitude += math.Abs(p.v)
			}
		}
	}
	return points, magnitude
}

// checker compares the responses of several stores to one request with the first.
type checker struct {
	first     *result
	firstKind string
}

// check describes what is suspicious about a response. Two builds of Varve must agree up to rounding. Other stores
// extrapolate, look back and keep metric names differently, so only the size of their results is compared.
func (c *checker) check(t *target, body []byte) (notes []string, err error) {
	r, err := parseResult(body)
	if err != nil {
		return nil, err
	}
	points, magnitude := r.summary()
	if c.first == nil {
		c.first = r
		c.firstKind = t.Kind
		if points == 0 {
			notes = append(notes, "no data")
		}
		return notes, nil
	}

	const tolerance = 0.25
	wantPoints, wantMagnitude := c.first.summary()
	same := within(float64(points), float64(wantPoints), tolerance) && within(magnitude, wantMagnitude, tolerance)
	if t.Kind == varveKind && c.firstKind == varveKind {
		same = maps.EqualFunc(r.series, c.first.series, samePoints)
		if !slices.Equal(r.annotations, c.first.annotations) {
			notes = append(notes, fmt.Sprintf("%s has the annotations %q, not %q", t.name, r.annotations, c.first.annotations))
		}
	}
	if !same {
		notes = append(notes, fmt.Sprintf("%s differs: %d points of total magnitude %g, not %d and %g",
			t.name, points, magnitude, wantPoints, wantMagnitude))
	}
	return notes, nil
}

func samePoints(a, b []point) bool {
	return slices.EqualFunc(a, b, func(p, q point) bool { return p.t == q.t && within(p.v, q.v, 1e-9) })
}

// within reports whether x and y are equal up to a relative tolerance. NaN equals NaN.
func within(x, y, tolerance float64) bool {
	if x == y || (math.IsNaN(x) && math.IsNaN(y)) {
		return true
	}
	return math.Abs(x-y)/max(math.Abs(x), math.Abs(y)) <= tolerance
}
