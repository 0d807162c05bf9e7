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

	"github.com/varvedb/varve/pkg/slots"
)

// put writes an entry as a process does that has just begun.
func put(t *testing.T, bkt objstore.Bucket, e Entry) {
	t.Helper()
	require.NoError(t, new(Writer).Write(t.Context(), bkt, e, time.Now()))
}

func TestEntriesComeBack(t *testing.T) {
	ctx, bkt := context.Background(), objstore.NewInMemBucket()
	got, err := NewReader(bkt).List(ctx)
	require.NoError(t, err)
	require.Empty(t, got)

	a := Entry{Name: "b/ä", Zone: "z1", Host: "h", Cluster: "c", Held: slots.Of(1, 1023), Written: time.UnixMilli(1234).UTC(), Lost: slots.Of(7), LostAt: time.UnixMilli(99).UTC(), Joining: true, Floor: 98, LostFloor: 97}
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
	require.NoError(t, Remove(ctx, bkt, a.Name), "it is gone, and that is what was wanted")
	got, err = NewReader(bkt).List(ctx)
	require.NoError(t, err)
	require.Equal(t, []Entry{b}, got)
}

// An ingester that comes back writes its entry at any moment while somebody removes the old one.
func TestRemovingAnOldEntryLeavesANewOne(t *testing.T) {
	old, back := Entry{Name: "a", Written: time.UnixMilli(1).UTC()}, Entry{Name: "a", Written: time.UnixMilli(2).UTC()}
	isOld := func(e *Entry) bool { return e.Written.Equal(old.Written) }
	for moment := range 10 { // it comes back at the n-th call of the bucket
		bkt := &interrupted{Bucket: objstore.NewInMemBucket()}
		put(t, bkt, old)
		bkt.left, bkt.then = moment, func() { put(t, bkt.Bucket, back) }
		removed, err := RemoveIf(t.Context(), bkt, "a", isOld)
		require.NoError(t, err)
		if bkt.left >= 0 {
			require.True(t, removed)
			require.Greater(t, moment, 3)
			return
		}
		e, err := Read(t.Context(), bkt.Bucket, "a")
		require.NoError(t, err)
		require.Equal(t, &back, e, "call %d", moment)
	}
	t.Fatal("it makes more calls than that")
}

// interrupted calls then before its call number left, counted from 0.
type interrupted struct {
	objstore.Bucket
	left int
	then func()
}

func (b *interrupted) call() {
	if b.left--; b.left == -1 && b.then != nil {
		b.then()
	}
}

func (b *interrupted) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	b.call()
	return b.Bucket.Iter(ctx, dir, f, o...)
}

func (b *interrupted) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	b.call()
	return b.Bucket.Get(ctx, name)
}

func (b *interrupted) Delete(ctx context.Context, name string) error {
	b.call()
	return b.Bucket.Delete(ctx, name)
}

// What was lost counts among what was acknowledged.
func TestInBucketBefore(t *testing.T) {
	for _, s := range []struct {
		entry Entry
		want  int64
	}{
		{Entry{}, 0},
		{Entry{Floor: 5}, 5},
		{Entry{Floor: 5, Lost: slots.Of(1), LostFloor: 3}, 3},
		{Entry{Floor: 3, Lost: slots.Of(1), LostFloor: 5}, 3},
		{Entry{Floor: 5, Lost: slots.Of(1)}, 0},
	} {
		require.Equal(t, s.want, s.entry.InBucketBefore(), "%+v", s.entry)
	}
}

// What cannot be understood is somebody who may hold anything, never nobody.
func TestDamagedEntries(t *testing.T) {
	ctx := context.Background()
	for _, object := range []string{single("x"), object("x", time.Now())} {
		for _, content := range []string{"", "{", `{"name":"x"}`, `{"name":"y","held":"` + strings.Repeat("00", 128) + `"}`, `{"name":"x","held":"00"}`, `{"name":"x","held":"zz"}`} {
			bkt := objstore.NewInMemBucket()
			require.NoError(t, bkt.Upload(ctx, object, strings.NewReader(content)))
			require.NoError(t, bkt.Upload(ctx, object+".tmp", strings.NewReader(content)))
			got, err := NewReader(bkt).List(ctx)
			require.NoError(t, err)
			require.Len(t, got, 1)
			got[0].Written = time.Time{}
			require.Equal(t, []Entry{{Name: "x", Held: slots.All()}}, got, content)
		}
	}
}

type down struct{ objstore.Bucket }

func (down) Iter(context.Context, string, func(string) error, ...objstore.IterOption) error {
	return errors.New("down")
}

func TestBucketDown(t *testing.T) {
	_, err := NewReader(down{objstore.NewInMemBucket()}).List(context.Background())
	require.ErrorContains(t, err, "list ingesters in the registry: down")
}

// counted counts what is read of a bucket.
type counted struct {
	objstore.Bucket
	gets int
}

func (c *counted) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	r, err := c.Bucket.Get(ctx, name)
	if err == nil {
		c.gets++
	}
	return r, err
}

// Entries that did not change are not read again.
func TestOnlyChangesAreRead(t *testing.T) {
	bkt := &counted{Bucket: objstore.NewInMemBucket()}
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
	put(t, bkt, Entry{Name: "b", Held: slots.Of(3)})
	require.Equal(t, []slots.Set{slots.Of(1), slots.Of(3)}, list())
	require.Equal(t, 3, bkt.gets)
	require.NoError(t, Remove(t.Context(), bkt, "a"))
	require.Equal(t, []slots.Set{slots.Of(3)}, list())
	put(t, bkt, Entry{Name: "a", Held: slots.Of(5)})
	require.Equal(t, []slots.Set{slots.Of(5), slots.Of(3)}, list(), "a new one of an old name")
}

