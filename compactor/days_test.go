package compactor

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/days/daystest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// cut uploads two hours of a metric, as an ingester does.
func (s *store) cut(window int, gpu string) {
	daystest.Ship(s.t, s.bucket, tenant, blocktest.Write(s.t, func(app storage.AppenderV2) {
		for k := range 24 {
			at := day.Add(time.Duration(window)*2*time.Hour + time.Duration(k)*5*time.Minute).UnixMilli()
			_, err := app.Append(0, labels.FromStrings("__name__", "util", "gpu", gpu), 0, at, float64(k), nil, nil, storage.AppendV2Options{})
			require.NoError(s.t, err)
		}
	}))
}

// current returns the day, if one manifest has all of it.
func (s *store) current(replica ...string) *days.Manifest {
	s.t.Helper()
	written, err := days.List(s.t.Context(), s.bucket, tenant, nil)
	require.NoError(s.t, err)
	found := days.Complete(written, days.Needed(written), replica)
	if len(found) == 0 || found[0].From != day.UnixMilli() || found[0].To != day.Add(24*time.Hour).UnixMilli() {
		return nil
	}
	return found[0]
}

// levels returns the manifests of levels.
func (s *store) levels() []*days.Manifest {
	s.t.Helper()
	all, err := days.ListLevels(s.t.Context(), s.bucket, tenant, nil)
	require.NoError(s.t, err)
	return all
}

// objects returns how many objects columns have, but for those of levels.
func (s *store) objects() (n int) {
	ofLevels := map[string]bool{}
	for _, m := range s.levels() {
		for _, name := range m.Objects(tenant) {
			ofLevels[name] = true
		}
	}
	require.NoError(s.t, s.bucket.Iter(s.t.Context(), days.FolderOf(tenant)+"/", func(name string) error {
		if !strings.HasSuffix(name, "/") && !ofLevels[name] {
			n++
		}
		return nil
	}, objstore.WithRecursiveIter()))
	return n
}

// work lets a compactor do all that there is to do at a time.
func (s *store) work(c *Compactor, now time.Time) {
	c.now = func() time.Time { return now }
	for i := 0; c.Round(s.t.Context()); i++ {
		require.Less(s.t, i, 100, "the compactor comes to no end")
	}
}

// A day that is over is made of its parts. Late samples lead to a new version, some time after they came.
func TestColumnsOfADay(t *testing.T) {
	folder, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	s := &store{t: t, bucket: folder}
	for window := range 12 {
		s.cut(window, "0")
	}
	c := s.compactor(noon)
	s.work(c, day.Add(25*time.Hour))
	require.Nil(t, s.current(), "ingesters may still have something")
	soon := time.Now().Add(time.Hour)
	s.work(c, soon)
	first := s.current()
	require.NotNil(t, first)
	require.EqualValues(t, 12*24, first.Samples)
	require.Len(t, first.Sources, 12)
	require.Equal(t, 13*3, s.objects(), "the first part has the same table, and a file of its own")

	s.cut(3, "1")
	require.Nil(t, s.current(), "it lacks the late samples")
	s.work(c, soon)
	require.Nil(t, s.current(), "others may follow")
	later := soon.Add(c.cfg.SettleFew)
	s.work(c, later)
	second := s.current()
	require.NotNil(t, second)
	require.EqualValues(t, 13*24, second.Samples)
	require.GreaterOrEqual(t, s.objects(), 6, "queries may still read the first version")
	s.work(c, later.Add(3*time.Hour))
	require.Equal(t, 3, s.objects(), "the first version is gone")
}

