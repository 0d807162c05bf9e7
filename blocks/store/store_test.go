package history_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/days/daystest"
	history "github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/leaks"
	ranges "github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	fleet = "fleet" // the tenant
	hour  = int64(3_600_000)
	part  = 2 * hour
	step  = int64(30_000)
	each  = 2 * int(part/step) // samples of a part
)

// fill fills two hours of two series, a sample each 30 s, values the time in steps.
func fill(from int64) func(storage.AppenderV2) {
	return func(app storage.AppenderV2) {
		for _, gpu := range []string{"0", "1"} {
			ls := labels.FromStrings("__name__", "power", "gpu", gpu, "part", fmt.Sprint(from/part))
			for at := from; at < from+part; at += step {
				if _, err := app.Append(0, ls, 0, at, float64(at/step), nil, nil, storage.AppendV2Options{}); err != nil {
					panic(err)
				}
			}
		}
	}
}

// world is a bucket with a store over it.
type world struct {
	t     *testing.T
	bkt   objstore.Bucket
	store *history.Store
	reg   *prometheus.Registry
	now   atomic.Int64 // Unix ms, the store's clock
	cfg   history.Config
}

func (w *world) clock() time.Time { return time.UnixMilli(w.now.Load()) }

func (w *world) advance(d time.Duration) { w.now.Add(d.Milliseconds()) }

func newWorld(t *testing.T, bkt objstore.Bucket, change func(*history.Config)) *world {
	t.Helper()
	w := &world{t: t, bkt: bkt, cfg: history.DefaultConfig(), reg: prometheus.NewRegistry()}
	w.now.Store(1000 * hour)
	if change != nil {
		change(&w.cfg)
	}
	columns, err := ranges.New(ranges.Config{}, bkt, nil, nil)
	require.NoError(t, err)
	w.store, err = history.Open(w.cfg, history.Options{Bucket: bkt, Columns: columns, Now: w.clock, Registerer: w.reg})
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, w.store.Close())
		require.NoError(t, columns.Close())
	})
	return w
}

// ship puts two hours into the bucket, as an ingester does.
func (w *world) ship(tenant string, from int64) ulid.ULID {
	return daystest.Ship(w.t, w.bkt, tenant, blocktest.Write(w.t, fill(from)))
}

func (w *world) refresh() {
	w.t.Helper()
	require.NoError(w.t, w.store.Refresh(w.t.Context(), fleet))
}

// samples counts what a query of the range finds, and checks each value.
func (w *world) samples(ctx context.Context, mint, maxt int64, skip series.BlockSet) (n int, err error) {
	q, _, err := w.store.Querier(ctx, fleet, mint, maxt, skip)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, q.Close()) }()
	set := q.Select(ctx, true, nil, labels.MustNewMatcher(labels.MatchRegexp, "gpu", ".*"))
	for set.Next() {
		it := set.At().Iterator(nil)
		for it.Next() == chunkenc.ValFloat {
			if at, v := it.At(); v != float64(at/step) {
				return 0, fmt.Errorf("sample at %d is %g", at, v)
			}
			n++
		}
		if it.Err() != nil {
			return 0, it.Err()
		}
	}
	return n, set.Err()
}

func (w *world) want(mint, maxt int64, want int) {
	w.t.Helper()
	got, err := w.samples(w.t.Context(), mint, maxt, nil)
	require.NoError(w.t, err)
	require.Equal(w.t, want, got)
	require.Empty(w.t, w.store.Losses(fleet, mint, maxt))
}

func (w *world) metric(name string) float64 {
	w.t.Helper()
	families, err := w.reg.Gather()
	require.NoError(w.t, err)
	for _, f := range families {
		if f.GetName() == name {
			if c := f.Metric[0].Counter; c != nil {
				return c.GetValue()
			}
			return f.Metric[0].GetGauge().GetValue()
		}
	}
	w.t.Fatalf("no metric %s", name)
	return 0
}

