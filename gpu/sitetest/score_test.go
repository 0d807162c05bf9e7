package sitetest

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/simulator/site"
)

const (
	minute = int64(60_000)
	hour   = 60 * minute

	// timeError is how late the model may date an event: Slurm's list is up to a minute old when it is scraped, that
	// scrape may fail, and the next step is up to a minute away.
	timeError = 3 * step
	// earlyStart is how long before a node's death its last sample may be, which dates the failure.
	earlyStart = 2 * site.ScrapeInterval
	// maxBillError allows for the steps to which the ledger rounds the start and the end of each job.
	maxBillError = 0.005
)

// findings holds descriptions of differences from the truth, by their kind.
type findings map[string][]string

func (f findings) add(kind, format string, args ...any) {
	f[kind] = append(f[kind], fmt.Sprintf(format, args...))
}

func (f findings) String() string {
	if len(f) == 0 {
		return "none"
	}
	var counts []string
	for _, kind := range slices.Sorted(maps.Keys(f)) {
		counts = append(counts, fmt.Sprint(len(f[kind]), " ", kind))
	}
	return strings.Join(counts, ", ")
}

// fail reports the first findings of each kind as errors.
func (f findings) fail(t *testing.T) {
	t.Helper()
	for _, kind := range slices.Sorted(maps.Keys(f)) {
		for _, description := range f[kind][:min(len(f[kind]), 5)] {
			t.Errorf("%s: %s", kind, description)
		}
	}
}

// score compares an account with the truth. It tolerates a difference only for a reason that lies in the truth.
type score struct {
	isBlind bool // Varve has no metrics of the scheduler.
	// unnoticedHours is what teams may be overcharged in all for dead nodes that the scheduler still reports as ready.
	unnoticedHours float64

	wrong, tolerated findings
	// The largest errors: in milliseconds, and as a share of a team's bill.
	startError, durationError int64
	billError                 float64
	lostHours, trueLostHours  float64
}

func newScore() *score { return &score{wrong: findings{}, tolerated: findings{}} }

// note adds a difference, which is wrong unless it has an excuse.
func (s *score) note(kind, excuse, description string) {
	if excuse == "" {
		s.wrong.add(kind, "%s", description)
		return
	}
	s.tolerated.add(fmt.Sprintf("%s (%s)", kind, excuse), "%s", description)
}

// excuseMissed returns why a failure need not be listed, or "".
func (s *score) excuseMissed(f site.Failure) string {
	isOnlySilence := f.Cause == site.Crash || f.Cause == site.PowerCut || f.Cause == site.SpotNode
	switch {
	case f.To-f.From < 3*step:
		return "shorter than three steps"
	case s.isBlind && f.Cause == site.LostEpilog:
		return "only slurmd was down"
	case s.isBlind && isOnlySilence && !f.HasWitness:
		return "no sign but silence"
	}
	return ""
}

// match is a true failure and its row.
type match struct {
	want site.Failure
	got  listedFailure
}

func (m match) String() string { return describe(m.want) + "; listed " + m.got.String() }

func (l listedFailure) String() string {
	return fmt.Sprintf("%q on %q, %s, %.2f h lost", l.reasons, l.node, describeSpan(l.Span), l.lostHours)
}

func describe(f site.Failure) string {
	return fmt.Sprintf("%s on %s, %s, %.2f h down and %.2f blocked",
		f.Cause, f.Node, describeSpan(f.Span), f.DownHours, f.BlockedHours)
}

func describeSpan(s site.Span) string {
	return time.UnixMilli(s.From).UTC().Format(time.Stamp) + " to " + time.UnixMilli(s.To).UTC().Format(time.Stamp)
}

func abs(v int64) int64 { return max(v, -v) }

// compareFailures gives each row to the first failure of its node that it overlaps.
func (s *score) compareFailures(truth []site.Failure, listed []listedFailure) {
	var matches []match
	unmatched := slices.Clone(listed)
	slices.SortFunc(unmatched, func(a, b listedFailure) int { return int(a.From - b.From) })
	for _, f := range truth {
		if f.Cause == site.LinkFault {
			unmatched = s.joinLinkFault(f, unmatched)
		}
		isSame := func(l listedFailure) bool { return l.node == f.Node && l.Overlaps(f.Span) }
		i := slices.IndexFunc(unmatched, isSame)
		if i < 0 {
			s.note("missed", s.excuseMissed(f), describe(f))
			continue
		}
		matches = append(matches, match{f, unmatched[i]})
		if slices.ContainsFunc(unmatched[i+1:], isSame) {
			s.note("repeated", "", describe(f))
		}
		unmatched = slices.DeleteFunc(unmatched, isSame)
	}
	for _, l := range unmatched {
		s.note("invented", "", l.String())
	}
	for i, m := range matches {
		s.compareTimes(m)
		s.compareIncidents(m, matches[:i])
	}
	if !s.isBlind { // Only a scheduler says which GPUs are out of service.
		s.compareLosses(matches)
	}
}

