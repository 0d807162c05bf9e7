package compactor

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
)

// TestPlanMerges runs testdata/plan, which documents its own syntax. Use -rewrite to update the expected output.
func TestPlanMerges(t *testing.T) {
	datadriven.RunTest(t, "testdata/plan", func(t *testing.T, d *datadriven.TestData) string {
		require.Equal(t, "plan", d.Cmd)
		var now int64
		d.ScanArgs(t, "now", &now)
		var blocks []*block.Manifest
		for line := range strings.Lines(d.Input) {
			blocks = append(blocks, parseBlock(t, line))
		}
		days := catalogtest.Periods(blocks, "replica").Days(block.UTCDays)

		var out strings.Builder
		for _, j := range planMerges(days, DefaultConfig(2*time.Hour), time.UnixMilli(now*hour)) {
			fmt.Fprintf(&out, "merge [%d,%d):", j.From/hour, j.To/hour)
			for _, m := range j.inputs {
				fmt.Fprintf(&out, " %s", formatSources(m))
			}
			fmt.Fprintln(&out)
		}
		return cmp.Or(out.String(), "no jobs\n")
	})
}

// TestPeriods runs testdata/periods, which documents its own syntax.
func TestPeriods(t *testing.T) {
	datadriven.RunTest(t, "testdata/periods", func(t *testing.T, d *datadriven.TestData) string {
		require.Equal(t, "periods", d.Cmd)
		var now int64
		d.ScanArgs(t, "now", &now)
		c := (&testEnv{t: t, bucket: newMemBucket()}).newCompactor(time.UnixMilli(now * hour))
		c.opts.ReplicaLabels = func(string) []string { return []string{"replica"} }

		l := catalog.Listing{Version: &catalog.Version{}}
		names := map[string]string{}
		for line := range strings.Lines(d.Input) {
			name, spec, _ := strings.Cut(line, ": ")
			fields := strings.Fields(spec)
			m := parseBlock(t, strings.Join(slices.Insert(fields, 2, "created=0"), " "))
			m.ID = ulid.Make()
			_, err := m.Encode(tenant)
			require.NoError(t, err)
			names[m.Name()] = name
			c.corrupt[m.Name()] = strings.Contains(spec, "corrupt")
			switch {
			case strings.Contains(spec, "retired"):
				l.Retired = append(l.Retired, m)
			case m.Disposable:
				l.Disposable = append(l.Disposable, m)
			case m.Resolution > 0:
				l.Downsampled = append(l.Downsampled, m)
			default:
				l.Raw = append(l.Raw, m)
			}
		}
		view := c.newView(tenant, &tenantState{Listing: l})
		jobs, err := c.planJobs(t.Context(), view)
		require.NoError(t, err)
		out := formatPeriods(view.periods, jobs)
		for stored, name := range names {
			out = strings.ReplaceAll(out, stored, name)
		}
		return out
	})
}

func formatPeriods(periods *catalog.Periods, jobs []job) string {
	var out strings.Builder
	list := func(title string, blocks []*block.Manifest) {
		for _, m := range blocks {
			fmt.Fprintf(&out, " %s=%s", title, m.Name())
		}
	}
	part := func(title string, p catalog.Part) {
		if p.State != catalog.Absent {
			fmt.Fprintf(&out, " %s=%s(%s)", title, p.Block.Name(), p.State)
		}
	}
	for _, whole := range periods.All() {
		for _, p := range append([]*catalog.Period{whole}, whole.Ranges...) {
			fmt.Fprintf(&out, "[%d,%d)", p.From/hour, p.To/hour)
			list("received", p.Received)
			list("unreadable", p.Unreadable)
			part("deduplicated", p.Deduplicated)
			for _, a := range p.Aggregates {
				part(a.Name, a.Part)
			}
			list("unrecoverable", p.Unrecoverable)
			fmt.Fprintln(&out)
		}
	}
	for _, m := range periods.Redundant() {
		fmt.Fprintln(&out, "retire", m.Name())
	}
	for _, j := range jobs {
		fmt.Fprintln(&out, j.describe())
	}
	return out.String()
}

// parseSources parses names such as "a+b". created is in hours.
func parseSources(names string, created float64) []ulid.ULID {
	ids := []ulid.ULID{}
	for name := range strings.FieldsFuncSeq(names, func(r rune) bool { return r == '+' }) {
		id := ulid.MustNew(uint64(created*float64(hour)), nil)
		// The first six bytes of a ULID are its time. formatSources reads the name back from the rest.
		copy(id[6:], name)
		ids = append(ids, id)
	}
	slices.SortFunc(ids, ulid.ULID.Compare)
	return ids
}

// parseBlock parses a line such as "a+b [0,2) created=3 ha-replicas": the sources, the time range and creation time in
// hours, and any options.
func parseBlock(t *testing.T, line string) *block.Manifest {
	t.Helper()
	var sources string
	var from, to int64
	var created float64
	_, err := fmt.Sscanf(line, "%s [%d,%d) created=%g", &sources, &from, &to, &created)
	require.NoError(t, err, line)

	m := &block.Manifest{From: from * hour, To: to * hour, Shard: block.Shard{Samples: 100}}
	m.Sources = parseSources(sources, created)
	m.Data = []block.File{{Metrics: block.NewMetricSet("x")}}
	for _, option := range strings.Fields(line)[3:] {
		switch key, value, _ := strings.Cut(option, "="); key {
		case "samples":
			m.Samples, err = strconv.ParseInt(value, 10, 64)
			require.NoError(t, err)
		case "ha-replicas":
			m.Labels = []string{"replica"}
		case "deduplicated":
			m.RemovedReplicaLabels = []string{"replica"}
		case "single":
			m.Labels = []string{"replica"}
			m.SingleReplicaLabels = m.Labels
			m.SingleReplica = value
		case "5m", "1h":
			width, _ := time.ParseDuration(key)
			m.Resolution = width.Milliseconds()
		case "opening":
			m.OpeningSources = parseSources(value, created)
		case "next":
			m.NextSources = parseSources(value, created)
		case "expired":
			m = m.Without(block.Filter{{Hidden: true}})
		case "large":
			// Enough for planCopies to copy the range; see build.IsWorthProjecting.
			m.LabelSets = 1000
		case "disposable":
			m.Disposable = true
		case "corrupt", "retired": // These are not in the manifest.
		default:
			t.Fatalf("unknown option %q", option)
		}
	}
	return m
}

func formatSources(m *block.Manifest) string {
	var names []string
	for _, id := range m.Sources {
		names = append(names, strings.TrimRight(string(id[6:]), "\x00"))
	}
	return strings.Join(names, "+")
}