// What ingesters have put into the bucket answers, but for what they say that they answer for themselves.
func TestHistoryAnswers(t *testing.T) {
	w := newWorld(t, objstore.NewInMemBucket(), nil)
	var ids []ulid.ULID
	for i := range int64(3) {
		ids = append(ids, w.ship(fleet, i*part))
	}
	w.ship("another", 0)
	w.want(0, 3*part, 3*each)
	w.want(part, 2*part-1, each)
	w.want(part-step, part, 2*2)
	w.want(5*part, 6*part, 0)
	got, err := w.samples(t.Context(), 0, 3*part, series.BlockSet{ids[1]: {}})
	require.NoError(t, err)
	require.Equal(t, 2*each, got)

	metas, err := w.store.Blocks(t.Context(), fleet)
	require.NoError(t, err)
	require.Len(t, metas, 3)
	for i, m := range metas {
		require.Equal(t, []ulid.ULID{ids[i]}, m.Compaction.Sources)
		require.EqualValues(t, each, m.Stats.NumSamples)
	}
	require.EqualValues(t, 3, w.metric("varve_history_days"))
}

// TSDB blocks that somebody puts into the bucket are read once a compactor has written them as columns. Until then
// answers say what they may lack.
func TestBlocksThatAreNoColumnsYet(t *testing.T) {
	opened := &bucket.Opened{Bucket: objstore.NewInMemBucket()}
	w := newWorld(t, opened, nil)
	w.ship(fleet, 0)
	dir := blocktest.Write(t, fill(part))
	blocktest.Upload(t, w.bkt, fleet, dir)
	w.refresh()
	require.Len(t, w.store.Losses(fleet, 0, 2*part), 1)
	require.Contains(t, w.store.Losses(fleet, 0, 2*part).AsErrors()[0].Error(), "from 1970-01-01T02:00:00Z to 1970-01-01T03:59:30Z may be missing: 1 TSDB")
	require.EqualValues(t, 1, w.metric("varve_history_blocks_lacking"))
	w.want(0, part-1, each)

	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir, cfg.MinFreeDisk, cfg.KeepBlocks = t.TempDir(), 1, 1e6*time.Hour
	c, err := compactor.New(cfg, compactor.Options{Bucket: opened})
	require.NoError(t, err)
	for c.Round(t.Context()) {
	}
	w.refresh()
	w.want(0, 2*part, 2*each)
	require.Zero(t, w.metric("varve_history_blocks_lacking"))

	daystest.Ship(t, w.bkt, "both", dir) // for tools that read blocks
	blocktest.Upload(t, w.bkt, "both", dir)
	require.NoError(t, w.store.Refresh(t.Context(), "both"))
	require.Empty(t, w.store.Losses("both", 0, 2*part))
}

// A block whose meta.json cannot be read may have anything that is older than itself. One that has no samples, or that
// somebody wants deleted, is not missed.
func TestWhichBlocksAreMissed(t *testing.T) {
	w := newWorld(t, objstore.NewInMemBucket(), nil)
	put := func(id ulid.ULID, object, content string) {
		require.NoError(t, w.bkt.Upload(t.Context(), path.Join(fleet, id.String(), object), strings.NewReader(content)))
	}
	uploading, marked := ulid.MustNew(uint64(hour), nil), ulid.MustNew(uint64(2*hour), nil)
	put(uploading, "index", "half of it")
	blocktest.Upload(t, w.bkt, fleet, blocktest.Write(t, fill(0)))
	put(marked, "meta.json", fmt.Sprintf(`{"ulid":%q,"version":1,"maxTime":%d}`, marked, part))
	put(marked, "deletion-mark.json", fmt.Sprintf(`{"id":%q,"deletion_time":1,"version":1,"details":"an operator thinks so"}`, marked))
	coarse := ulid.MustNew(uint64(3*hour), nil)
	put(coarse, "meta.json", fmt.Sprintf(`{"ulid":%q,"version":1,"maxTime":%d,"thanos":{"downsample":{"resolution":300000}}}`, coarse, part))
	w.refresh()
	require.EqualValues(t, 1, w.metric("varve_history_blocks_lacking"))

	damaged := ulid.MustNew(uint64(10*hour), nil)
	put(damaged, "meta.json", "{")
	w.refresh()
	require.EqualValues(t, 2, w.metric("varve_history_blocks_lacking"))
	require.Len(t, w.store.Losses(fleet, 8*hour, 9*hour), 1)
	require.Empty(t, w.store.Losses(fleet, 11*hour, 12*hour))
	put(damaged, "meta.json", fmt.Sprintf(`{"ulid":%q,"version":1,"minTime":%d,"maxTime":%d}`, damaged, 4*hour, 5*hour))
	w.refresh()
	require.Empty(t, w.store.Losses(fleet, 8*hour, 9*hour))
	require.Len(t, w.store.Losses(fleet, 4*hour, 9*hour), 1)
}

