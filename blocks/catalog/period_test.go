package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

// TestChoices runs testdata/choices, which documents its own syntax. Use -rewrite to update the results.
func TestChoices(t *testing.T) {
	datadriven.RunTest(t, "testdata/choices", func(t *testing.T, d *datadriven.TestData) string {
		require.Equal(t, "choices", d.Cmd, d.Pos)
		metrics := []string{"x"}
		d.MaybeScanArgs(t, "select", &metrics)
		maxResolution := time.Hour
		d.MaybeScanArgs(t, "max-resolution", &maxResolution)
		read := Read{MaxResolution: maxResolution.Milliseconds(), Dirty: d.HasArg("dirty")}
		d.MaybeScanArgs(t, "projected", &read.Projected)
		for _, metric := range metrics {
			read.Selectors = append(read.Selectors, selectorOf(metric))
		}

		s := parseScenario(t, d.Input)
		c := s.periods().All()[0].Choices(read)
		out := fmt.Sprintf("raw=%s downsampled=%s", s.format(c.Raw), s.format(c.Downsampled...))
		if c.DownsampledOnly {
			out += " downsampled-only"
		}
		if c.Outdated {
			out += " outdated"
		}
		return out
	})
}

// TestPeriodDecisions runs testdata/decisions, which documents its own syntax.
func TestPeriodDecisions(t *testing.T) {
	datadriven.RunTest(t, "testdata/decisions", func(t *testing.T, d *datadriven.TestData) string {
		require.Equal(t, "ask", d.Cmd, d.Pos)
		s := parseScenario(t, d.Input)
		var answers []string
		for _, arg := range d.CmdArgs {
			answers = append(answers, fmt.Sprintf("%s=%v", arg.Key, s.answer(t, arg.Key)))
		}
		return strings.Join(answers, " ")
	})
}

// answer calls the method that a question names.
func (s scenario) answer(t *testing.T, question string) any {
	periods := s.periods()
	p := periods.All()[0]
	hourly := p.Coarsest()
	switch question {
	case "received":
		return s.format(periods.Received()...)
	case "redundant":
		return s.format(periods.Redundant()...)
	case "replaced":
		return s.format(periods.ReplacedBy(s.added)...)
	case "intact-downsampled":
		return s.format(periods.Downsampled()...)
	case "days":
		return s.formatPeriods(periods.Days(block.UTCDays))
	case "ranges":
		return s.formatPeriods(p.Ranges)
	case "raw":
		return s.format(p.Raw()...)
	case "next":
		return s.format(p.Next...)
	case "state":
		return hourly.State
	case "copy-state":
		return p.Deduplicated.State
	case "versions":
		return s.format(p.Downsampled()...)
	case "derived":
		return s.format(p.Derived()...)
	case "current":
		return s.format(p.Current()...)
	case "unrecoverable":
		return s.format(p.Unrecoverable...)
	case "compacted":
		return s.format(p.Compacted())
	case "needs-compaction":
		return p.NeedsCompaction()
	case "replaces-raw":
		return s.format(p.RawSubstitutes()...)
	case "lasting":
		return s.format(p.Lasting(hourly)...)
	case "must-stay-complete":
		return p.MustStayComplete(hourly)
	case "needs-aggregates":
		return p.NeedsAggregates(hourly)
	case "needs-5m-aggregates":
		return p.NeedsAggregates(p.Aggregates[0])
	case "input-sources":
		return len(p.DownsamplingInput(hourly).Sources)
	case "dispensable":
		return s.format(p.DispensableReplicas())
	case "projected-from":
		return s.format(p.ProjectedFrom(p.Aggregates[0].Block))
	case "before-purge":
		return s.format(p.BeforePurge(hourly.Versions))
	case "downsampled-only":
		return s.format(p.DownsampledOnly()...)
	case "may-have-y":
		return p.MayHaveMetric("y")
	case "shows-deleted":
		return s.format(p.CoveringBlock(p.Received[0], s.Tombstones[0], selectorOf("x")))
	case "closed-to-samples":
		isExpired := ExpiredSeries(p.TimeRange, s.Raw, s.Downsampled, nil)
		if isExpired == nil {
			return "none"
		}
		isOpen := func(metric string) bool { return !isExpired(labels.FromStrings("__name__", metric)) }
		return slices.DeleteFunc([]string{"x", "y"}, isOpen)
	}
	t.Fatalf("unknown question %q", question)
	return nil
}

