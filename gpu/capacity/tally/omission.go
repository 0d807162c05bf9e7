package tally

import (
	"fmt"
	"time"

	"github.com/varvedb/varve/blocks/block"
)

// Omission is a time range in which the ledger was due to be recomputed, but has been left as it is.
type Omission struct {
	block.TimeRange
	Reason string // It completes "because".
}

// DescribeOmissions returns a note for each reason for which the ledger lacks a recomputation within a span.
func DescribeOmissions(all []Omission, within Span) (notes []string) {
	span := block.TimeRange{From: within.Start.UnixMilli(), To: within.End.UnixMilli()}
	var reasons []string
	extents := map[string]block.TimeRange{}
	for _, o := range all {
		if !o.Overlaps(span) {
			continue
		}
		extent, ok := extents[o.Reason]
		if !ok {
			reasons = append(reasons, o.Reason)
			extent = o.TimeRange
		}
		extents[o.Reason] = block.TimeRange{From: min(extent.From, o.From), To: max(extent.To, o.To)}
	}
	format := func(t int64) string { return time.UnixMilli(t).In(within.Start.Location()).Format(TimeFormat) }
	for _, reason := range reasons {
		extent := extents[reason].Intersect(span)
		notes = append(notes, fmt.Sprintf("Bills may lack late samples, missed steps or verdicts between %s and %s, "+
			"because %s. See varve gpu doctor.", format(extent.From), format(extent.To), reason))
	}
	return notes
}
