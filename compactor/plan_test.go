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

func parseBlock(t *testing.T, line string) *block.Manifest {
	t.Helper()
	var sources string
	var from, to int64
	var created float64
	_, err := fmt.Sscanf(line, "%s [%d,%d) created=%g", &sources, &from, &to, &created)
	require.NoError(t, err, line)

	m := &block.Manifest{From: from * hour, To: to * hour, Shard: block.Shard{Samples: 100}}
	for name := range strings.SplitSeq(sources, "+") {
		id := ulid.MustNew(uint64(created*float64(hour)), nil)
		copy(id[6:], name)
		m.Sources = append(m.Sources, id)
	}
	slices.SortFunc(m.Sources, ulid.ULID.Compare)
	for _, option := range strings.Fields(line)[3:] {
		switch key, value, _ := strings.Cut(option, "="); key {
		case "samples":
			m.Samples, err = strconv.ParseInt(value, 10, 64)
			require.NoError(t, err)
		case "ha-replicas":
			m.Labels = []string{"replica"}
		case "deduplicated":
			m.ReplicaLabels = []string{"replica"}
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
