package registry

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// put writes e with a new Writer, as a restarted process would.
func put(t *testing.T, bkt objstore.Bucket, e Entry) {
	t.Helper()
	require.NoError(t, new(Writer).Write(t.Context(), bkt, e, time.Now()))
}

func TestRoundTrip(t *testing.T) {
	ctx := context.Background()
	bkt := objstore.NewInMemBucket()
	got, err := NewReader(bkt).List(ctx)
	require.NoError(t, err)
	require.Empty(t, got)

	a := Entry{
		Name: "b/ä", Zone: "z1", Host: "h", Cluster: "c", Held: slots.Of(1, 1023), Written: time.UnixMilli(1234).UTC(),
		Lost: slots.Of(7), LostAt: time.UnixMilli(99).UTC(), Joining: true, Watermark: 98, LostWatermark: 97,
	}
	b := Entry{Name: "a", Written: time.UnixMilli(1235).UTC()}
	put(t, bkt, a)
	put(t, bkt, b)
	require.NoError(t, bkt.Upload(ctx, "anonymous/meta.json", strings.NewReader("{}")))
	got, err = NewReader(bkt).List(ctx)
	require.NoError(t, err)
	require.Equal(t, []Entry{b, a}, got)

	b.Held = slots.All()
	put(t, bkt, b)
	require.NoError(t, Remove(ctx, bkt, a.Name))
	require.NoError(t, Remove(ctx, bkt, a.Name), "Remove is idempotent")
	got, err = NewReader(bkt).List(ctx)
	require.NoError(t, err)
	require.Equal(t, []Entry{b}, got)
}

// All later releases must read this entry, which has every field of release 0.1.
func TestReadsFormat1(t *testing.T) {
	// A set of slots is 1024 little-endian bits in hex. Slot 1 is 02 in the first byte, and slot 1023 is 80 in the
	// last.
	zeros := strings.Repeat("0", 252)
	stored := `{"format":1,"name":"a","zone":"z","host":"h","cluster":"c","held":"02` + zeros + `80",
		"written":"1970-01-01T00:00:02Z","lost":"80` + zeros + `00","lost_at":"1970-01-01T00:00:01Z","joining":true,
		"disk_generation":3,"watermark":5,"lost_watermark":4,"under_replicated":true,"lost_range":{"from":6,"to":7},
		"recovery_uploads":{"b":8},"has_compactor":true}`
	const name = "__varve__/ingesters/a.d/00000000000000002000.json"
	bkt := objstore.NewInMemBucket()
	require.NoError(t, bkt.Upload(t.Context(), name, strings.NewReader(stored)))
	got, err := NewReader(bkt).List(t.Context())
	require.NoError(t, err)
	require.Equal(t, []Entry{{
		Name: "a", Zone: "z", Host: "h", Cluster: "c", Held: slots.Of(1, 1023), Written: time.Unix(2, 0).UTC(),
		Lost: slots.Of(7), LostAt: time.Unix(1, 0).UTC(), Joining: true, Watermark: 5, LostWatermark: 4,
		UnderReplicated: true, LostRange: &series.LostRange{MinTime: 6, MaxTime: 7},
		RecoveryUploads: map[string]int64{"b": 8},
		HasCompactor:    true,
	}}, got)
}

func TestRemoveIfKeepsConcurrentWrite(t *testing.T) {
	old := Entry{Name: "a", Written: time.UnixMilli(1).UTC()}
	rewritten := Entry{Name: "a", Written: time.UnixMilli(2).UTC()}
	isOld := func(e *Entry) bool { return e.Written.Equal(old.Written) }
	for call := range 10 { // Rewrite the entry before each bucket call in turn.
		bkt := &hookBucket{Bucket: objstore.NewInMemBucket()}
		put(t, bkt, old)
		bkt.remaining = call
		bkt.hook = func() { put(t, bkt.Bucket, rewritten) }
		removed, err := RemoveIf(t.Context(), bkt, "a", isOld)
		require.NoError(t, err)
		if bkt.remaining >= 0 { // RemoveIf finished before the hook ran, so every position has been tested.
			require.True(t, removed)
			require.Greater(t, call, 3) // RemoveIf at least lists twice, reads and deletes.
			return
		}
		e, err := Read(t.Context(), bkt.Bucket, "a")
		require.NoError(t, err)
		require.Equal(t, &rewritten, e, "call %d", call)
	}
	t.Fatal("RemoveIf made more bucket calls than expected")
}

// hookBucket runs hook once, just before the call at which remaining drops below zero.
type hookBucket struct {
	objstore.Bucket
	remaining int
	hook      func()
}

