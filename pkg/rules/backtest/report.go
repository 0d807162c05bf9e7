// Package backtest summarizes the firings of a backtest, which replays alerting rules over stored samples, and scores
// them against known incidents.
package backtest

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// Report is the result of a backtest.
type Report struct {
	Start  time.Time `json:"start"`
	End    time.Time `json:"end"`
	Alerts []*Alert  `json:"alerts"`
	// Incidents is nil unless the report has been scored.
	Incidents []Incident `json:"incidents,omitzero"`
}

func (r *Report) isScored() bool { return r.Incidents != nil }

// Alert summarizes the firings of the rules with one name.
type Alert struct {
	Name    string         `json:"name"`
	Firings []rules.Firing `json:"firings"`
	// Seconds is the total duration of the firings.
	Seconds float64 `json:"seconds"`
	// PerWeek is the number of firings in an average week.
	PerWeek float64 `json:"notificationsPerWeek"`
	// Hits counts the incidents that the alert detected, and FalseAlarms the firings that belong to no incident.
	Hits        int `json:"hits"`
	FalseAlarms int `json:"falseAlarms"`
}

// Incident is a known failure. An alert matches an incident if the alert has all of the incident's labels.
type Incident struct {
	Start  time.Time     `json:"start"`
	End    time.Time     `json:"end"`
	Labels labels.Labels `json:"labels"`

	// DetectedBy names the first alert that fired, if any. LeadSeconds is negative if it fired after the start.
	DetectedBy  string  `json:"detectedBy,omitempty"`
	LeadSeconds float64 `json:"leadSeconds"`
}

// NewReport groups firings, which must be sorted by start time, by the names of their alerts.
func NewReport(start, end time.Time, names []string, firings []rules.Firing) *Report {
	r := &Report{Start: start, End: end}
	for _, name := range names {
		a := &Alert{Name: name, Firings: []rules.Firing{}}
		for _, f := range firings {
			if f.Labels.Get(model.AlertNameLabel) == name {
				a.Firings = append(a.Firings, f)
				a.Seconds += f.End.Sub(f.Start).Seconds()
			}
		}
		a.PerWeek = float64(len(a.Firings)) * 7 * 24 / max(end.Sub(start), time.Second).Hours()
		r.Alerts = append(r.Alerts, a)
	}
	return r
}

// Score matches the firings with the incidents that overlap the report's time range. A firing detects an incident if it
// starts during the incident, or up to maxLead before it. One that started earlier would not have told anyone.
// Score returns the columns that are not a label of any firing.
func (r *Report) Score(incidents []Incident, maxLead time.Duration) (unknownColumns []string) {
	// The copy is never nil, because nil means that the report has not been scored.
	r.Incidents = slices.DeleteFunc(append([]Incident{}, incidents...), func(in Incident) bool {
		return in.End.Before(r.Start) || in.Start.After(r.End)
	})
	var firings []rules.Firing
	for _, a := range r.Alerts {
		firings = append(firings, a.Firings...)
	}
	unknownColumns = matchColumns(r.Incidents, firings)
	for _, a := range r.Alerts {
		detected := map[int]bool{}
		for _, f := range a.Firings {
			explained := false
			for i := range r.Incidents {
				in := &r.Incidents[i]
				if !in.matches(f.Labels) || f.Start.Before(in.Start.Add(-maxLead)) || f.Start.After(in.End) {
					continue
				}
				if lead := in.Start.Sub(f.Start).Seconds(); in.DetectedBy == "" || lead > in.LeadSeconds {
					in.DetectedBy = a.Name
					in.LeadSeconds = lead
				}
				explained = true
				detected[i] = true
			}
			if !explained {
				a.FalseAlarms++
			}
		}
		a.Hits = len(detected)
	}
	return unknownColumns
}

func (in *Incident) matches(alert labels.Labels) bool {
	matches := true
	in.Labels.Range(func(l labels.Label) { matches = matches && alert.Get(l.Name) == l.Value })
	return matches
}

const timeFormat = "2006-01-02 15:04"

// Print writes the report as text, with up to n firings for each alert.
func (r *Report) Print(out io.Writer, n int) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "Backtest from %s to %s UTC\n", r.Start.Format(timeFormat), r.End.Format(timeFormat))
	for _, a := range r.Alerts {
		a.printFirings(w, n)
	}
	row := func(cells ...any) {
		if !r.isScored() {
			cells = cells[:4] // Only a scored report has hits and false alarms.
		}
		fmt.Fprintf(w, strings.Repeat("%v\t", len(cells)-1)+"%v\n", cells...)
	}
	fmt.Fprintln(w)
	row("ALERT", "FIRINGS", "PER WEEK", "TIME FIRING", "HITS", "FALSE ALARMS")
	total := 0
	perWeek := 0.0
	falseAlarms := 0
	for _, a := range r.Alerts {
		row(a.Name, len(a.Firings), fmt.Sprintf("%.1f", a.PerWeek), duration(a.Seconds), a.Hits, a.FalseAlarms)
		total += len(a.Firings)
		perWeek += a.PerWeek
		falseAlarms += a.FalseAlarms
	}
	fmt.Fprintf(w, "\nFirings: %d, or %.1f notifications a week before Alertmanager groups them.\n", total, perWeek)
	if r.isScored() {
		hits := r.printIncidents(w)
		fmt.Fprintf(w, "\nIncidents in the time range: %d found, %d missed. False alarms: %d.\n",
			hits, len(r.Incidents)-hits, falseAlarms)
	}
	return w.Flush()
}

func (a *Alert) printFirings(w io.Writer, n int) {
	if len(a.Firings) == 0 || n <= 0 {
		return
	}
	fmt.Fprintf(w, "\n%s\n", a.Name)
	for _, f := range a.Firings[:min(n, len(a.Firings))] {
		length := duration(f.End.Sub(f.Start).Seconds())
		if f.Ongoing {
			length += ", ongoing"
		}
		ls := rules.WithoutLabels(f.Labels, model.AlertNameLabel)
		fmt.Fprintf(w, "  %s\t%s\t%s\n", f.Start.Format(timeFormat), length, ls)
	}
	if more := len(a.Firings) - n; more > 0 {
		fmt.Fprintf(w, "  and %d more\n", more)
	}
}

func (r *Report) printIncidents(w io.Writer) (hits int) {
	fmt.Fprintln(w, "\nINCIDENT\tLABELS\tFIRST ALERT\tLEAD TIME")
	for _, in := range r.Incidents {
		result := "missed\t-"
		if in.DetectedBy != "" {
			hits++
			result = in.DetectedBy + "\t" + duration(in.LeadSeconds) + " before"
			if in.LeadSeconds <= 0 {
				result = in.DetectedBy + "\t" + duration(-in.LeadSeconds) + " after"
			}
		}
		fmt.Fprintf(w, "%s\t%s\t%s\n", in.Start.UTC().Format(timeFormat), in.Labels, result)
	}
	return hits
}

func duration(seconds float64) string {
	return model.Duration(time.Duration(seconds) * time.Second).String()
}
