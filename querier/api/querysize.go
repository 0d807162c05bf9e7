package api

import (
	"fmt"
	"math"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	v1 "github.com/prometheus/prometheus/web/api/v1"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

const (
	// maxSelectors limits the match[] selectors or remote read queries of a request. Each is a separate read on every
	// ingester.
	maxSelectors = 10_000
	// maxSearchBytes limits the search[] terms of a request. Fuzzy matching takes the product of two lengths per value.
	maxSearchBytes = 4 << 10
)

// dedupSelectors removes duplicate match[] parameters and limits their number.
func dedupSelectors(form url.Values) error {
	selectors := form["match[]"]
	if len(selectors) < 2 {
		return nil
	}
	slices.Sort(selectors) // the result is a union, so order is irrelevant
	selectors = slices.Compact(selectors)
	if len(selectors) > maxSelectors {
		return series.Errorf(series.Invalid, "invalid parameter %q: %d distinct selectors, limit is %d",
			"match[]", len(selectors), maxSelectors)
	}
	form["match[]"] = selectors
	return nil
}

// checkQueries rejects expressions that are too expensive to parse or, if format is set, to format. It reserves the
// memory that parsing takes.
func checkQueries(form url.Values, format bool, memory *budget.Budget) error {
	if n := len(strings.Join(form["search[]"], "")); n > maxSearchBytes {
		return series.Errorf(series.Invalid, "invalid parameter %q: %d bytes, limit is %d", "search[]", n, maxSearchBytes)
	}
	limiter := promparser.Limiter{Format: format, Reserve: memory.Reserve}
	for _, parameter := range []string{"query", "match[]", "match"} {
		for _, text := range form[parameter] {
			err := limiter.Check(text)
			if series.KindOf(err) == series.Invalid {
				return fmt.Errorf("invalid parameter %q: %w", parameter, err)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// checkReadRequest limits the queries and matchers of an encoded remote read request, because two bytes can decode into
// a hundred. It rejects malformed protobuf, some of which the decoder would accept.
func checkReadRequest(encoded []byte) error {
	// Field numbers in Prometheus' protobuf messages.
	const (
		queriesField  = 1 // ReadRequest.queries
		matchersField = 3 // Query.matchers
		hintsField    = 4 // Query.hints
		groupingField = 5 // ReadHints.grouping
	)
	var queries, matchers int
	countMatcher := func([]byte) error {
		matchers++
		return nil
	}
	// Grouping labels share the limit on matchers.
	countGrouping := func(hints []byte) error { return eachField(hints, groupingField, countMatcher) }
	countQuery := func(query []byte) error {
		queries++
		if err := eachField(query, matchersField, countMatcher); err != nil {
			return err
		}
		return eachField(query, hintsField, countGrouping)
	}

	err := eachField(encoded, queriesField, countQuery)
	switch {
	case err != nil:
		return series.Errorf(series.Invalid, "decode remote read request: %w", err)
	case queries > maxSelectors:
		return series.Errorf(series.Invalid, "remote read request has %d queries, limit is %d", queries, maxSelectors)
	case matchers > promparser.MaxMatchers:
		return series.Errorf(series.Invalid, "%d label matchers, limit is %d", matchers, promparser.MaxMatchers)
	}
	return nil
}

// eachField calls f with the content of each length-delimited field of a protobuf message that has the given number.
func eachField(message []byte, number protowire.Number, f func([]byte) error) error {
	for len(message) > 0 {
		n, typ, size := protowire.ConsumeField(message)
		if size < 0 {
			return protowire.ParseError(size)
		}
		if n == number && typ == protowire.BytesType {
			_, _, tagSize := protowire.ConsumeTag(message)
			content, _ := protowire.ConsumeBytes(message[tagSize:])
			if err := f(content); err != nil {
				return err
			}
		}
		message = message[size:]
	}
	return nil
}

// checkStep rejects steps that the engine would truncate to 0 ms. Prometheus' API does all other step validation.
func checkStep(form url.Values) error {
	step, err := strconv.ParseFloat(form.Get("step"), 64)
	if err == nil && step > 0 && step < .001 {
		return series.Errorf(series.Invalid, "invalid parameter %q: must be at least 1ms, got %gs", "step", step)
	}
	return nil
}

// The furthest that a time may be from 1970, in seconds. Prometheus' engine counts nanoseconds in an int64, which ends
// in the year 2262, and its other handlers count milliseconds.
const (
	maxEvaluationTime = math.MaxInt64 / 1_000_000_000
	maxSelectionTime  = math.MaxInt64/1000 - 1 // It is even, so a float64 holds it exactly.
)

// checkTimes rejects times beyond limit. Prometheus' handlers would let them overflow, and answer for another time.
// Malformed times are left to the handlers.
func checkTimes(form url.Values, limit float64) error {
	for _, name := range []string{"time", "start", "end"} {
		text := form.Get(name)
		if text == "" {
			continue
		}
		seconds, ok := parseSeconds(text)
		if !ok {
			continue
		}
		if math.IsNaN(seconds) || math.Abs(seconds) > limit {
			return series.Errorf(series.Invalid, "invalid parameter %q: %.40s is out of range; "+
				"times are in Unix seconds, and the limit is ±%.0f", name, text, limit)
		}
	}
	return nil
}

// parseSeconds returns the Unix seconds of a time in any of the forms that Prometheus accepts.
func parseSeconds(text string) (seconds float64, ok bool) {
	if seconds, err := strconv.ParseFloat(text, 64); err == nil {
		return seconds, true
	}
	if t, err := time.Parse(time.RFC3339Nano, text); err == nil {
		return float64(t.UnixMilli()) / 1000, true
	}
	// Prometheus' client sends these for an unbounded range. Their years are too long for time.Parse.
	for _, t := range []time.Time{v1.MinTime, v1.MaxTime} {
		if text == t.Format(time.RFC3339Nano) {
			return float64(t.Unix()), true
		}
	}
	return 0, false
}
