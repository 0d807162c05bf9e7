package catalog

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

// TestLiveSet runs the cases in testdata/live_set, which documents their syntax. Use -rewrite to update the results.
func TestLiveSet(t *testing.T) {
	datadriven.RunTest(t, "testdata/live_set", func(t *testing.T, d *datadriven.TestData) string {
		require.Equal(t, "classify", d.Cmd, d.Pos)
		var blocks []*block.Manifest
		names := map[*block.Manifest]string{}
		corrupt := map[*block.Manifest]bool{}
		for line := range strings.SplitSeq(d.Input, "\n") {
			name, spec, _ := strings.Cut(line, ": ")
			spec, corruptFile := strings.CutSuffix(spec, " corrupt-file")
			m := parseBlock(t, spec)
			blocks = append(blocks, m)
			names[m] = name
			corrupt[m] = corruptFile
		}
		block.Sort(blocks)
		periods := Listing{Raw: blocks}.Periods(PeriodOptions{IsCorrupt: func(m *block.Manifest) bool { return corrupt[m] }})
		var unreadable, current []*block.Manifest
		for _, p := range periods.All() {
			unreadable = append(unreadable, p.Unreadable...)
			current = append(current, p.Current()...)
		}

		format := func(blocks []*block.Manifest) (out []string) {
			for _, m := range blocks {
				out = append(out, names[m])
			}
			return out
		}
		return fmt.Sprintf("live: %v\nunreadable: %v\nfully compacted: %v\n",
			format(periods.Received()), format(unreadable), format(current))
	})
}

func parseBlock(t *testing.T, spec string) *block.Manifest {
	t.Helper()
	if spec == "corrupt-manifest" {
		return block.CorruptManifest("1970-01-01.json", block.TimeRange{To: 24 * hour}, 0, errors.New("hash mismatch"))
	}
	var start, end int64
	var sources string
	_, err := fmt.Sscanf(spec, "%dh-%dh sources=%s", &start, &end, &sources)
	require.NoError(t, err, spec)
	m := &block.Manifest{From: start * hour, To: end * hour}
	for source := range strings.SplitSeq(sources, ",") {
		m.Sources = append(m.Sources, ulid.ULID{source[0]})
	}
	m.ID = ulid.Make()
	_, err = m.Encode("tenant") // Gives it a name.
	require.NoError(t, err)
	return m
}
