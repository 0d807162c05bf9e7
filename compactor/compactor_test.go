package compactor

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/days/daystest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	ranges "github.com/varvedb/varve/pkg/rangecache"
)

const tenant = "fleet"

const (
	minTime = int64(-1 << 60)
	maxTime = int64(1 << 60)
)

// noon is when all that these tests upload is long in the bucket.
var noon = time.Now().Add(100 * time.Hour)

// day is the day whose samples are merged.
var day = time.Now().Add(-72 * time.Hour).UTC().Truncate(24 * time.Hour)

// store is a bucket with what it should answer.
type store struct {
	t      *testing.T
	bucket *bucket.Opened
	want   map[string]string
}

// windows is of how many times two hours newStore has something.
const windows = 4

// newStore has what three ingesters put there of a day, every two hours, none of which has all; where one of them has
// another value than the two others, theirs counts. put does it with a block of one of them.
func newStore(t *testing.T, b *bucket.Opened, put func(dir string)) *store {
	s := &store{t: t, bucket: b, want: map[string]string{}}
	if put == nil {
		put = func(dir string) { daystest.Ship(t, b, tenant, dir) }
	}
	for window := range windows {
		for replica := range 3 {
			put(blocktest.Write(t, func(app storage.AppenderV2) {
				for i := range 6 {
					ls := labels.FromStrings("__name__", "x", "gpu", fmt.Sprint(i))
					for k := range 24 { // each 5 minutes
						if (k+i+window)%7 == replica {
							continue // it was away
						}
						at := day.Add(time.Duration(window)*2*time.Hour + time.Duration(k)*5*time.Minute).UnixMilli()
						n := int64(window*24 + k)
						v, h := float64(n), (*histogram.Histogram)(nil)
						if i == 5 {
							v, h = 0, tsdbutil.GenerateTestHistogram(n%50)
						} else if k == 3 && replica == window%3 && (k+i+window)%7 > 2 {
							v = -1
						}
						_, err := app.Append(0, ls, 0, at, v, h, nil, storage.AppendV2Options{})
						require.NoError(t, err)
						want := fmt.Sprint(n)
						if i == 5 {
							want = fmt.Sprint(tsdbutil.GenerateTestHistogram(n % 50).Count)
						}
						s.want[fmt.Sprint(ls, at)] = want
					}
				}
			}))
		}
	}
	return s
}

// needed returns the manifests that queries read.
func (s *store) needed() []*days.Manifest {
	s.t.Helper()
	all, err := days.List(context.Background(), s.bucket, tenant, nil)
	require.NoError(s.t, err)
	return days.Needed(all)
}

// check reads all columns: every sample is there, once.
func (s *store) check() {
	s.t.Helper()
	columns, err := ranges.New(ranges.Config{}, s.bucket, nil, nil)
	require.NoError(s.t, err)
	defer columns.Close()
	q := days.NewReader(columns, 1<<20, nil).Querier(tenant, s.needed(), minTime, maxTime)
	got := map[string]string{}
	set := q.Select(context.Background(), true, nil, labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+"))
	for set.Next() {
		it, before := set.At().Iterator(nil), int64(0)
		for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
			require.Greater(s.t, it.AtT(), before)
			before = it.AtT()
			text := ""
			if typ == chunkenc.ValFloat {
				_, v := it.At()
				text = fmt.Sprint(v)
			} else {
				_, h := it.AtFloatHistogram(nil)
				text = fmt.Sprint(h.Count)
			}
			got[fmt.Sprint(set.At().Labels(), it.AtT())] = text
		}
		require.NoError(s.t, it.Err())
	}
	require.NoError(s.t, set.Err())
	require.NoError(s.t, q.Close())
	require.Equal(s.t, s.want, got)
}

func (s *store) compactor(now time.Time) *Compactor {
	cfg := DefaultConfig(2 * time.Hour)
	cfg.Dir = filepath.Join(s.t.TempDir(), "compactor")
	cfg.MinFreeDisk = 1
	cfg.KeepBlocks = 1e6 * time.Hour
	c, err := New(cfg, Options{Bucket: s.bucket, Now: func() time.Time { return now }})
	require.NoError(s.t, err)
	return c
}