func (b *hookBucket) call() {
	b.remaining--
	if b.remaining == -1 && b.hook != nil {
		b.hook()
	}
}

func (b *hookBucket) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	b.call()
	return b.Bucket.Iter(ctx, dir, f, o...)
}

func (b *hookBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	b.call()
	return b.Bucket.Get(ctx, name)
}

func (b *hookBucket) Delete(ctx context.Context, name string) error {
	b.call()
	return b.Bucket.Delete(ctx, name)
}

func TestEffectiveWatermark(t *testing.T) {
	for _, tc := range []struct {
		name  string
		entry Entry
		want  int64
	}{
		{"unknown", Entry{}, 0},
		{"no loss", Entry{Watermark: 5}, 5},
		{"raised since the loss", Entry{Watermark: 5, Lost: slots.Of(1), LostWatermark: 3}, 3},
		{"lowered since the loss", Entry{Watermark: 3, Lost: slots.Of(1), LostWatermark: 5}, 3},
		{"unknown at the loss", Entry{Watermark: 5, Lost: slots.Of(1)}, 0},
	} {
		t.Run(tc.name, func(t *testing.T) {
			require.Equal(t, tc.want, tc.entry.EffectiveWatermark())
		})
	}
}

// A corrupt entry must be treated as holding every slot rather than as absent.
func TestCorruptEntries(t *testing.T) {
	ctx := context.Background()
	object := objectName("x", time.Now())
	for _, content := range []string{
		// Invalid JSON; slots that are absent, too short or not hex; and a name that differs from the object's.
		"", "{", `{"name":"x"}`, `{"name":"x","held":"00"}`, `{"name":"x","held":"zz"}`,
		`{"name":"y","held":"` + strings.Repeat("00", 128) + `"}`,
	} {
		bkt := objstore.NewInMemBucket()
		require.NoError(t, bkt.Upload(ctx, object, strings.NewReader(content)))
		// A leftover temporary file must not count as an entry.
		require.NoError(t, bkt.Upload(ctx, object+".tmp", strings.NewReader(content)))
		got, err := NewReader(bkt).List(ctx)
		require.NoError(t, err)
		require.Len(t, got, 1)
		got[0].Written = time.Time{}
		require.Equal(t, []Entry{{Name: "x", Held: slots.All()}}, got, content)
	}
}

func TestNewerEntryIsLeftAlone(t *testing.T) {
	ctx := t.Context()
	bkt := objstore.NewInMemBucket()
	require.NoError(t, bkt.Upload(ctx, objectName("x", time.Now()), strings.NewReader(`{"format":2}`)))
	before := bkt.Objects()
	_, err := NewReader(bkt).List(ctx)
	require.ErrorIs(t, err, format.ErrNewer)
	require.ErrorIs(t, new(Writer).Write(ctx, bkt, Entry{Name: "x"}, time.Now()), format.ErrNewer)
	require.ErrorIs(t, Remove(ctx, bkt, "x"), format.ErrNewer)
	require.Equal(t, before, bkt.Objects())
}

type failingBucket struct{ objstore.Bucket }

func (failingBucket) Iter(context.Context, string, func(string) error, ...objstore.IterOption) error {
	return errors.New("down")
}

func TestBucketDown(t *testing.T) {
	_, err := NewReader(failingBucket{objstore.NewInMemBucket()}).List(context.Background())
	require.ErrorContains(t, err, "list registry entries: down")
}

// countingBucket counts successful Get calls.
type countingBucket struct {
	objstore.Bucket
	gets int
}

func (c *countingBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	r, err := c.Bucket.Get(ctx, name)
	if err == nil {
		c.gets++
	}
	return r, err
}

func TestReaderCachesEntries(t *testing.T) {
	bkt := &countingBucket{Bucket: objstore.NewInMemBucket()}
	put(t, bkt, Entry{Name: "a", Held: slots.Of(1)})
	put(t, bkt, Entry{Name: "b", Held: slots.Of(2)})
	r := NewReader(bkt)
	list := func() (held []slots.Set) {
		entries, err := r.List(t.Context())
		require.NoError(t, err)
		for _, e := range entries {
			held = append(held, e.Held)
		}
		return held
	}
	for range 2 {
		require.Equal(t, []slots.Set{slots.Of(1), slots.Of(2)}, list())
		require.Equal(t, 2, bkt.gets)
	}
	put(t, bkt.Bucket, Entry{Name: "b", Held: slots.Of(3)})
	require.Equal(t, []slots.Set{slots.Of(1), slots.Of(3)}, list())
	require.Equal(t, 3, bkt.gets)
	require.NoError(t, Remove(t.Context(), bkt, "a"))
	require.Equal(t, []slots.Set{slots.Of(3)}, list())
	put(t, bkt, Entry{Name: "a", Held: slots.Of(5)})
	require.Equal(t, []slots.Set{slots.Of(5), slots.Of(3)}, list(), "recreated entry")
}

