package source

import (
	"cmp"
	"slices"
	"strings"
)

// The stages compare the rows of one subject in pairs: those of a GPU, a node, a workload or a scrape target. A runaway
// label can give a subject any number of rows, so their number is bounded first. A step then costs no more than reading
// and sorting the series.

// maxSubjectRows is how many rows of one read a node, a workload or a scrape target may have. Subjects with the same
// name in different clusters count as one.
const maxSubjectRows = 1024

// SortRows orders the rows of each read by their labels, so that results do not depend on the order of a scan. The rows
// of a read must be next to each other.
func SortRows(rows []*Row) { LimitRows(rows, len(rows)) }

// LimitRows is like SortRows, but keeps at most limit rows of each read, and reuses the array of rows. It prefers large
// values, which are the faults, the activity and the later times.
//
// It keeps all requests, because a node can have thousands for pods that have ended. They must be handled in linear
// time.
func LimitRows(rows []*Row, limit int) []*Row {
	if len(rows) <= 1 {
		return rows
	}
	kept := rows[:0]
	for rest := rows; len(rest) > 0; {
		n := 1
		for n < len(rest) && rest[n].Read == rest[0].Read {
			n++
		}
		ofRead := rest[:n]
		rest = rest[n:]
		if n > limit && ofRead[0].Field != FieldRequest {
			slices.SortFunc(ofRead, func(a, b *Row) int { return cmp.Or(cmp.Compare(b.Value, a.Value), byLabels(a, b)) })
			ofRead = ofRead[:limit]
		}
		slices.SortFunc(ofRead, byLabels)
		kept = append(kept, ofRead...)
	}
	clear(rows[len(kept):]) // A row behind the end would keep the table of its read alive.
	return kept
}

func byLabels(a, b *Row) int { return strings.Compare(a.key, b.key) }

// limitIndex calls LimitRows for each subject of an index.
func limitIndex[K comparable](index map[K][]*Row) {
	for subject, rows := range index {
		if kept := LimitRows(rows, maxSubjectRows); len(kept) < len(rows) {
			index[subject] = kept
		}
	}
}