// A day that lacks a file replaces nothing: queries read the parts that it was made of, as long as these are there.
func TestPartsAnswerForADamagedDay(t *testing.T) {
	opened := &bucket.Opened{Bucket: objstore.NewInMemBucket()}
	w := newWorld(t, opened, nil)
	for i := range int64(3) {
		w.ship(fleet, i*part)
	}
	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir, cfg.MinFreeDisk = t.TempDir(), 1
	c, err := compactor.New(cfg, compactor.Options{Bucket: opened, Now: func() time.Time { return time.Now().Add(time.Hour) }})
	require.NoError(t, err)
	for c.Round(t.Context()) {
	}
	w.refresh()
	w.want(0, 3*part, 3*each)
	found, err := w.store.Days(t.Context(), fleet, nil)
	require.NoError(t, err)
	require.Len(t, found.Samples, 1)
	require.NoError(t, w.bkt.Delete(t.Context(), found.Samples[0].Objects(fleet)[1]))
	w = newWorld(t, opened, nil) // which has read nothing yet
	_, err = w.samples(t.Context(), 0, 3*part, nil)
	require.Equal(t, series.Corrupt, series.KindOf(err))
	w.want(0, 3*part, 3*each)
	require.EqualValues(t, 1, w.metric("varve_history_damage_total"))
}

// faulty fails or delays what a test tells it to.
type faulty struct {
	objstore.Bucket
	fail atomic.Bool
	// manifests, if set, is how many more can be read; those beyond it wait for their context's end.
	manifests *atomic.Int64
	mu        sync.Mutex
	lists     map[string]int // listings of folders
}

func (f *faulty) listings(tenant string) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.lists[tenant+"/"]
}

var errDown = errors.New("the bucket is down")

func (f *faulty) Iter(ctx context.Context, dir string, each func(string) error, opts ...objstore.IterOption) error {
	if f.fail.Load() {
		return errDown
	}
	f.mu.Lock()
	if f.lists == nil {
		f.lists = map[string]int{}
	}
	f.lists[dir]++
	f.mu.Unlock()
	return f.Bucket.Iter(ctx, dir, each, opts...)
}

func (f *faulty) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if f.fail.Load() {
		return nil, errDown
	}
	if f.manifests != nil && strings.HasSuffix(name, ".json") && f.manifests.Add(-1) < 0 {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return f.Bucket.Get(ctx, name)
}

func TestListServesWhileTheBucketIsDownUpToItsBound(t *testing.T) {
	bkt := &faulty{Bucket: objstore.NewInMemBucket()}
	w := newWorld(t, bkt, nil)
	w.ship(fleet, 0)
	w.want(0, part, each)
	bkt.fail.Store(true)
	w.advance(w.cfg.MaxListAge)
	w.want(0, part, each)
	w.advance(time.Second)
	_, err := w.samples(t.Context(), 0, part, nil)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorIs(t, err, errDown)
	require.Positive(t, w.metric("varve_history_list_failures_total"))
	bkt.fail.Store(false)
	w.advance(time.Minute)
	w.want(0, part, each)
}

// A first list that takes longer than one reading may is complete after some.
func TestListContinuesWhereAFailedReadingEnded(t *testing.T) {
	bkt := &faulty{Bucket: objstore.NewInMemBucket(), manifests: &atomic.Int64{}}
	w := newWorld(t, bkt, func(c *history.Config) { c.RefreshTimeout = 100 * time.Millisecond })
	for i := range int64(5) {
		w.ship(fleet, i*part)
	}
	readings := 0
	for ; ; readings++ {
		bkt.manifests.Store(2)
		n, err := w.samples(t.Context(), 0, 5*part, nil)
		if err == nil {
			require.Equal(t, 5*each, n)
			break
		}
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Less(t, readings, 50)
		w.advance(time.Minute)
	}
	require.GreaterOrEqual(t, readings, 2)
}

// blockedLists lists nothing until it is opened.
type blockedLists struct {
	objstore.Bucket
	entered, open chan struct{}
}