// HA twins are there as they were sent for some time, and as one series for ever.
func TestColumnsOfTwins(t *testing.T) {
	s := &store{t: t, bucket: inMemory()}
	for window := range 13 {
		daystest.Ship(s.t, s.bucket, tenant, blocktest.Write(s.t, func(app storage.AppenderV2) {
			for k := range 24 {
				for twin := range 2 {
					at := day.Add(time.Duration(window)*2*time.Hour + time.Duration(k)*5*time.Minute).UnixMilli()
					ls := labels.FromStrings("__name__", "util", "replica", fmt.Sprint(twin))
					_, err := app.Append(0, ls, 0, at+int64(twin), float64(k), nil, nil, storage.AppendV2Options{})
					require.NoError(s.t, err)
				}
			}
		}))
	}
	c := s.compactor(noon)
	c.replicaLabels = func(string) []string { return []string{"other", "replica"} }
	now := time.Now().Add(time.Hour)
	s.work(c, now)
	merged := s.current("other", "replica")
	require.NotNil(t, merged)
	require.Equal(t, []string{"replica"}, merged.ReplicaLabels)
	require.EqualValues(t, 12*24, merged.Samples)
	require.EqualValues(t, 2*12*24, s.current().Samples)
	s.work(c, now.Add(4*time.Hour))
	require.Equal(t, 12, s.objects(), "two days, twice each")

	s.work(c, day.Add(24*time.Hour+c.cfg.KeepTwins+1))
	s.work(c, day.Add(24*time.Hour+c.cfg.KeepTwins+3*time.Hour))
	require.Nil(t, s.current())
	require.Equal(t, 11, s.objects(), "who has an old list can still read")
	s.work(c, day.Add(24*time.Hour+c.cfg.KeepTwins+3*time.Hour+1))
	s.work(c, day.Add(24*time.Hour+c.cfg.KeepTwins+6*time.Hour))
	require.Equal(t, merged, s.current("other", "replica"))
	require.Equal(t, 9, s.objects())
	c.replicaLabels = func(string) []string { return []string{"other"} } // too late: nothing can be merged by other labels
	s.work(c, day.Add(24*time.Hour+c.cfg.KeepTwins+7*time.Hour))
	require.Equal(t, 9, s.objects())
}

// A day that has lost a file is written anew from its parts.
func TestUselessColumnsAreWrittenAnew(t *testing.T) {
	folder, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	s := &store{t: t, bucket: folder}
	s.cut(0, "0")
	s.cut(1, "0")
	c := s.compactor(noon)
	now := time.Now().Add(time.Hour)
	s.work(c, now)
	first := s.current()
	require.NotNil(t, first)

	require.NoError(t, s.bucket.Delete(t.Context(), first.Objects(tenant)[1]))
	for hours := 1; hours < 6; hours++ {
		s.work(c, now.Add(time.Duration(hours)*time.Hour))
	}
	require.NoError(t, days.Fetch(t.Context(), s.bucket, tenant, "", s.current()))
	require.Equal(t, 3, s.objects())
}

// late returns a day whose parts are gone, and a later version of it that was just written for late samples.
func (s *store) late(c *Compactor, now time.Time) (first, second *days.Manifest) {
	s.cut(0, "0")
	s.cut(1, "0")
	s.work(c, now)
	s.work(c, now.Add(4*time.Hour))
	first = s.current()
	require.NotNil(s.t, first)
	require.Equal(s.t, 3, s.objects())
	s.cut(2, "1")
	s.work(c, now.Add(48*time.Hour))
	second = s.current()
	require.EqualValues(s.t, 3*24, second.Samples)
	return first, second
}

// Columns that replace others are no reason to delete these if a file is missing or damaged.
func TestFaultyColumnsReplaceNoOthers(t *testing.T) {
	for what, spoil := range map[string]func(s *store, object string){
		"missing": func(s *store, object string) { require.NoError(s.t, s.bucket.Delete(s.t.Context(), object)) },
		"damaged": func(s *store, object string) {
			s.change(object, func(b []byte) []byte { b[len(b)/2] ^= 1; return b })
		},
		"short": func(s *store, object string) { s.change(object, func(b []byte) []byte { return b[:len(b)/2] }) },
	} {
		t.Run(what, func(t *testing.T) {
			s := &store{t: t, bucket: inMemory()}
			now := time.Now().Add(time.Hour)
			c := s.compactor(now)
			_, second := s.late(c, now)
			spoil(s, second.Objects(tenant)[1])
			c = s.compactor(now)
			for hours := 49; hours < 60; hours++ {
				s.work(c, now.Add(time.Duration(hours)*time.Hour))
			}
			again := s.current()
			require.NotNil(t, again)
			require.EqualValues(t, 3*24, again.Samples)
			require.NoError(t, days.Fetch(t.Context(), s.bucket, tenant, "", again))
			require.Equal(t, 3, s.objects())
		})
	}
}

