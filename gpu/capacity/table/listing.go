package table

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

// Listing says which rows of a list are wanted, and in which order.
type Listing struct {
	Sort        string // Empty for the list's own order.
	IsAscending bool
	Offset      int
	Words       []string // Of the search, in lower case.
}

// ParseListing reads the parameters sort, order, offset and search. It finds words as web/src/lib/search.ts does.
func ParseListing(params url.Values) (l Listing, err error) {
	direction := params.Get("order")
	if !slices.Contains([]string{"", "asc", "desc"}, direction) {
		return l, fmt.Errorf("order must be asc or desc, got %q", direction)
	}
	isSeparator := func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune("/(),", r) }
	words := strings.FieldsFunc(strings.ToLower(params.Get("search")), isSeparator)
	l = Listing{Sort: params.Get("sort"), IsAscending: direction == "asc", Words: words}
	if l.Offset, err = strconv.Atoi(cmp.Or(params.Get("offset"), "0")); err != nil || l.Offset < 0 {
		return l, fmt.Errorf("offset must be a number of rows, got %q", params.Get("offset"))
	}
	return l, nil
}

// Matches reports whether each word is in one of a row's texts. The word team=bio looks for "bio" only in the team.
func (l Listing) Matches(row Record) bool {
	isMissing := func(word string) bool {
		for name, cell := range row {
			text, _ := cell.(string)
			if text != "" && strings.Contains(strings.ToLower(text), strings.TrimPrefix(word, strings.ToLower(name)+"=")) {
				return false
			}
		}
		return true
	}
	return !slices.ContainsFunc(l.Words, isMissing)
}

// Page returns at most limit rows from offset on, or all of those if limit is 0.
func Page[Row any](rows []Row, offset, limit int) []Row {
	rows = rows[min(offset, len(rows)):]
	return rows[:min(cmp.Or(limit, len(rows)), len(rows))]
}

// Search drops the rows that lack any word of a listing.
func (t *Table) Search(l Listing) {
	if len(l.Words) > 0 {
		t.Rows = slices.DeleteFunc(t.Rows, func(row []any) bool { return !l.Matches(t.Record(row)) })
	}
}

// Sort orders the rows by the column at an index. Equal rows keep their order, so pages do not overlap.
func (t *Table) Sort(column int, isAscending bool) {
	slices.SortStableFunc(t.Rows, func(a, b []any) int { return compareCells(a[column], b[column], isAscending) })
}

// compareCells puts empty cells last in either direction.
func compareCells(a, b any, isAscending bool) int {
	switch lacksA, lacksB := a == nil || a == "", b == nil || b == ""; {
	case lacksA && !lacksB:
		return 1
	case lacksB && !lacksA:
		return -1
	case !isAscending:
		a, b = b, a
	}
	x, isNumber := a.(float64)
	if y, ok := b.(float64); ok && isNumber {
		return cmp.Compare(x, y)
	}
	return strings.Compare(strings.ToLower(fmt.Sprint(a)), strings.ToLower(fmt.Sprint(b)))
}