// joinLinkFault makes one row of the two that a rack's link fault has. While the job hangs, all of its nodes show
// errors, so the first row names no node. The second is the repair. They must be one incident, and add up to the truth.
func (s *score) joinLinkFault(f site.Failure, rows []listedFailure) []listedFailure {
	hang := slices.IndexFunc(rows, func(l listedFailure) bool { return l.node == "" && abs(l.From-f.From) <= timeError })
	if hang < 0 {
		return rows
	}
	repair := slices.IndexFunc(rows, func(l listedFailure) bool { return l.node == f.Node && l.Overlaps(f.Span) })
	if s.isBlind { // Only the scheduler shows the repair.
		rows[hang].node = f.Node
		return rows
	}
	if repair < 0 || rows[hang].incident != rows[repair].incident {
		return rows
	}
	s.note("split", "hang and repair of a rack's link fault", describe(f))
	rows[repair].lostHours += rows[hang].lostHours
	return slices.Delete(rows, hang, hang+1)
}

func (s *score) compareTimes(m match) {
	startError := abs(m.got.From - m.want.From)
	s.startError = max(s.startError, startError)
	if startError > timeError {
		s.note("start", "", m.String())
	}
	if s.isBlind { // Only a scheduler says when a node is back in service.
		return
	}
	// If the node is in service before its exporter is back, either moment is a fair end.
	end := m.want.From + m.got.To - m.got.From
	durationError := max(m.want.To-end, end-m.want.ReportsAt)
	s.durationError = max(s.durationError, durationError)
	if durationError > timeError+earlyStart {
		s.note("duration", "", m.String())
	}
}

func (s *score) compareIncidents(m match, earlier []match) {
	for _, other := range earlier {
		isOneEvent := m.want.Incident == other.want.Incident
		isGrouped := m.got.incident != "" && m.got.incident == other.got.incident
		if isOneEvent == isGrouped {
			continue
		}
		excuse := ""
		if isGrouped && m.want.From-other.want.From <= 2*minute+timeError {
			excuse = "coincidence"
		}
		s.note("incident", excuse, m.String()+"; and "+other.String())
		return
	}
}

// compareLosses compares the lost hours of each event. A job that a power cut stops may count for any of its nodes.
func (s *score) compareLosses(matches []match) {
	events := map[int][]match{}
	for _, m := range matches {
		events[m.want.Incident] = append(events[m.want.Incident], m)
	}
	for _, event := range slices.Sorted(maps.Keys(events)) {
		var got, want, rounding, unnoticed, unreported float64
		for _, m := range events[event] {
			got += m.got.lostHours
			want += m.want.DownHours + m.want.BlockedHours
			rounding += gpuHours(m.want.DownGPUs+m.want.BlockedGPUs, timeError)
			unnoticed += gpuHours(m.want.DownGPUs+m.want.BlockedGPUs, m.want.Unnoticed)
			unreported += gpuHours(m.want.DownGPUs, m.want.ReportsAt-m.want.To)
		}
		s.lostHours += got
		s.trueLostHours += want
		switch {
		case got < want-unnoticed-rounding || got > want+unreported+rounding:
			s.note("lost hours", "", fmt.Sprint(events[event]))
		case got < want-rounding: // Until then, a crash looks like a restart of the exporter.
			s.note("lost hours", "booked before the scheduler noticed", fmt.Sprint(events[event]))
		}
	}
}

func gpuHours(gpus int, millis int64) float64 { return float64(gpus) * float64(millis) / float64(hour) }