// delayedBucket fails uploads but queues them for the test to complete later.
type delayedBucket struct {
	objstore.Bucket
	pending []func() error
}

func (s *delayedBucket) Upload(_ context.Context, name string, r io.Reader, _ ...objstore.ObjectUploadOption) error {
	content, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	upload := func() error { return s.Bucket.Upload(context.Background(), name, bytes.NewReader(content)) }
	s.pending = append(s.pending, upload)
	return errors.New("timeout")
}

// A delayed upload must not override later writes by the same process or its successor, and must be cleaned up.
func TestDelayedWrites(t *testing.T) {
	ctx := t.Context()
	bkt := objstore.NewInMemBucket()
	now := time.Now()
	delayed := &delayedBucket{Bucket: bkt}
	held := func() slots.Set {
		e, err := Read(ctx, bkt, "a")
		require.NoError(t, err)
		entries, err := NewReader(bkt).List(ctx)
		require.NoError(t, err)
		require.Equal(t, []Entry{*e}, entries)
		return e.Held
	}
	// A version is named by its time, raised to 1ms past both the Writer's last attempt and the newest listed version.
	// Writes 2 to 4 thus get 1h, 1h+1ms and 1h+2ms. The next Writer cannot see write 4, so it wins only by its clock.
	var w Writer
	require.NoError(t, w.Write(ctx, bkt, Entry{Name: "a", Held: slots.Of(1)}, now))
	require.Error(t, w.Write(ctx, delayed, Entry{Name: "a", Held: slots.Of(2)}, now.Add(time.Hour)))
	require.NoError(t, w.Write(ctx, bkt, Entry{Name: "a", Held: slots.Of(3)}, now.Add(time.Minute)), "clock rewound")
	require.Error(t, w.Write(ctx, delayed, Entry{Name: "a", Held: slots.Of(4)}, now.Add(time.Minute)))
	w = Writer{}
	require.NoError(t, w.Write(ctx, bkt, Entry{Name: "a", Held: slots.Of(5)}, now.Add(2*time.Hour)))
	for _, deliver := range delayed.pending {
		require.NoError(t, deliver())
		require.Equal(t, slots.Of(5), held())
	}
	w = Writer{}
	require.NoError(t, w.Write(ctx, bkt, Entry{Name: "a", Held: slots.Of(6)}, now), "restart with a slower clock")
	require.Equal(t, slots.Of(6), held())
	require.Len(t, bkt.Objects(), 2, "the previous version is kept for concurrent readers")
	require.NoError(t, Remove(ctx, bkt, "a"))
	require.Empty(t, bkt.Objects())
}

// racingBucket runs beforeGet once, between a listing and the following Get.
type racingBucket struct {
	objstore.Bucket
	beforeGet func()
}

func (h *racingBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if f := h.beforeGet; f != nil {
		h.beforeGet = nil
		f()
	}
	return h.Bucket.Get(ctx, name)
}

func TestReadDuringWrite(t *testing.T) {
	bkt := &racingBucket{Bucket: objstore.NewInMemBucket()}
	put(t, bkt, Entry{Name: "a", Held: slots.Of(1)})
	bkt.beforeGet = func() {
		// Each write keeps only one earlier version, so these delete the one that Read has listed.
		for k := range slots.Slot(3) {
			put(t, bkt.Bucket, Entry{Name: "a", Held: slots.Of(2 + k)})
		}
	}
	e, err := Read(t.Context(), bkt, "a")
	require.NoError(t, err)
	require.Equal(t, slots.Of(4), e.Held)
	bkt.beforeGet = func() { require.NoError(t, Remove(t.Context(), bkt.Bucket, "a")) }
	entries, err := NewReader(bkt).List(t.Context())
	require.NoError(t, err)
	require.Empty(t, entries)
}

func TestRead(t *testing.T) {
	ctx := context.Background()
	bkt := objstore.NewInMemBucket()
	e, err := Read(ctx, bkt, "a")
	require.NoError(t, err)
	require.Nil(t, e)
	put(t, bkt, Entry{Name: "a", Held: slots.Of(1)})
	e, err = Read(ctx, bkt, "a")
	require.NoError(t, err)
	require.Equal(t, slots.Of(1), e.Held)
}
