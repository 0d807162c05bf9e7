package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
)

// queryData is the parsed response to a query that returns a vector or a matrix.
type queryData struct {
	series      map[string][]point // by the JSON text of their labels
	annotations []string
}

type point struct{ t, v float64 }

// UnmarshalJSON parses [timestamp, "value"].
func (p *point) UnmarshalJSON(b []byte) (err error) {
	t, v, _ := bytes.Cut(b, []byte(","))
	if p.t, err = strconv.ParseFloat(string(bytes.Trim(t, "[ ")), 64); err == nil {
		p.v, err = strconv.ParseFloat(string(bytes.Trim(v, `"] `)), 64)
	}
	return err
}

func parseResult(body []byte) (*queryData, error) {
	var resp struct {
		Warnings, Infos []string
		Data            struct {
			Result []struct {
				Metric json.RawMessage
				Value  *point
				Values []point
			}
		}
	}
	if err := json.Unmarshal(body, &resp); err != nil {
		return nil, fmt.Errorf("parse response: %w", err)
	}
	r := &queryData{series: map[string][]point{}, annotations: append(resp.Warnings, resp.Infos...)}
	slices.Sort(r.annotations)
	for _, s := range resp.Data.Result {
		if s.Value != nil {
			s.Values = append(s.Values, *s.Value)
		}
		r.series[string(s.Metric)] = s.Values
	}
	return r, nil
}

// summary returns the number of points and the sum of the magnitudes of the finite ones. It skips NaN, as MetricsQL
// does.
func (r *queryData) summary() (points int, magnitude float64) {
	for _, s := range r.series {
		for _, p := range s {
			if math.IsNaN(p.v) {
				continue
			}
			if points++; !math.IsInf(p.v, 0) {
				magnitude += math.Abs(p.v)
			}
		}
	}
	return points, magnitude
}

// checkResults describes what is suspicious about Varve's result. Two builds of Varve must agree up to rounding. The
// peer extrapolates, looks back and keeps metric names differently, so only the size of its result is compared.
func checkResults(results [numStores]*queryData, exact bool) (notes []string) {
	r := results[varveStore]
	points, magnitude := r.summary()
	if points == 0 {
		notes = append(notes, "no data")
	}
	if exact && slices.ContainsFunc(r.annotations, func(a string) bool {
		return strings.Contains(a, "estimated") || strings.Contains(a, "rounded") || strings.Contains(a, "widened") ||
			strings.Contains(a, "needs raw samples")
	}) {
		notes = append(notes, "Varve approximated")
	}
	if peer := results[peerStore]; peer != nil {
		const tolerance = 0.25
		n, m := peer.summary()
		if !within(float64(points), float64(n), tolerance) || !within(magnitude, m, tolerance) {
			notes = append(notes, fmt.Sprintf("%d points of total magnitude %.3g, but the peer has %d and %.3g",
				points, magnitude, n, m))
		}
	}
	if base := results[baselineStore]; base != nil {
		if !maps.EqualFunc(r.series, base.series, samePoints) {
			n, m := base.summary()
			notes = append(notes, fmt.Sprintf(
				"values differ from the baseline's (%d and %d points of total magnitude %g and %g)", points, n, magnitude, m))
		}
		if !slices.Equal(r.annotations, base.annotations) {
			notes = append(notes, fmt.Sprintf("annotations %q, but the baseline has %q", r.annotations, base.annotations))
		}
	}
	return notes
}

func samePoints(a, b []point) bool {
	return slices.EqualFunc(a, b, func(p, q point) bool { return p.t == q.t && within(p.v, q.v, 1e-9) })
}

// within reports whether x and y are equal up to a relative tolerance. NaN equals NaN.
func within(x, y, tolerance float64) bool {
	return x == y || math.IsNaN(x) && math.IsNaN(y) || math.Abs(x-y)/max(math.Abs(x), math.Abs(y)) <= tolerance
}
