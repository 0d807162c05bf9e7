package ingester

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestBlocksOfThePastAreDays(t *testing.T) {
	hour := time.Hour.Milliseconds()
	now := 100*dayMillis + 5*hour
	for name, c := range map[string]struct {
		from   int64
		inHead uint64
		want   int64
	}{
		"long past":                         {10 * dayMillis, 100, dayMillis},
		"long past, in the middle of a day": {10*dayMillis + 13*hour, 100, dayMillis},
		"the last day that is past":         {98*dayMillis + 23*hour, 100, dayMillis},
		"yesterday":                         {99 * dayMillis, 100, 2 * hour},
		"today":                             {100 * dayMillis, 100, 2 * hour},
		"long past, many series":            {10 * dayMillis, maxDailyBlockSeries, 2 * hour},
	} {
		require.Equal(t, c.want, blockWidth(c.from, now, 2*hour, c.inHead), name)
	}
}

// TestHistoryIsCutAsFastAsItComes writes two months at once: after each hour of it little is in the head and few blocks
// are here, and a query has all of it at any time.
func TestHistoryIsCutAsFastAsItComes(t *testing.T) {
	t.Parallel()
	const days = 60
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	begin := w.clock.now().UnixMilli()/dayMillis*dayMillis - (days+3)*dayMillis
	head := func() int64 { return w.tenants["a"].db.Head().MaxTime() - w.tenants["a"].db.Head().MinTime() }
	sent := 0
	for h := range int64(days * 24) {
		b := new(batch)
		var samples []series.Sample
		for m := range int64(60) {
			samples = append(samples, series.Sample{T: begin + (h*60+m)*60_000, V: float64(m)})
		}
		b.floats(x, samples...)
		w.resend("a", b)
		sent += len(samples)
		require.LessOrEqual(t, head(), maxHeadBlockRanges*dayMillis+time.Hour.Milliseconds(), "hour %d", h)
		if h%200 == 0 {
			require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], sent, "hour %d", h)
		}
	}
	require.LessOrEqual(t, len(w.tenants["a"].db.Blocks()), days)

	// The present is taken at once, whatever is still to be cut.
	w.append("a", new(batch).floats(x, series.Sample{T: w.clock.now().UnixMilli()}))
	require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], sent+1)

	require.NoError(t, w.Flush(context.Background()))
	require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], sent+1)
	written := w.written()
	require.Len(t, written, days+1, "each day, and the present")
	for _, m := range written[:days] {
		require.Equal(t, dayMillis, m.To-m.From)
		require.Zero(t, m.From%dayMillis)
	}
}

// TestThePastWaitsForBlocksAndThePresentDoesNot lets nobody cut for a while.
func TestThePastWaitsForBlocksAndThePresentDoesNot(t *testing.T) {
	t.Parallel()
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	now := w.clock.now().UnixMilli()
	begin := now/dayMillis*dayMillis - 10*dayMillis
	w.append("a", new(batch).floats(x, series.Sample{T: begin}))
	a := w.tenants["a"]
	a.compacting.Store(true)
	w.append("a", new(batch).floats(x, series.Sample{T: begin + maxHeadBlockRanges*dayMillis + 1}))

	next := new(batch).floats(x, series.Sample{T: begin + maxHeadBlockRanges*dayMillis + 2})
	err := w.Append(t.Context(), "a", &next.Batch, new(series.AppendResult))
	require.Equal(t, series.Unavailable, series.KindOf(err), "%v", err)
	require.ErrorContains(t, err, "backfill is outpacing compaction")

	a.compacting.Store(false)
	w.resend("a", next)
	a.compacting.Store(true)
	w.append("a", new(batch).floats(x, series.Sample{T: now}))
	w.append("a", new(batch).floats(x, series.Sample{T: now + 1}))
	res := w.append("a", new(batch).floats(x, series.Sample{T: begin + 1}))
	require.True(t, res.Rejected.Has(series.ReasonTooOld), "no resend mends that")
	a.compacting.Store(false)
	require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], 5)
}

// resend sends as a sender does that is asked to come back.
func (w *world) resend(tenant string, b *batch) {
	w.t.Helper()
	for {
		var res series.AppendResult
		err := w.Append(context.Background(), tenant, &b.Batch, &res)
		if err == nil {
			require.Equal(w.t, len(b.Samples), res.Samples, res.Rejected.First)
			return
		}
		require.Equal(w.t, series.Unavailable, series.KindOf(err))
	}
}
