package main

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

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	holders "github.com/varvedb/varve/querier/quorum"
)

// entry is what the registry has of this member.
func (c *cluster) entry(t *testing.T) *registry.Entry {
	t.Helper()
	e, err := registry.Read(t.Context(), c.v.bucket, "i")
	require.NoError(t, err)
	require.NotNil(t, e)
	return e
}

// The registry never has a floor above a sample that is acknowledged and not in the bucket.
func TestFloorIsLoweredBeforeAnythingOlderIsTaken(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	c.v.ingester.SetFloor(1 << 62)
	require.ErrorContains(t, c.writeAt("a", time.Now()), "joining", "what an earlier process has promised is not known yet")
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.active())
	require.NoError(t, c.writeAt("a", time.Now()))
	require.Zero(t, c.entry(t).Floor)
	require.NoError(t, c.own.raiseFloor(ctx))
	floor := c.entry(t).Floor
	require.Equal(t, c.v.ingester.NextFloor(), floor)
	require.Positive(t, floor)

	// After a restart the promise holds.
	c.v.ingester.SetFloor(1 << 62)
	c.own.floor.Store(0)
	require.NoError(t, c.ensureRegistered(ctx))
	require.Greater(t, c.v.ingester.Floor(), floor, "it may have been about to write a higher one")
	require.NoError(t, c.own.writeDown(ctx))
	require.Equal(t, floor, c.v.ingester.Floor())
	require.Equal(t, floor, c.entry(t).Floor)

	up := c.v.bucket.Bucket
	c.v.bucket.Bucket = away{up}
	old := time.UnixMilli(floor).Add(-24 * time.Hour)
	err := c.writeAt("new", old)
	require.Equal(t, series.Unavailable, series.KindOf(err), err)
	require.NoError(t, c.writeAt("new", time.Now()), "what is recent does not need the bucket")
	require.Error(t, c.writeAt("newer", old))
	c.v.bucket.Bucket = up
	require.NoError(t, c.writeAt("newer", old))
	lowered := c.entry(t).Floor
	require.LessOrEqual(t, lowered, old.UnixMilli())
	require.Positive(t, lowered, "what is older is in the bucket still")
	require.NoError(t, c.own.raiseFloor(ctx))
	require.Equal(t, lowered, c.entry(t).Floor, "the old sample is here only")
}

// While the registry cannot be read an earlier process may have promised anything that one can promise.
func TestFloorOfAnEarlierProcessThatIsNotKnown(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	require.NoError(t, errors.Join(os.WriteFile(c.own.registeredFile(), nil, 0o666), c.own.announce(slots.All())))
	c.v.bucket.Bucket = away{c.v.bucket.Bucket}
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.active())
	require.NoError(t, c.writeAt("a", time.Now()))
	require.Error(t, c.writeAt("b", time.Now().Add(-ingester.FloorAge-time.Minute)))
}

// away is a bucket that does not answer.
type away struct{ objstore.Bucket }

func (a away) Get(context.Context, string) (io.ReadCloser, error) { return nil, errors.New("away") }
func (a away) Upload(context.Context, string, io.Reader, ...objstore.ObjectUploadOption) error {
	return errors.New("away")
}

// late is a bucket that does not answer in time, and gets what it was sent when deliver is called.
type late struct {
	objstore.Bucket
	sent *[]func() error
}

func (l late) Upload(_ context.Context, name string, r io.Reader, _ ...objstore.ObjectUploadOption) error {
	content, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	*l.sent = append(*l.sent, func() error { return l.Bucket.Upload(context.Background(), name, bytes.NewReader(content)) })
	return errors.New("no answer")
}

// A write into the registry may come through when nobody waits for it any more, as it was given up or its process killed. It hides nothing that was taken since.
func TestAFloorThatComesLate(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.active())
	require.NoError(t, c.writeAt("a", time.Now()))
	up, sent := c.v.bucket.Bucket, []func() error{}
	c.v.bucket.Bucket = late{up, &sent}
	require.Error(t, c.own.raiseFloor(ctx))
	c.v.bucket.Bucket = up
	for _, tenant := range []string{"this-process", "the-next-one"} {
		old := time.Now().Add(-24 * time.Hour)
		require.NoError(t, c.writeAt(tenant, old))
		require.Len(t, sent, 1)
		require.NoError(t, sent[0]())
		require.LessOrEqual(t, c.entry(t).Floor, old.UnixMilli())

		c.own.writer = registry.Writer{}
		c.own.edition = 0
		require.NoError(t, c.ensureRegistered(ctx))
		require.NoError(t, c.own.writeDown(ctx))
		c.v.ingester.SetFloor(time.Now().UnixMilli())
	}
}