// slow is a bucket that gets what it was sent when deliver is called.
type slow struct {
	objstore.Bucket
	sent []func() error
}

func (s *slow) Upload(_ context.Context, name string, r io.Reader, _ ...objstore.ObjectUploadOption) error {
	content, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	s.sent = append(s.sent, func() error { return s.Bucket.Upload(context.Background(), name, bytes.NewReader(content)) })
	return errors.New("no answer")
}

// A write that nobody waits for any more may come through after later ones, of the same process or of the next, and changes nothing. Nor does the bucket fill.
func TestWritesThatComeLate(t *testing.T) {
	ctx, bkt, now := t.Context(), objstore.NewInMemBucket(), time.Now()
	late := &slow{Bucket: bkt}
	held := func() slots.Set {
		e, err := Read(ctx, bkt, "a")
		require.NoError(t, err)
		all, err := NewReader(bkt).List(ctx)
		require.NoError(t, err)
		require.Equal(t, []Entry{*e}, all)
		return e.Held
	}
	var w Writer
	require.NoError(t, w.Write(ctx, bkt, Entry{Name: "a", Held: slots.Of(1)}, now))
	require.Error(t, w.Write(ctx, late, Entry{Name: "a", Held: slots.Of(2)}, now.Add(time.Hour)))
	require.NoError(t, w.Write(ctx, bkt, Entry{Name: "a", Held: slots.Of(3)}, now.Add(time.Minute)), "the clock was wrong")
	require.Error(t, w.Write(ctx, late, Entry{Name: "a", Held: slots.Of(4)}, now.Add(time.Minute)))
	w = Writer{}
	require.NoError(t, w.Write(ctx, bkt, Entry{Name: "a", Held: slots.Of(5)}, now.Add(2*time.Hour)))
	for _, deliver := range late.sent {
		require.NoError(t, deliver())
		require.Equal(t, slots.Of(5), held())
	}
	w = Writer{}
	require.NoError(t, w.Write(ctx, bkt, Entry{Name: "a", Held: slots.Of(6)}, now), "a clock that is behind that of the process before")
	require.Equal(t, slots.Of(6), held())
	require.Len(t, bkt.Objects(), 2, "the one before stays for those who are about to read it")
	require.NoError(t, Remove(ctx, bkt, "a"))
	require.Empty(t, bkt.Objects())
}

// Earlier versions have one object for an entry, and write it over and over.
func TestEntriesOfEarlierVersions(t *testing.T) {
	ctx, bkt := t.Context(), objstore.NewInMemBucket()
	earlier := func(written string) {
		require.NoError(t, bkt.Upload(ctx, single("a"), strings.NewReader(`{"version":1,"name":"a","held":"`+strings.Repeat("ff", 128)+`","written":"`+written+`","floor":7}`)))
	}
	read := func() Entry {
		e, err := Read(ctx, bkt, "a")
		require.NoError(t, err)
		all, err := NewReader(bkt).List(ctx)
		require.NoError(t, err)
		require.Equal(t, []Entry{*e}, all)
		return *e
	}
	earlier("2026-12-09T14:00:00Z")
	require.Equal(t, Entry{Name: "a", Held: slots.All(), Written: time.Date(2026, 12, 9, 14, 0, 0, 0, time.UTC), Floor: 7}, read())
	e := Entry{Name: "a", Held: slots.Of(1), Written: time.Date(2026, 12, 9, 15, 0, 0, 0, time.UTC)}
	put(t, bkt, e)
	require.Len(t, bkt.Objects(), 1)
	require.Equal(t, e, read())
	earlier("2026-12-09T14:30:00Z")
	require.Equal(t, e, read(), "it comes late")
	earlier("2026-12-09T16:00:00Z")
	require.Equal(t, slots.All(), read().Held, "the version before is at work again")
	require.NoError(t, Remove(ctx, bkt, "a"))
	require.Empty(t, bkt.Objects())
}

// hasty is a bucket where an entry is written again between a look at the list and a look at what is in it.
type hasty struct {
	objstore.Bucket
	meanwhile func()
}

func (h *hasty) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if f := h.meanwhile; f != nil && name != single("a") {
		h.meanwhile = nil
		f()
	}
	return h.Bucket.Get(ctx, name)
}

func TestEntriesThatAreWrittenMeanwhile(t *testing.T) {
	bkt := &hasty{Bucket: objstore.NewInMemBucket()}
	put(t, bkt, Entry{Name: "a", Held: slots.Of(1)})
	bkt.meanwhile = func() {
		for k := range slots.Slot(3) {
			put(t, bkt.Bucket, Entry{Name: "a", Held: slots.Of(2 + k)})
		}
	}
	e, err := Read(t.Context(), bkt, "a")
	require.NoError(t, err)
	require.Equal(t, slots.Of(4), e.Held)
	bkt.meanwhile = func() { require.NoError(t, Remove(t.Context(), bkt.Bucket, "a")) }
	all, err := NewReader(bkt).List(t.Context())
	require.NoError(t, err)
	require.Empty(t, all)
}

func TestReadOne(t *testing.T) {
	ctx, bkt := context.Background(), objstore.NewInMemBucket()
	e, err := Read(ctx, bkt, "a")
	require.NoError(t, err)
	require.Nil(t, e)
	put(t, bkt, Entry{Name: "a", Held: slots.Of(1)})
	e, err = Read(ctx, bkt, "a")
	require.NoError(t, err)
	require.Equal(t, slots.Of(1), e.Held)
}