func (b *blockedLists) Iter(
	ctx context.Context, dir string, each func(string) error, opts ...objstore.IterOption,
) error {
	for {
		select {
		case b.entered <- struct{}{}:
		case <-b.open:
			return b.Bucket.Iter(ctx, dir, each, opts...)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func TestListIsReadOnWhenItsQueryEnds(t *testing.T) {
	bkt := &faulty{Bucket: objstore.NewInMemBucket()}
	blocked := &blockedLists{Bucket: bkt, entered: make(chan struct{}), open: make(chan struct{})}
	w := newWorld(t, blocked, nil)
	daystest.Ship(t, bkt, fleet, blocktest.Write(t, fill(0)))
	ctx, cancel := context.WithCancel(t.Context())
	gone := make(chan error, 1)
	go func() {
		_, err := w.samples(ctx, 0, part, nil)
		gone <- err
	}()
	<-blocked.entered
	cancel()
	require.ErrorIs(t, <-gone, context.Canceled)
	close(blocked.open)
	w.want(0, part, each)
	require.Equal(t, 1, bkt.listings(fleet))
	require.Zero(t, w.metric("varve_history_list_failures_total"))
}

func TestCloseEndsAReadingOfTheList(t *testing.T) {
	blocked := &blockedLists{Bucket: objstore.NewInMemBucket(), entered: make(chan struct{}), open: make(chan struct{})}
	w := newWorld(t, blocked, nil)
	gone := make(chan error, 1)
	go func() {
		_, err := w.samples(t.Context(), 0, part, nil)
		gone <- err
	}()
	<-blocked.entered
	require.NoError(t, w.store.Close())
	require.Equal(t, series.Unavailable, series.KindOf(<-gone))
}

// Whoever asks for tenants that do not exist causes one listing for each, and no more.
func TestNamesThatSomebodyMadeUpCostNothingFurther(t *testing.T) {
	bkt := &faulty{Bucket: objstore.NewInMemBucket()}
	w := newWorld(t, bkt, func(c *history.Config) { c.MaxTenants = 10 })
	w.ship(fleet, 0)
	w.want(0, part, each)
	ask := func(name string) {
		t.Helper()
		found, err := w.store.Blocks(t.Context(), name)
		require.NoError(t, err)
		require.Empty(t, found)
	}
	for i := range 1000 {
		ask(fmt.Sprint("nobody-", i))
	}
	ask("nobody-999")
	history.RefreshAll(w.store)
	require.LessOrEqual(t, history.Tenants(w.store), 10)
	require.Equal(t, 1, bkt.listings("nobody-999"))
	require.Equal(t, 2, bkt.listings(fleet), "by its query, and to keep it up to date")
	w.advance(time.Minute + time.Second)
	ask("nobody-999")
	require.Equal(t, 2, bkt.listings("nobody-999"), "its list was overdue")
	w.advance(w.cfg.MaxListAge + time.Second)
	history.RefreshAll(w.store)
	require.Equal(t, 1, history.Tenants(w.store), "only one has something there")
}

func TestTenantsWithHistoryAreBoundedToo(t *testing.T) {
	w := newWorld(t, objstore.NewInMemBucket(), func(c *history.Config) { c.MaxTenants = 2 })
	for i := range 4 {
		name := fmt.Sprint("t", i)
		w.ship(name, 0)
		w.advance(time.Second)
		found, err := w.store.Blocks(t.Context(), name)
		require.NoError(t, err)
		require.Len(t, found, 1)
	}
	require.Equal(t, 2, history.Tenants(w.store))
}

func TestWithoutAnyListQueriesAreUnavailable(t *testing.T) {
	bkt := &faulty{Bucket: objstore.NewInMemBucket()}
	bkt.fail.Store(true)
	w := newWorld(t, bkt, nil)
	_, err := w.samples(t.Context(), 0, part, nil)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorIs(t, err, errDown)
}

// A manifest that cannot be read fails the queries of its day, and no others.
func TestADamagedManifest(t *testing.T) {
	w := newWorld(t, objstore.NewInMemBucket(), nil)
	w.ship(fleet, 0)
	w.ship(fleet, 24*hour)
	all, err := days.List(t.Context(), w.bkt, fleet, nil)
	require.NoError(t, err)
	require.NoError(t, w.bkt.Upload(t.Context(), all[0].Name(), bytes.NewReader([]byte("{"))))
	w.refresh()
	_, err = w.samples(t.Context(), 0, part, nil)
	require.Equal(t, series.Corrupt, series.KindOf(err))
	w.want(24*hour, 26*hour, each)
	require.EqualValues(t, 1, w.metric("varve_history_days_lost"))
}