// hangs is a bucket that does not answer as long as somebody waits.
type hangs struct {
	objstore.Bucket
	asked chan struct{}
}

func (h hangs) Upload(ctx context.Context, _ string, _ io.Reader, _ ...objstore.ObjectUploadOption) error {
	h.asked <- struct{}{}
	<-ctx.Done()
	return ctx.Err()
}

// While the bucket hangs a request with very old samples waits no longer than its sender, whoever writes the registry meanwhile.
func TestVeryOldSamplesWhileTheBucketHangs(t *testing.T) {
	t.Parallel() // it takes seconds
	c := newMember(t)
	require.NoError(t, c.ensureRegistered(t.Context()))
	require.NoError(t, c.active())
	require.NoError(t, c.writeAt("a", time.Now()))
	require.NoError(t, c.own.raiseFloor(t.Context()))
	up := c.v.bucket.Bucket
	defer func() { c.v.bucket.Bucket = up }()
	bucket := hangs{up, make(chan struct{}, 1)}
	c.v.bucket.Bucket = bucket
	life, end := context.WithCancel(t.Context())
	written := make(chan error, 1)
	go func() { written <- c.own.writeDown(life) }()
	<-bucket.asked

	sender, giveUp := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer giveUp()
	err := c.send(sender, "new", time.Now().Add(-24*time.Hour))
	require.Equal(t, series.Unavailable, series.KindOf(err), err)
	require.ErrorContains(t, err, "wait until the registry in the bucket takes an entry")
	require.Empty(t, written, "it is still being written")
	require.NoError(t, c.writeAt("new", time.Now()))
	end()
	require.Error(t, <-written)
}

// A query does without an ingester on the word of the registry as it is now: what was read before may be out of date.
func TestInBucket(t *testing.T) {
	c, ctx := newMember(t), t.Context()
	for name, s := range map[string]struct {
		known, now *registry.Entry
		want       bool
	}{
		"it was so, and is":         {&registry.Entry{Floor: 11}, &registry.Entry{Floor: 11}, true},
		"the query is too young":    {&registry.Entry{Floor: 10}, &registry.Entry{Floor: 10}, false},
		"something older came":      {&registry.Entry{Floor: 11}, &registry.Entry{Floor: 5}, false},
		"an older version":          {&registry.Entry{}, &registry.Entry{}, false},
		"it has lost what it had":   {&registry.Entry{Floor: 11}, &registry.Entry{Floor: 11, Lost: slots.Of(1), LostFloor: 10}, false},
		"it lost what is recent":    {&registry.Entry{Floor: 11}, &registry.Entry{Floor: 12, Lost: slots.Of(1), LostFloor: 11}, true},
		"it was forgotten":          {&registry.Entry{Floor: 11}, nil, false},
		"nobody has heard of it":    {nil, &registry.Entry{Floor: 11}, false},
		"it was not so a while ago": {&registry.Entry{Floor: 5}, &registry.Entry{Floor: 11}, false},
	} {
		v := &views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, entries: []registry.Entry{{Name: "other", Floor: 100}}}
		if s.known != nil {
			s.known.Name = "x"
			v.entries = append(v.entries, *s.known)
		}
		c.current.Store(v)
		require.NoError(t, registry.Remove(ctx, c.v.bucket, "x"))
		if s.now != nil {
			s.now.Name = "x"
			require.NoError(t, new(registry.Writer).Write(ctx, c.v.bucket, *s.now, time.Now()))
		}
		require.Equal(t, s.want, c.inBucket(ctx, "x", 10), name)
	}
	c.current.Store(&views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, entries: []registry.Entry{{Name: "x", Floor: 11}}})
	require.NoError(t, new(registry.Writer).Write(ctx, c.v.bucket, registry.Entry{Name: "x", Floor: 11}, time.Now()))
	require.True(t, c.inBucket(ctx, "x", 10))
	c.v.bucket.Bucket = away{c.v.bucket.Bucket}
	require.False(t, c.inBucket(ctx, "x", 10))
}