func TestVisibleHidesTheTargetsOfRetention(t *testing.T) {
	const compacted = "day: a [0,24)\nhourly: a [0,24) 1h\n"
	for _, c := range []struct{ name, blocks, wantHidden string }{
		{"compacted day", compacted, "day,hourly"},
		{"late samples keep the raw ones visible", compacted + "late: b [2,4)", "hourly"},
		{"other days are no targets", "before: b [-24,0)\n" + compacted, "day,hourly"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := parseScenario(t, c.blocks)
			op := Operation{Kind: KindRetention, State: block.TombstonePending}
			for _, m := range s.Live() {
				if m.From == 0 {
					op.Targets = append(op.Targets, Target{Ref: RefOf(m), Filter: hiding("x")})
				}
			}
			s.Version.Operations = []Operation{op}
			hasX := func(m *block.Manifest) bool { return m.HasMetric("x") }
			require.Equal(t, c.wantHidden, s.format(slices.DeleteFunc(s.periods().Visible(nil).Intact(), hasX)...))

			expireY := func(*Period, *block.Manifest) block.Filter { return hiding("y") }
			require.False(t, s.periods().Visible(expireY).Intact()[0].HasMetric("y"))
		})
	}
}

func TestPeriodLookups(t *testing.T) {
	s := parseScenario(t, "one: a [0,24)\ntwo: b [24,26) ha-replicas\nthree: c [46,48)\nfour: d [48,50)")
	periods := s.periods()
	secondDay := block.TimeRange{From: 24 * hour, To: 48 * hour}
	require.Equal(t, "[24,26):two [46,48):three", s.formatPeriods(periods.Overlapping(secondDay)))
	require.Equal(t, "four", s.format(periods.At(secondDay).Next...))
	require.Same(t, periods.All()[0], periods.At(s.Raw[0].TimeRange()))
	require.Same(t, periods.All()[0], periods.Of(&block.Manifest{To: 2 * hour}))
}

func TestLastArrivalIncludesTheNextHour(t *testing.T) {
	p := parseScenario(t, "day: a+b [0,24) ha-replicas\nnext: c [24,26)\nlater: d [26,28)").periods().All()[0]
	require.EqualValues(t, 'c', p.LastArrival('z'))
	require.EqualValues(t, 'b', p.LastArrival('b'))
}

func TestPlannedAggregatesInheritFromTheRawBlock(t *testing.T) {
	p := parseScenario(t, "day: a [0,24) expired=x backfilled=y mixed").periods().All()[0]
	want := &block.Manifest{
		To:               24 * hour,
		Resolution:       hour,
		Expired:          []block.Filter{hiding("x")},
		PartiallyExpired: []block.Filter{hiding("y")},
		Shard:            block.Shard{MixedMetrics: []string{"x"}},
	}
	require.Equal(t, want, p.Planned(p.Coarsest()))
}

// scenario is a listing in the syntax of testdata/choices.
type scenario struct {
	Listing
	added   *block.Manifest
	names   map[Ref]string
	corrupt map[Ref]bool
}

func parseScenario(t *testing.T, input string) scenario {
	s := scenario{Listing: Listing{Version: &Version{}}, names: map[Ref]string{}, corrupt: map[Ref]bool{}}
	for line := range strings.Lines(input) {
		name, spec, _ := strings.Cut(line, ": ")
		fields := strings.Fields(spec)
		m := parseManifest(t, fields)
		s.names[RefOf(m)] = name
		s.corrupt[RefOf(m)] = slices.Contains(fields, "corrupt")
		switch {
		case slices.Contains(fields, "added"):
			s.added = m
		case slices.Contains(fields, "retired"):
			s.Retired = append(s.Retired, m)
		case m.Disposable:
			s.Disposable = append(s.Disposable, m)
		case m.Resolution > 0:
			s.Downsampled = append(s.Downsampled, m)
		default:
			s.Raw = append(s.Raw, m)
		}
	}
	s.Tombstones = []*block.Tombstone{{ID: sourcesOf("t")[0], To: 24 * hour, Series: []block.Selector{selectorOf("x")}}}
	s.Listing = s.WithTombstones(s.Tombstones)
	return s
}

