package ingester

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// Invalid exemplars are dropped and counted, and the samples are still stored.
func TestInvalidExemplarsAreDropped(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	trace := func(id string) series.LabelBytes { return lbls("trace_id", id) }
	res := ti.append("a", new(batch).
		floats(x, sampleAt(0, 1), sampleAt(time.Second, 2), sampleAt(2*time.Second, 3)).
		exemplars(x,
			series.Exemplar{Labels: trace("one"), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("one"), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("none")}, // Invalid without a timestamp.
			series.Exemplar{Labels: trace(strings.Repeat("x", 200)), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("future"), T: at(50 * time.Hour), V: 1},
			series.Exemplar{Labels: trace(""), T: at(2 * time.Second), V: 2}).
		exemplars(metric("no_samples"), series.Exemplar{Labels: trace("two"), T: at(0), V: 1}))
	require.Equal(t, 3, res.Samples)
	require.Zero(t, res.Rejected.Total())
	// The accepted exemplars are "one", its duplicate, and the one with an empty trace ID.
	require.Equal(t, 3, res.Exemplars, "a duplicate is stored once, and counted like a resend")
	require.Equal(t, map[series.Reason]int{
		series.ReasonExemplarInvalid:  1,
		series.ReasonExemplarTooLong:  1,
		series.ReasonTooFarInFuture:   1,
		series.ReasonExemplarNoSeries: 1,
	}, countByReason(&res.Dropped))

	got, err := ti.Exemplars(t.Context(), "a", at(0), at(time.Hour), []*labels.Matcher{byName("x")})
	require.NoError(t, err)
	require.Len(t, got, 1)
	require.Len(t, got[0].Exemplars, 2)
	require.Equal(t, `{trace_id="one"}`, got[0].Exemplars[0].Labels.String())

	got, err = ti.Exemplars(t.Context(), "unknown", at(0), at(time.Hour), []*labels.Matcher{byName("x")})
	require.NoError(t, err)
	require.Empty(t, got)
}

// exemplars returns the trace IDs of the exemplars of tenant a's metric.
func (ti *testIngester) exemplars(name string) (ids []string) {
	found, err := ti.Exemplars(ti.t.Context(), "a", math.MinInt64, math.MaxInt64, []*labels.Matcher{byName(name)})
	require.NoError(ti.t, err)
	for _, s := range found {
		for _, e := range s.Exemplars {
			ids = append(ids, e.Labels.Get("trace_id"))
		}
	}
	return ids
}

// The latest exemplars survive crashes, even with a torn log, and the earlier ones leave the disk.
func TestExemplarsSurviveRestart(t *testing.T) {
	t.Parallel()
	const capacity = 10
	ti := newTestIngester(t, func(c *Config) { c.MaxExemplars = capacity })
	x := metric("x")
	var sent []string
	for round := range 3 {
		for range 3*capacity + 4 {
			id := fmt.Sprint(len(sent))
			offset := time.Duration(len(sent)) * time.Second
			b := new(batch).floats(x, sampleAt(offset, 1)).exemplars(x, traceExemplar(id, offset))
			require.Equal(t, 1, ti.append("a", b).Exemplars)
			sent = append(sent, id)
		}
		want := sent[len(sent)-capacity:]
		require.Equal(t, want, ti.exemplars("x"))
		ti.kill()
		segments, err := filepath.Glob(filepath.Join(ti.cfg.Dir, "a", exemplarsDir, "*"))
		require.NoError(t, err)
		require.Len(t, segments, 1)
		// A rewrite of the log leaves one record. Each request adds another, up to capacity of them before the next
		// rewrite.
		require.LessOrEqual(t, len(recordOffsets(t, segments[0])), capacity+1)
		if round == 1 { // Tear the log: append the start of a header that announces a record of 99 bytes.
			content, err := os.ReadFile(segments[0])
			require.NoError(t, err)
			require.NoError(t, os.WriteFile(segments[0], append(content, 1, 0, 99), 0o666))
		}
		ti.start()
		require.Equal(t, want, ti.exemplars("x"))
	}
}