func inMemory() *bucket.Opened { return &bucket.Opened{Bucket: objstore.NewInMemBucket()} }

// What three ingesters have of a day becomes one day, which has all that any of them had, once; what it was made of is
// deleted later.
func TestADayOfThreeIngesters(t *testing.T) {
	folder, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	for name, b := range map[string]*bucket.Opened{"folder": folder, "elsewhere": inMemory()} {
		t.Run(name, func(t *testing.T) {
			s := newStore(t, b, nil)
			s.check()
			require.Len(t, s.needed(), 3*windows)
			c := s.compactor(noon)
			s.work(c, noon)
			s.check()
			merged := s.needed()
			require.Len(t, merged, 1)
			require.Len(t, merged[0].Sources, 3*windows)
			require.Greater(t, s.objects(), 3*windows, "who has an old list can still read")
			s.work(c, noon.Add(3*time.Hour))
			require.Equal(t, 4, s.objects())
			s.check()
			entries, err := os.ReadDir(c.cfg.Dir)
			require.NoError(t, err)
			require.Empty(t, entries)
		})
	}
}

// While the day goes on, its parts become one each.
func TestPartsOfThreeIngesters(t *testing.T) {
	s := newStore(t, inMemory(), nil)
	c := s.compactor(noon)
	c.cfg.Late = 1e6 * time.Hour
	s.work(c, noon)
	require.Len(t, s.needed(), windows)
	s.check()
}

// flaky is a bucket that dies after some changes.
type flaky struct {
	objstore.Bucket
	mu   sync.Mutex
	left int
}

var errDead = errors.New("the machine is off")

func (f *flaky) change() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.left--
	if f.left < 0 {
		return errDead
	}
	return nil
}

func (f *flaky) Upload(ctx context.Context, name string, r io.Reader, options ...objstore.ObjectUploadOption) error {
	if err := f.change(); err != nil {
		return err
	}
	return f.Bucket.Upload(ctx, name, r, options...)
}

func (f *flaky) Delete(ctx context.Context, name string) error {
	if err := f.change(); err != nil {
		return err
	}
	return f.Bucket.Delete(ctx, name)
}

// Wherever a compactor is stopped, nothing is lost, and the next one brings it to an end.
func TestACompactorMayDieAnyTime(t *testing.T) {
	s := newStore(t, inMemory(), nil)
	whole := s.bucket.Bucket
	for step := 0; len(s.needed()) > 1; step++ {
		require.Less(t, step, 300)
		s.bucket.Bucket = &flaky{Bucket: whole, left: step % 9}
		s.compactor(noon).Round(t.Context())
		s.bucket.Bucket = whole
		s.check()
	}
	c := s.compactor(noon)
	for step := 0; s.objects() > 4; step++ {
		require.Less(t, step, 300)
		c.now = func() time.Time { return noon.Add(time.Duration(step) * 3 * time.Hour) }
		c.bucket = &bucket.Opened{Bucket: &flaky{Bucket: whole, left: step % 4}}
		c.Round(t.Context())
	}
	s.check()
}

// Two that do the same at the same time do it in vain, and no harm.
func TestTwoCompactorsAtOnce(t *testing.T) {
	s := newStore(t, inMemory(), nil)
	var both sync.WaitGroup
	for range 2 {
		c := s.compactor(noon)
		both.Go(func() {
			for c.Round(t.Context()) {
			}
		})
	}
	both.Wait()
	s.check()
	require.Len(t, s.needed(), 1)
}

// Work is shared by names.
func TestOnlyOwnWorkIsDone(t *testing.T) {
	s := newStore(t, inMemory(), nil)
	c := s.compactor(noon)
	var asked []string
	c.mine = func(work string) bool { asked = append(asked, work); return false }
	require.False(t, c.Round(t.Context()))
	require.Len(t, s.needed(), 3*windows)
	require.Equal(t, []string{tenant, fmt.Sprintf("%s/86400000/%d", tenant, day.UnixMilli())}, asked)
}
