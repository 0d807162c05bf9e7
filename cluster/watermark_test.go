package cluster

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// The upload watermark is the time before which all of an ingester's samples are in the bucket. The ingester publishes
// it in its registry entry, and enforces it (Ingester.Watermark) by lowering the published value before it accepts an
// older sample. Old samples are written to new tenants, because an existing tenant would reject them as too old.

// lookup returns the named registry entry, or nil if it does not exist.
func (c *testMember) lookup(t *testing.T, name string) *registry.Entry {
	t.Helper()
	e, err := registry.Read(t.Context(), c.bucket, name)
	require.NoError(t, err)
	return e
}

// entry returns the member's own registry entry, which must exist.
func (c *testMember) entry(t *testing.T) *registry.Entry {
	t.Helper()
	e := c.lookup(t, "i")
	require.NotNil(t, e)
	return e
}

// put writes e to the registry, as another process would.
func (c *testMember) put(t *testing.T, e registry.Entry) {
	t.Helper()
	require.NoError(t, new(registry.Writer).Write(t.Context(), c.bucket, e, time.Now()))
}

// The watermark in the registry promises that all older samples are uploaded, so it must be lowered before an older
// sample is acknowledged.
func TestWatermarkLoweredBeforeOldSample(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	c.ingester.Watermark().Set(1 << 62) // Unknown after a start, so every sample counts as older.
	require.ErrorContains(t, c.writeAt("a", time.Now()), "joining", "the previous watermark is not loaded yet")
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.markActive())
	require.NoError(t, c.writeAt("a", time.Now()))
	c.clockOffset = time.Hour
	require.NoError(t, c.registration.raiseWatermark(ctx))
	watermark := c.entry(t).Watermark
	require.Equal(t, c.ingester.NextWatermark(), watermark)
	require.Positive(t, watermark)

	// The watermark survives a restart. Until its first registry write, the ingester enforces now - WatermarkMargin,
	// the most that a write of the previous process could still publish; see restoreWatermark.
	c.ingester.Watermark().Set(1 << 62)
	c.registration.publishedWatermark.Store(0)
	require.NoError(t, c.ensureRegistered(ctx))
	require.Greater(t, c.ingester.Watermark().Get(), watermark, "the previous process may have written a higher one")
	require.NoError(t, c.registration.writeEntry(ctx))
	require.Equal(t, watermark, c.ingester.Watermark().Get())
	require.Equal(t, watermark, c.entry(t).Watermark)

	healthy := c.bucket.Bucket
	c.bucket.Bucket = failingBucket{healthy}
	old := time.UnixMilli(watermark).Add(-24 * time.Hour)
	err := c.writeAt("new", old)
	require.Equal(t, series.Unavailable, series.KindOf(err), err)
	require.NoError(t, c.writeAt("new", time.Now()), "recent samples do not need the bucket")
	require.Error(t, c.writeAt("newer", old))
	c.bucket.Bucket = healthy
	require.NoError(t, c.writeAt("newer", old))
	lowered := c.entry(t).Watermark
	require.LessOrEqual(t, lowered, old.UnixMilli())
	require.Positive(t, lowered, "the watermark is lowered, not cleared")
	require.NoError(t, c.registration.raiseWatermark(ctx))
	require.Equal(t, lowered, c.entry(t).Watermark, "must not be raised until the old sample is uploaded")
}

// Without the registry, a restarted ingester must assume the highest watermark it could have published.
func TestWatermarkUnknownAfterRestart(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	// The file says that an earlier process has registered, so ensureRegistered succeeds without the bucket.
	require.NoError(t, os.WriteFile(c.registration.registeredFile(), nil, 0o666))
	require.NoError(t, c.registration.announce(slots.All()))
	c.bucket.Bucket = failingBucket{c.bucket.Bucket}
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.markActive())
	require.NoError(t, c.writeAt("a", time.Now()))
	require.Error(t, c.writeAt("b", time.Now().Add(-ingester.WatermarkMargin-time.Minute)))
}

type failingBucket struct{ objstore.Bucket }

func (b failingBucket) Get(context.Context, string) (io.ReadCloser, error) {
	return nil, errors.New("unavailable")
}
func (b failingBucket) Iter(context.Context, string, func(string) error, ...objstore.IterOption) error {
	return errors.New("unavailable")
}
func (b failingBucket) Upload(context.Context, string, io.Reader, ...objstore.ObjectUploadOption) error {
	return errors.New("unavailable")
}

// delayedBucket fails uploads but queues them for the test to complete later.
type delayedBucket struct {
	objstore.Bucket
	pending *[]func() error
}

func (b delayedBucket) Upload(_ context.Context, name string, r io.Reader, _ ...objstore.ObjectUploadOption) error {
	content, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	upload := func() error { return b.Bucket.Upload(context.Background(), name, bytes.NewReader(content)) }
	*b.pending = append(*b.pending, upload)
	return errors.New("timeout")
}

// An abandoned registry write that completes late must not raise the watermark above samples accepted since.
// registry.Writer stores each write under a new name that sorts after the earlier ones, and the last name wins. The
// second round checks this for a new Writer, which knows only the names in the bucket.
func TestWatermarkDelayedWrite(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.markActive())
	require.NoError(t, c.writeAt("a", time.Now()))
	healthy := c.bucket.Bucket
	pending := []func() error{}
	c.bucket.Bucket = delayedBucket{healthy, &pending}
	c.clockOffset = time.Hour // Makes a higher watermark available.
	require.Error(t, c.registration.raiseWatermark(ctx))
	c.bucket.Bucket = healthy
	for _, tenant := range []string{"this-process", "next-process"} {
		old := time.Now().Add(-24 * time.Hour)
		require.NoError(t, c.writeAt(tenant, old))
		require.Len(t, pending, 1)
		require.NoError(t, pending[0]())
		require.LessOrEqual(t, c.entry(t).Watermark, old.UnixMilli())

		// Simulate a restart, and make the next old sample lower the watermark again.
		c.registration.writer = registry.Writer{}
		c.registration.sawPreviousEntry = false
		require.NoError(t, c.ensureRegistered(ctx))
		require.NoError(t, c.registration.writeEntry(ctx))
		c.ingester.Watermark().Set(time.Now().UnixMilli())
	}
}

