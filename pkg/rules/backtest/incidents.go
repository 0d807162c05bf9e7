package backtest

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/rules"
)

// ParseIncidents reads a CSV file with the column start, optionally the column end, and columns named after labels.
// Times are in RFC 3339 format. An incident without an end lasts an hour. An empty label value matches any alert.
func ParseIncidents(content []byte) (incidents []Incident, _ error) {
	rows, err := input.ParseCSV(content)
	if err != nil {
		return nil, err
	}
	if len(rows) == 0 {
		return nil, errors.New("the file is empty; expected a header such as start,end,node")
	}
	header, err := parseHeader(rows[0].Cells)
	if err != nil {
		return nil, fmt.Errorf("line %d: %w", rows[0].Line, err)
	}
	for _, row := range rows[1:] {
		in, err := parseIncident(header, row.Cells)
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", row.Line, err)
		}
		incidents = append(incidents, in)
	}
	return incidents, nil
}

// parseHeader returns the names of the columns. Those of labels keep their case, which matters, as in Hostname.
func parseHeader(cells []string) (names []string, _ error) {
	for _, name := range cells {
		if lower := strings.ToLower(name); lower == "start" || lower == "end" {
			name = lower
		}
		if name != "" && slices.Contains(names, name) {
			return nil, fmt.Errorf("two columns have the name %q; remove one", name)
		}
		names = append(names, name)
	}
	if !slices.Contains(names, "start") {
		return nil, fmt.Errorf("expected a header such as start,end,node, got the columns %.40q", cells)
	}
	return names, nil
}

func parseIncident(header, cells []string) (in Incident, _ error) {
	b := labels.NewBuilder(labels.EmptyLabels())
	times := map[string]*time.Time{"start": &in.Start, "end": &in.End}
	for i, name := range header {
		value, err := input.Name(cells[i])
		switch {
		case err != nil:
			return in, fmt.Errorf("%s: %w", name, err)
		case value == "" && name != "start":
		case name == "":
			return in, fmt.Errorf("column %d has the value %q, but no name in the header", i+1, value)
		case times[name] != nil:
			t, ok := input.Timestamp(value)
			if !ok {
				return in, fmt.Errorf("%s must be a time with its zone, such as 2026-01-31T14:00:00Z or "+
					"2026-01-31 15:00:00+01:00, got %q", name, value)
			}
			*times[name] = t.UTC()
		default:
			b.Set(name, value)
		}
	}
	in.Labels = b.Labels()
	if in.End.IsZero() {
		in.End = in.Start.Add(time.Hour)
	} else if in.End.Before(in.Start) {
		return in, errors.New("end is before start")
	}
	return in, nil
}

// matchColumns spells the labels of incidents as the firings do, so that the column Node means the label node. It
// returns the columns that no firing has as a label. An incident with a value in one of those can only be missed.
func matchColumns(incidents []Incident, firings []rules.Firing) (unknown []string) {
	if len(firings) == 0 { // Every incident has been missed, whatever its columns are.
		return nil
	}
	fired := map[string]bool{}
	for _, f := range firings {
		f.Labels.Range(func(l labels.Label) { fired[l.Name] = true })
	}
	names := slices.Sorted(maps.Keys(fired))
	for i, in := range incidents {
		b := labels.NewBuilder(in.Labels)
		in.Labels.Range(func(l labels.Label) {
			alike := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !strings.EqualFold(name, l.Name) })
			switch {
			case fired[l.Name]:
			case len(alike) == 1 && !in.Labels.Has(alike[0]):
				b.Del(l.Name).Set(alike[0], l.Value)
			case !slices.Contains(unknown, l.Name):
				unknown = append(unknown, l.Name)
			}
		})
		incidents[i].Labels = b.Labels()
	}
	return unknown
}
