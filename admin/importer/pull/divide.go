package pull

import (
	"context"
	"encoding/json"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/httpapi"
)

// part is what one request asks for.
type part struct {
	selector block.Selector
	span     int64 // The longest time range of one request, in milliseconds.
}

const minSpan = int64(time.Minute / time.Millisecond)

// divide returns smaller parts that together replace p, or none if there are none. It prefers fewer series to less
// time, because that helps with every limit on size, and the server then reads each chunk only once.
func (c *Client) divide(ctx context.Context, p part, tr block.TimeRange) ([]part, error) {
	// The probe asks for a metric that does not exist, so its failure cannot be due to the number of series.
	err := c.probe(ctx, patientAttempts, block.TimeRange{From: tr.From, To: min(tr.To, tr.From+p.span)})
	if isTransient(err) { // The server is down, or cannot read this time range.
		return nil, nil
	}
	if err != nil { // It rejects this time range even without any series.
		return p.shorten(), nil
	}
	for _, label := range []string{"__name__", "instance", "pod"} {
		values, err := c.labelValues(ctx, label, tr)
		if isTransient(err) { // A server that only refuses to list values may still accept a shorter span.
			return nil, fmt.Errorf("list the values of %s: %w", label, err)
		}
		if halves := p.halve(label, values); halves != nil {
			return halves, nil
		}
	}
	return p.shorten(), nil
}

func (p part) shorten() []part {
	if p.span <= minSpan {
		return nil
	}
	return []part{{selector: p.selector, span: p.span / 2}}
}

// labelValues sends no selector, because servers apply their limit on series to that too.
func (c *Client) labelValues(ctx context.Context, label string, tr block.TimeRange) ([]string, error) {
	var resp httpapi.Response[[]string]
	err := c.retry(ctx, patientAttempts, func(ctx context.Context) error {
		params := url.Values{"start": {secondBefore(tr.From)}, "end": {secondAfter(tr.To)}}
		body, err := c.send(ctx, request{endpoint: "label/" + label + "/values", params: params})
		if err != nil {
			return err
		}
		defer body.Close()
		return json.NewDecoder(body).Decode(&resp)
	})
	return resp.Data, err
}

// halve divides p at the median of the values that it can have for a label. It returns nil if there are fewer than two.
// One half is the negation of the other, so no series is lost if values is incomplete, or at other times.
func (p part) halve(label string, values []string) []part {
	values = slices.DeleteFunc(values, func(v string) bool {
		return slices.ContainsFunc(p.selector, func(m *labels.Matcher) bool { return m.Name == label && !m.Matches(v) })
	})
	slices.Sort(values)
	values = slices.Compact(values)
	if len(values) < 2 {
		return nil
	}
	var halves []part
	for _, kind := range []labels.MatchType{labels.MatchNotRegexp, labels.MatchRegexp} {
		m, err := labels.NewMatcher(kind, label, atLeast(values[len(values)/2]))
		if err != nil { // The value is too long for a regular expression.
			return nil
		}
		halves = append(halves, part{selector: append(slices.Clip(p.selector), m), span: p.span})
	}
	return halves
}

// atLeast returns a regular expression for the strings that do not sort before s. Unlike a list of values, it stays
// within the length that servers allow for a query.
//
// For "go", it matches a first character after "g", or else "g" followed by a match of atLeast("o").
func atLeast(s string) string {
	pattern := ".*"
	for _, r := range slices.Backward([]rune(s)) {
		pattern = fmt.Sprintf(`[^\x00-\x{%x}].*|%s(?:%s)`, r, regexp.QuoteMeta(string(r)), pattern)
	}
	return pattern
}