// hangingBucket blocks uploads until they are canceled.
type hangingBucket struct {
	objstore.Bucket
	started chan struct{}
}

func (h hangingBucket) Upload(ctx context.Context, _ string, _ io.Reader, _ ...objstore.ObjectUploadOption) error {
	h.started <- struct{}{}
	<-ctx.Done()
	return ctx.Err()
}

// A request that lowers the watermark must honor its deadline while another registry write is stuck.
func TestLowerWatermarkWithHangingBucket(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	require.NoError(t, c.ensureRegistered(t.Context()))
	require.NoError(t, c.markActive())
	require.NoError(t, c.writeAt("a", time.Now()))
	require.NoError(t, c.registration.raiseWatermark(t.Context()))
	healthy := c.bucket.Bucket
	defer func() { c.bucket.Bucket = healthy }()
	hanging := hangingBucket{healthy, make(chan struct{}, 1)}
	c.bucket.Bucket = hanging
	writeCtx, cancelWrite := context.WithCancel(t.Context())
	written := make(chan error, 1)
	go func() { written <- c.registration.writeEntry(writeCtx) }()
	<-hanging.started

	reqCtx, cancelReq := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancelReq()
	err := c.send(reqCtx, "new", time.Now().Add(-24*time.Hour))
	require.Equal(t, series.Unavailable, series.KindOf(err), err)
	require.ErrorContains(t, err, "wait for registry write")
	require.Empty(t, written, "the first write is still blocked")
	require.NoError(t, c.writeAt("new", time.Now()))
	cancelWrite()
	require.Error(t, <-written)
}

// A query ending at time 10 may skip an ingester only if its watermark is later, in both the cached and the current
// registry entry.
func TestWatermarkAfter(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	type entry = registry.Entry
	lost := slots.Of(1)
	for _, s := range []struct {
		name            string
		cached, current *entry
		want            bool
	}{
		{name: "below the watermark", cached: &entry{Watermark: 11}, current: &entry{Watermark: 11}, want: true},
		{name: "at the watermark", cached: &entry{Watermark: 10}, current: &entry{Watermark: 10}, want: false},
		{name: "lowered since the sync", cached: &entry{Watermark: 11}, current: &entry{Watermark: 5}, want: false},
		{name: "no watermark", cached: &entry{}, current: &entry{}, want: false},
		{
			// After a data loss, LostWatermark, the watermark at the time of the loss, must be later too.
			name:    "loss affects the query",
			cached:  &entry{Watermark: 11},
			current: &entry{Watermark: 11, Lost: lost, LostWatermark: 10},
			want:    false,
		},
		{
			name:    "loss is after the query",
			cached:  &entry{Watermark: 11},
			current: &entry{Watermark: 12, Lost: lost, LostWatermark: 11},
			want:    true,
		},
		{name: "entry removed", cached: &entry{Watermark: 11}, current: nil, want: false},
		{name: "entry not cached", cached: nil, current: &entry{Watermark: 11}, want: false},
		// Skipping would be safe, but watermarkAfter saves the read of the bucket if the cached entry says no.
		{name: "raised since the sync", cached: &entry{Watermark: 5}, current: &entry{Watermark: 11}, want: false},
	} {
		t.Run(s.name, func(t *testing.T) {
			v := newViews(state.State{Entries: []registry.Entry{{Name: "other", Watermark: 100}}})
			if s.cached != nil {
				s.cached.Name = "x"
				v.Entries = append(v.Entries, *s.cached)
			}
			c.current.Store(v)
			require.NoError(t, registry.Remove(ctx, c.bucket, "x"))
			if s.current != nil {
				s.current.Name = "x"
				c.put(t, *s.current)
			}
			require.Equal(t, s.want, c.watermarkAfter(ctx, "x", 10))
		})
	}
	c.current.Store(newViews(state.State{Entries: []registry.Entry{{Name: "x", Watermark: 11}}}))
	c.put(t, registry.Entry{Name: "x", Watermark: 11})
	require.True(t, c.watermarkAfter(ctx, "x", 10))
	c.bucket.Bucket = failingBucket{c.bucket.Bucket}
	require.False(t, c.watermarkAfter(ctx, "x", 10))
}

// A registry write that has timed out may have published its watermark. The ingester must go on enforcing that one,
// even if its next attempt is for a lower one.
func TestWatermarkOfFailedWriteStaysEnforced(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.markActive())
	require.NoError(t, c.registration.beforeAppend(ctx)) // The first write needs the bucket.

	var pending []func() error
	c.bucket.Bucket = delayedBucket{c.bucket.Bucket, &pending}
	c.clockOffset = 10 * time.Hour
	require.Error(t, c.registration.raiseWatermark(ctx))
	require.NoError(t, pending[0]())
	published := time.UnixMilli(c.entry(t).Watermark)

	// A tenant that lags behind holds the next watermark back.
	require.NoError(t, c.writeAt("lagging", published))
	require.Less(t, c.ingester.NextWatermark(), published.UnixMilli())
	require.Error(t, c.registration.raiseWatermark(ctx))

	err := c.writeAt("lagging", published.Add(-time.Minute))
	require.ErrorContains(t, err, "lower published watermark")
}
