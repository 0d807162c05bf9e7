package capacity

import (
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
)

// parseRange sets Start, End and AsOf from the parameters range, start and end.
func parseRange(params url.Values, book *billing.Book) error {
	name := params.Get("range")
	length, durationErr := model.ParseDuration(name)
	isDuration := durationErr == nil
	endConflicts := params.Get("end") != "" && !isDuration
	if name != "" && (params.Get("start") != "" || endConflicts) {
		return errors.New("range cannot be combined with start, nor with end unless it is a duration")
	}

	// A month such as 2026-11 becomes a date with this suffix.
	firstDay, monthErr := tally.ParseDate(name+"-01", book.Now.Location())
	quarter, isQuarter := parseQuarter(name, book.Now.Location())
	switch {
	case monthErr == nil:
		book.SetPeriod(firstDay, "month")
	case isQuarter:
		book.SetPeriod(quarter, "quarter")
	case name != "" && !isDuration:
		if err := parseRelativeRange(name, book); err != nil {
			return err
		}
	default:
		if err := parseBounds(params, book, time.Duration(length)); err != nil {
			return err
		}
	}

	if params.Get("start") == "" && book.Start.After(book.Now) {
		return errors.New("the time range is in the future")
	}
	if book.End.After(book.Now) {
		book.End = book.Now
	}
	if !book.Start.Before(book.End) || book.End.Sub(book.Start) > tally.MaxLength {
		return fmt.Errorf("start must be in the past and before end, by at most %s", model.Duration(tally.MaxLength))
	}
	book.Start = tally.HourStart(book.Start)
	book.End = tally.HourEnd(book.End)
	book.AsOf = book.Now
	if params.Get("end") != "" && book.End.Before(book.Now) {
		book.AsOf = book.End
	}
	return nil
}

// namesMonths reports whether a range is a month, a quarter or a year.
var namesMonths = regexp.MustCompile(`^(\d{4}|this|last)-(\d\d|[Qq]\d|month|quarter|year)$`).MatchString

// parseRelativeRange reads a range such as this-week or last-month.
func parseRelativeRange(name string, book *billing.Book) error {
	which, period, _ := strings.Cut(name, "-")
	isPeriod := slices.Contains([]string{"day", "week", "month", "quarter", "year"}, period)
	if (which != "this" && which != "last") || !isPeriod {
		return fmt.Errorf("range must be a duration such as 7d, a month such as 2026-11, a quarter such as 2026-Q4, or "+
			"this- or last- followed by day, week, month, quarter or year, got %q", name)
	}
	within := book.Now
	if which == "last" {
		within = tally.PeriodStart(book.Now, period).Add(-time.Hour)
	}
	book.SetPeriod(within, period)
	return nil
}

// parseQuarter returns the first day of a quarter such as 2026-Q4.
func parseQuarter(name string, location *time.Location) (time.Time, bool) {
	year, number, _ := strings.Cut(strings.ToUpper(name), "-Q")
	firstMonths := map[string]string{"1": "01", "2": "04", "3": "07", "4": "10"}
	firstDay, err := tally.ParseDate(year+"-"+firstMonths[number]+"-01", location)
	return firstDay, err == nil
}

// parseBounds reads start and end. length is the value of the parameter range, if that is set.
func parseBounds(params url.Values, book *billing.Book, length time.Duration) (err error) {
	if book.End, err = parseTime(params, "end", book.Now, book.Now); err != nil {
		return err
	}
	defaultStart := tally.PeriodStart(book.End, "day").AddDate(0, 0, -30)
	if params.Get("range") != "" {
		defaultStart = book.End.Add(-length)
	}
	book.Start, err = parseTime(params, "start", book.Now, defaultStart)
	return err
}

// parseTime is like cliutil.ParseTime, but a date is one in the time zone of now.
func parseTime(params url.Values, name string, now, defaultTime time.Time) (time.Time, error) {
	text, location := params.Get(name), now.Location()
	if date, err := tally.ParseDate(text, location); err == nil {
		return date, nil
	}
	ms, err := cliutil.ParseTime(text, now, defaultTime.UnixMilli())
	if err != nil {
		return defaultTime, fmt.Errorf("%s: %w", name, err)
	}
	return time.UnixMilli(ms).In(location), nil
}