// Nobody knows what a manifest has that is damaged, or of a later version. So all of its day stays, whatever else there
// is of the day.
func TestFilesOfADamagedManifestStay(t *testing.T) {
	s := &store{t: t, bucket: inMemory()}
	now := time.Now().Add(time.Hour)
	c := s.compactor(now)
	_, second := s.late(c, now)
	s.work(c, now.Add(49*time.Hour))
	s.work(c, now.Add(52*time.Hour))
	require.Equal(t, 3, s.objects())
	r, err := s.bucket.Get(t.Context(), second.Name())
	require.NoError(t, err)
	whole, err := io.ReadAll(r)
	require.NoError(t, err)
	require.NoError(t, s.bucket.Upload(t.Context(), second.Name(), bytes.NewReader(whole[1:])))

	s.cut(3, "2")
	c = s.compactor(now)
	for hours := 100; hours < 110; hours++ {
		s.work(c, now.Add(time.Duration(hours)*time.Hour))
	}
	require.NoError(t, s.bucket.Upload(t.Context(), second.Name(), bytes.NewReader(whole)))
	for hours := 110; hours < 120; hours++ {
		s.work(c, now.Add(time.Duration(hours)*time.Hour))
	}
	require.EqualValues(t, 4*24, s.current().Samples)
}

// A file that was lost and is there again is used again.
func TestARestoredFile(t *testing.T) {
	s := &store{t: t, bucket: inMemory()}
	now := time.Now().Add(time.Hour)
	c := s.compactor(now)
	_, second := s.late(c, now)
	s.work(c, now.Add(49*time.Hour))
	s.work(c, now.Add(52*time.Hour))
	object := second.Objects(tenant)[1]
	r, err := s.bucket.Get(t.Context(), object)
	require.NoError(t, err)
	content, err := io.ReadAll(r)
	require.NoError(t, err)
	require.NoError(t, s.bucket.Delete(t.Context(), object))
	s.cut(3, "2")
	s.work(c, now.Add(100*time.Hour))
	require.NoError(t, s.bucket.Upload(t.Context(), object, bytes.NewReader(content)))
	for hours := 101; hours < 140; hours += 3 {
		s.work(c, now.Add(time.Duration(hours)*time.Hour))
	}
	require.EqualValues(t, 4*24, s.current().Samples)
	require.Equal(t, 3, s.objects())
}