// compareBills lets a bill lack the hours that no metric shows, as far as the report admits to time without an owner.
func (s *score) compareBills(truth map[string]site.Bill, a account) {
	unowned := a.unownedHours
	var owed, hidden float64
	briefGPUs := 0
	for _, team := range slices.Sorted(maps.Keys(truth)) {
		want := truth[team]
		owed += want.Hours
		briefGPUs += want.BriefGPUs
		hidden += want.HiddenHours
		shortfall := want.Hours - a.billedHours[team]
		admitted := max(0, min(shortfall, want.HiddenHours, unowned))
		unowned -= admitted
		billError := math.Abs(shortfall-admitted) / want.Hours
		s.billError = max(s.billError, billError)
		if billError <= maxBillError {
			continue
		}
		excuse := ""
		if excess := -shortfall - maxBillError*want.Hours; excess > 0 && excess <= s.unnoticedHours {
			s.unnoticedHours -= excess
			excuse = "booked before the scheduler noticed"
		}
		if s.isBlind && shortfall > 0 && shortfall <= want.HiddenHours+maxBillError*want.Hours {
			excuse = "silent time is unknown"
		}
		s.note("bill", excuse, fmt.Sprintf("%s owes %+v, but is billed %.2f", team, want, a.billedHours[team]))
	}
	for team, hours := range a.billedHours {
		if _, exists := truth[team]; exists || team == "" || hours == 0 {
			continue
		}
		excuse := "" // The exporter's team pays for a job that the scheduler never lists.
		if team == site.ExporterTeam && hours <= gpuHours(briefGPUs, 2*step) {
			excuse = "job ended between two lists"
		}
		s.note("bill", excuse, fmt.Sprintf("%s has held no GPU, but is billed %.2f", team, hours))
	}
	if a.refusal == "" {
		return
	}
	excuse := ""
	if hidden > 0.01*owed {
		excuse = "over 1% of the time is hidden"
	}
	s.note("refusal to close", excuse, a.refusal)
}

func TestScore(t *testing.T) {
	minutes := func(from, to int64) site.Span { return site.Span{From: from * minute, To: to * minute} }
	failure := func(node string, incident int, during site.Span) site.Failure {
		return site.Failure{Span: during, Node: node, Incident: incident, ReportsAt: during.To, DownGPUs: 4, DownHours: 2}
	}
	failures := []site.Failure{
		failure("a", 1, minutes(10, 40)), failure("b", 1, minutes(10, 40)), failure("a", 2, minutes(60, 90)),
		failure("brief", 3, minutes(100, 102)),
	}
	bills := map[string]site.Bill{"llm": {Hours: 1000}, "speech": {Hours: 100, HiddenHours: 2}}
	for _, c := range []struct {
		name   string
		change func(*account)
		want   string
	}{
		{"right", func(*account) {}, "none"},
		{"a step late", func(a *account) { a.failures[0].Span = minutes(11, 41) }, "none"},
		{"four steps late", func(a *account) { a.failures[0].Span = minutes(14, 44) }, "1 start"},
		{"too long", func(a *account) { a.failures[0].Span = minutes(10, 45) }, "1 duration"},
		{"too short", func(a *account) { a.failures[0].Span = minutes(10, 35) }, "1 duration"},
		{"too cheap", func(a *account) { a.failures[2].lostHours = 1.7 }, "1 lost hours"},
		{"too costly", func(a *account) { a.failures[2].lostHours = 2.3 }, "1 lost hours"},
		{"twice", func(a *account) { a.failures = append(a.failures, a.failures[0]) }, "1 repeated"},
		{"on another node", func(a *account) { a.failures[2].node = "c" }, "1 invented, 1 missed"},
		{"not grouped", func(a *account) { a.failures[1].incident = "z" }, "1 incident"},
		{"wrongly grouped", func(a *account) { a.failures[2].incident = "x" }, "1 incident"},
		{"hidden time is not admitted", func(a *account) { a.unownedHours = 0 }, "1 bill"},
		{"visible time has no owner", func(a *account) { a.billedHours["llm"] = 994 }, "1 bill"},
		{"overcharged", func(a *account) { a.billedHours["speech"] = 101 }, "1 bill"},
		{"a stranger pays", func(a *account) { a.billedHours["sre"] = 0.1 }, "1 bill"},
		{"needs force", func(a *account) { a.refusal = "use force" }, "1 refusal to close"},
	} {
		t.Run(c.name, func(t *testing.T) {
			a := account{billedHours: map[string]float64{"llm": 1000, "speech": 98}, unownedHours: 10}
			for i, incident := range []string{"x", "x", "y"} {
				f := failures[i]
				a.failures = append(a.failures, listedFailure{Span: f.Span, node: f.Node, incident: incident, lostHours: 2})
			}
			c.change(&a)
			s := newScore()
			s.compareFailures(failures, a.failures)
			s.compareBills(bills, a)
			require.Equal(t, c.want, s.wrong.String())
		})
	}
}