func parseManifest(t *testing.T, fields []string) *block.Manifest {
	var from, to int64
	_, err := fmt.Sscanf(fields[1], "[%d,%d)", &from, &to)
	require.NoError(t, err, fields)
	m := &block.Manifest{ID: ulid.Make(), From: from * hour, To: to * hour, Sources: sourcesOf(fields[0])}
	m.Data = []block.File{{Metrics: block.NewMetricSet("x", "y"), Bytes: 200}}
	for _, option := range fields[2:] {
		switch key, value, _ := strings.Cut(option, "="); key {
		case "5m":
			m.Resolution = hour / 12
		case "1h":
			m.Resolution = hour
		case "ha-replicas":
			m.Labels = []string{"replica"}
		case "single":
			m.Labels = []string{"replica"}
			m.SingleReplicaLabels = m.Labels
			m.SingleReplica = value
		case "deduplicated":
			m.RemovedReplicaLabels = []string{cmp.Or(value, "replica")}
		case "mixed":
			m.MixedMetrics = []string{"x"}
		case "next":
			m.NextSources = sourcesOf(value)
		case "expired":
			m = m.Without(hiding(value))
		case "backfilled":
			m.PartiallyExpired = append(m.PartiallyExpired, hiding(value))
		case "omits":
			m = m.WithoutMetrics(func(metric string) bool { return metric == value })
			m.OmittedBytes = 100
		case "projects":
			m.Projection = block.File{Name: validFile, Metrics: block.NewMetricSet(value)}
		case "rule-results":
			m.OnlyReplacements = true
			replaced := []block.Selector{selectorOf("x")}
			m.Replacements = []*block.Replacement{{ID: m.Sources[0], From: m.From, To: m.From + hour, Series: replaced}}
		case "disposable":
			m.Disposable = true
		case "corrupt", "lost-manifest", "retired", "added": // These are not in the manifest.
		default:
			t.Fatalf("unknown option %q", option)
		}
	}
	_, err = m.Encode("t") // Gives it a name.
	require.NoError(t, err)
	if slices.Contains(fields, "lost-manifest") {
		return block.CorruptManifest(m.Name(), m.TimeRange(), m.Resolution, errors.New("lost"))
	}
	return m
}

// sourcesOf parses sorted letters such as "a+b". A letter's code is both the time and the entropy of its ID.
func sourcesOf(letters string) (ids []ulid.ULID) {
	for letter := range strings.SplitSeq(letters, "+") {
		ids = append(ids, ulid.ULID{5: letter[0], 6: letter[0]})
	}
	return ids
}

func selectorOf(metric string) block.Selector {
	if metric == "all" {
		return nil
	}
	return block.MetricSelector(metric)
}

func hiding(metric string) block.Filter {
	return block.Filter{{Series: selectorOf(metric), Hidden: true}}
}

func (s scenario) periods() *Periods {
	isCorrupt := func(m *block.Manifest) bool { return s.corrupt[RefOf(m)] }
	return s.Periods(PeriodOptions{ReplicaLabels: []string{"replica"}, IsCorrupt: isCorrupt})
}

func (s scenario) format(blocks ...*block.Manifest) string {
	var names []string
	for _, m := range blocks {
		if m != nil {
			names = append(names, s.names[RefOf(m)])
		}
	}
	return cmp.Or(strings.Join(names, ","), "none")
}

// formatPeriods lists the range and the received blocks of each period.
func (s scenario) formatPeriods(periods []*Period) string {
	var texts []string
	for _, p := range periods {
		texts = append(texts, fmt.Sprintf("[%d,%d):%s", p.From/hour, p.To/hour, s.format(p.Received...)))
	}
	return cmp.Or(strings.Join(texts, " "), "none")
}