// One compactor finds that a file is missing, and another one writes it anew, under the same name. Then it stays.
func TestADayThatAnotherCompactorMended(t *testing.T) {
	s := &store{t: t, bucket: inMemory()}
	daystest.Ship(t, s.bucket, tenant, blocktest.Write(t, func(app storage.AppenderV2) {
		for _, twin := range []string{"a", "b"} {
			ls := labels.FromStrings("__name__", "util", "replica", twin)
			_, err := app.Append(0, ls, 0, day.UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}
	}))
	now := time.Now().Add(time.Hour)
	cleans, writes := s.compactor(now), s.compactor(now)
	cleans.mine = func(work string) bool { return work == tenant }
	writes.mine = func(work string) bool { return work != tenant }
	replica := func(string) []string { return []string{"replica"} }
	cleans.replicaLabels, writes.replicaLabels = replica, replica
	s.work(writes, now)
	merged := s.current("replica")
	require.NotNil(t, merged)
	require.NoError(t, s.bucket.Delete(t.Context(), merged.Objects(tenant)[0]))
	for hours := 1; hours < 20; hours++ {
		s.work(cleans, now.Add(time.Duration(hours)*time.Hour))
		s.work(writes, now.Add(time.Duration(hours)*time.Hour))
		if hours > 5 {
			require.Equal(t, merged, s.current("replica"))
			require.NoError(t, days.Fetch(t.Context(), s.bucket, tenant, "", merged))
		}
	}
	require.Empty(t, cleans.faulty)
}

// An upload that was begun again is not deleted because an earlier one came to no end.
func TestUploadsThatAreBegunAgain(t *testing.T) {
	s := &store{t: t, bucket: inMemory()}
	now := time.Now().Add(time.Hour)
	c := s.compactor(now)
	s.cut(0, "0")
	s.work(c, now)
	object := days.FolderOf(tenant) + "/" + day.Format(time.DateOnly) + "/begun.parquet"
	upload := func() { require.NoError(t, s.bucket.Upload(t.Context(), object, strings.NewReader("x"))) }
	upload()
	s.work(c, now.Add(time.Hour))
	upload()
	s.work(c, now.Add(4*time.Hour))
	require.Equal(t, 4, s.objects())
	s.work(c, now.Add(7*time.Hour))
	require.Equal(t, 3, s.objects())
}

// A day that cannot be written leaves the blocks as they are, and is tried again.
func TestColumnsThatCannotBeUploaded(t *testing.T) {
	inner := objstore.NewInMemBucket()
	s := &store{t: t, bucket: &bucket.Opened{Bucket: inner}}
	for window := range 2 {
		s.cut(window, fmt.Sprint(window))
	}
	refusing := &noColumns{Bucket: inner, refuse: true}
	s.bucket.Bucket = refusing
	c := s.compactor(noon)
	s.work(c, noon)
	require.Nil(t, s.current())
	require.Positive(t, refusing.refused)
	refusing.refuse = false
	s.work(c, noon.Add(time.Minute))
	require.NotNil(t, s.current())
}

// noColumns refuses objects of columns.
type noColumns struct {
	objstore.Bucket
	refuse  bool
	refused int
}

func (n *noColumns) Upload(
	ctx context.Context, name string, r io.Reader, options ...objstore.ObjectUploadOption,
) error {
	if n.refuse && strings.HasPrefix(name, "__varve__/days/") {
		n.refused++
		return fmt.Errorf("no room for %s", name)
	}
	return n.Bucket.Upload(ctx, name, r, options...)
}

// Two parts may have the samples of one block, as blocks of older versions do. The day with HA twins as one series has no
// more sources than the one in which these are as they were sent: else it would replace that one.
func TestPartsThatShareASource(t *testing.T) {
	s := &store{t: t, bucket: inMemory()}
	for ingester := range byte(2) {
		dir := blocktest.Write(t, func(app storage.AppenderV2) {
			for _, twin := range []string{"a", "b"} {
				ls := labels.FromStrings("__name__", "util", "replica", twin)
				_, err := app.Append(0, ls, 0, day.UnixMilli()+int64(ingester), 1, nil, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		})
		document, err := os.ReadFile(filepath.Join(dir, bucket.MetaFile))
		require.NoError(t, err)
		meta, err := bucket.ParseMeta(document)
		require.NoError(t, err)
		meta.Compaction.Sources = []ulid.ULID{{0, 1, ingester}, {0, 2}}
		require.NoError(t, bucket.WriteMeta(meta, dir))
		daystest.Ship(t, s.bucket, tenant, dir, "replica")
	}
	c := s.compactor(noon)
	c.replicaLabels = func(string) []string { return []string{"replica"} }
	s.work(c, noon)
	require.NotNil(t, s.current("replica"))
	sent := s.needed()
	require.Len(t, sent, 1)
	require.Empty(t, sent[0].ReplicaLabels)
	require.Len(t, sent[0].Sources, 3)
}

// A day gets its levels together with its samples. A day that is there already gets them, too, and they follow when
// late samples come.
func TestLevelsOfADay(t *testing.T) {
	s := &store{t: t, bucket: inMemory()}
	now := time.Now().Add(time.Hour)
	c := s.compactor(now)
	widths := func(samples int64) (all []time.Duration) {
		for _, m := range s.levels() {
			require.NoError(t, days.Fetch(t.Context(), s.bucket, tenant, "", m))
			if m.Samples == samples {
				all = append(all, time.Duration(m.Window)*time.Millisecond)
			}
		}
		return all
	}
	both := []time.Duration{time.Hour, 5 * time.Minute}
	_, second := s.late(c, now)
	require.Equal(t, both, widths(second.Samples))
	s.work(c, now.Add(52*time.Hour))
	require.Len(t, s.levels(), 2, "those of the first version are gone")

	for _, m := range s.levels() { // as if the day were older than levels are
		for _, name := range m.Objects(tenant) {
			require.NoError(t, s.bucket.Delete(t.Context(), name))
		}
	}
	s.work(c, now.Add(53*time.Hour))
	require.Equal(t, both, widths(second.Samples))
	require.Equal(t, second.Name(), s.current().Name())
}
