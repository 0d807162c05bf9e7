package compactor

import (
	"context"
	"encoding/json"
	"fmt"
	"hash/fnv"
	"io"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/days/daystest"
	history "github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	ranges "github.com/varvedb/varve/pkg/rangecache"
)

// moody is a bucket for one round of a compactor. It refuses, loses answers, forgets objects for a moment, dies, and
// lets others do something meanwhile.
type moody struct {
	objstore.Bucket
	seed    uint64
	forgets bool

	mu        sync.Mutex // guards what follows
	asked     map[string]uint64
	changes   int
	dies      int // after so many changes
	meanwhile map[int]func()
}

// throw returns a number that depends on the seed and the name, and on how often that was asked for, but not on what
// happens at the same time.
func (m *moody) throw(name string, sides uint64) uint64 {
	name = path.Base(name) // TSDB gives blocks that it makes random names
	m.mu.Lock()
	defer m.mu.Unlock()
	m.asked[name]++
	h := fnv.New64a()
	fmt.Fprint(h, m.seed, name, m.asked[name])
	return rand.New(rand.NewPCG(h.Sum64(), 0)).Uint64N(sides)
}

// look tells whether reading works.
func (m *moody) look(name string) error {
	m.mu.Lock()
	dead := m.changes > m.dies
	m.mu.Unlock()
	switch {
	case dead:
		return errDead
	case m.forgets && m.throw(name, 50) == 0:
		_, err := m.Bucket.Attributes(context.Background(), "nothing of this name")
		return err
	case m.forgets && m.throw(name, 50) == 0:
		return errDead
	}
	return nil
}

// change does something to the bucket, or not, and says so, or not.
func (m *moody) change(name string, f func() error) error {
	m.mu.Lock()
	m.changes++
	now := m.meanwhile[m.changes]
	dead := m.changes > m.dies
	m.mu.Unlock()
	if now != nil {
		now()
	}
	if dead {
		return errDead
	}
	switch m.throw(name, 40) {
	case 0:
		return errDead
	case 1:
		if err := f(); err != nil {
			return err
		}
		return errDead
	}
	return f()
}

func (m *moody) Upload(ctx context.Context, name string, r io.Reader, options ...objstore.ObjectUploadOption) error {
	return m.change(name, func() error { return m.Bucket.Upload(ctx, name, r, options...) })
}

func (m *moody) Delete(ctx context.Context, name string) error {
	return m.change(name, func() error { return m.Bucket.Delete(ctx, name) })
}

func (m *moody) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := m.look(name); err != nil {
		return nil, err
	}
	return m.Bucket.Get(ctx, name)
}

func (m *moody) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	if err := m.look(name); err != nil {
		return objstore.ObjectAttributes{}, err
	}
	return m.Bucket.Attributes(ctx, name)
}

// future is the first of the days: after all uploads by the clock of the bucket, and the same in each run.
var future = time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)

// fate is a bucket to which much happens, and what it should answer.
type fate struct {
	*store
	random  *rand.Rand
	ids     *rand.ChaCha8
	now     time.Time
	reader  *history.Store
	spoiled bool     // some file was deleted
	told    []string // what happened

	filled   []string        // the last block's samples
	inBlocks map[string]bool // samples that were put there in a TSDB block
}

func newFate(t *testing.T, seed uint64) *fate {
	f := &fate{
		store:  &store{t: t, bucket: inMemory(), want: map[string]string{}},
		random: rand.New(rand.NewPCG(seed, 1)), ids: rand.NewChaCha8([32]byte{byte(seed)}),
		now: future.Add(72 * time.Hour), inBlocks: map[string]bool{},
	}
	columns, err := ranges.New(ranges.Config{}, f.bucket, nil, nil)
	require.NoError(t, err)
	f.reader, err = history.Open(history.DefaultConfig(), history.Options{Bucket: f.bucket, Columns: columns, Now: func() time.Time { return f.now }})
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, f.reader.Close())
		require.NoError(t, columns.Close())
	})
	return f
}

func (f *fate) tell(format string, args ...any) {
	f.told = append(f.told, f.now.UTC().Format("01-02 15:04 ")+fmt.Sprintf(format, args...))
}

// fill returns a block with some samples from a time on, which are noted as wanted.
func (f *fate) fill(from time.Time, length time.Duration, late bool) string {
	offset := time.Duration(0)
	if late {
		offset = time.Duration(1+f.random.IntN(1e6)) * time.Millisecond
	}
	f.filled = nil
	dir := blocktest.Write(f.t, func(app storage.AppenderV2) {
		add := func(ls labels.Labels, k int, h bool) {
			at := from.Add(length*time.Duration(k)/3 + offset).UnixMilli()
			v, hist, text := float64(at/1000), (*histogram.Histogram)(nil), fmt.Sprint(float64(at/1000))
			if h {
				v, hist = 0, tsdbutil.GenerateTestHistogram(at/1000%50)
				text = fmt.Sprint(hist.Count)
			}
			_, err := app.Append(0, ls, 0, at, v, hist, nil, storage.AppendV2Options{})
			require.NoError(f.t, err)
			f.want[wanted(ls, at)] = text
			f.filled = append(f.filled, wanted(ls, at))
		}
		for k := range 3 {
			add(labels.FromStrings("__name__", "x", "gpu", fmt.Sprint(f.random.IntN(3))), k, false)
			add(labels.FromStrings("__name__", "mixed"), k, (from.Hour()+k)%4 == 0)
			if !late {
				add(labels.FromStrings("__name__", "twin", "replica", "a"), k, false)
				add(labels.FromStrings("__name__", "twin", "replica", "b"), k, false)
			}
		}
	})
	name := filepath.Join(dir, bucket.MetaFile)
	document, err := os.ReadFile(name)
	require.NoError(f.t, err)
	var meta tsdb.BlockMeta
	require.NoError(f.t, json.Unmarshal(document, &meta))
	meta.ULID = ulid.MustNew(ulid.Timestamp(f.now), f.ids)
	meta.Compaction.Sources = []ulid.ULID{meta.ULID}
	document, err = json.Marshal(meta)
	require.NoError(f.t, err)
	require.NoError(f.t, os.WriteFile(name, document, 0o666))
	f.tell("%s has %s from %s", meta.ULID, length, from.UTC().Format("01-02 15:04"))
	return dir
}

func wanted(ls labels.Labels, at int64) string {
	return fmt.Sprint(labels.NewBuilder(ls).Del("replica").Labels(), at)
}

// upload puts some hours of one of two days into the bucket, as an ingester does. Sometimes it is a TSDB block, which
// the compactors have to write as columns.
func (f *fate) upload(late bool) {
	from, length := future.Add(time.Duration(f.random.IntN(24))*2*time.Hour), 2*time.Hour
	if f.random.IntN(20) == 0 { // by other settings
		from, length = future.Add(21*time.Hour), 6*time.Hour
	}
	dir := f.fill(from, length, late)
	if f.random.IntN(5) > 0 {
		daystest.Ship(f.t, f.bucket, tenant, dir, "replica")
		return
	}
	f.tell("it is a block")
	blocktest.Upload(f.t, f.bucket, tenant, dir)
	for _, key := range f.filled {
		f.inBlocks[key] = true
	}
}

// round lets a compactor do a round, to which something may happen. other may do one at the same time.
func (f *fate) round(c, other *Compactor) {
	ahead := time.Duration(f.random.IntN(3)-1) * time.Hour
	c.now = func() time.Time { return f.now.Add(ahead) }
	m := &moody{
		Bucket: f.bucket.Bucket, seed: f.random.Uint64(), forgets: f.random.IntN(2) == 0,
		asked: map[string]uint64{}, dies: 1e6, meanwhile: map[int]func(){},
	}
	if f.random.IntN(3) == 0 {
		m.dies = f.random.IntN(12)
	}
	if f.random.IntN(4) == 0 {
		m.meanwhile[1+f.random.IntN(12)] = func() { f.upload(true) }
	}
	if other != nil && f.random.IntN(4) == 0 {
		m.meanwhile[1+f.random.IntN(12)] = func() { f.round(other, nil) }
	}
	f.tell("compactor %p, its clock %s ahead, dies after %d changes", c, ahead, m.dies)
	c.bucket = &bucket.Opened{Bucket: m}
	c.Round(f.t.Context())
	f.tell("compactor %p is through after %d changes", c, m.changes)
}

// spoil deletes a file of a day whose samples are somewhere else, too.
func (f *fate) spoil() {
	written, err := days.List(f.t.Context(), f.bucket, tenant, nil)
	require.NoError(f.t, err)
	whole := slices.DeleteFunc(written, func(m *days.Manifest) bool {
		return days.Fetch(f.t.Context(), f.bucket, tenant, "", m) != nil
	})
	for _, i := range f.random.Perm(len(whole)) {
		spoiled := whole[i]
		if len(days.Choose(whole, nil, func(m *days.Manifest) bool { return m == spoiled }).Lost) > 0 {
			continue
		}
		object := spoiled.Objects(tenant)[0]
		if slices.ContainsFunc(whole, func(m *days.Manifest) bool {
			return m != spoiled && slices.Contains(m.Objects(tenant), object)
		}) {
			continue
		}
		f.tell("%s of %s is lost", object, spoiled.Name())
		f.spoiled = true
		require.NoError(f.t, f.bucket.Delete(f.t.Context(), object))
		return
	}
}

// see reads all samples, as queries do, and those of each day that columns are said to have alone.
func (f *fate) see() {
	f.t.Helper()
	require.NoError(f.t, f.reader.Refresh(f.t.Context(), tenant))
	for tries := 0; ; tries++ {
		q, _, err := f.reader.Querier(f.t.Context(), tenant, minTime, maxTime, nil)
		require.NoError(f.t, err)
		if err = f.same(q, minTime, maxTime, "all"); err == nil {
			break
		}
		if !f.spoiled || tries > 5 { // an error tells queriers which day to read elsewhere
			f.fail("%v", err)
		}
	}
	for _, replica := range [][]string{nil, {"replica"}} {
		all, err := f.reader.Days(f.t.Context(), tenant, replica)
		require.NoError(f.t, err)
		for _, m := range all.Samples {
			q := f.reader.Columns().Querier(tenant, []*days.Manifest{m}, m.From, m.To-1)
			if err := f.same(q, m.From, m.To-1, m.Name()); err != nil && !f.spoiled {
				f.fail("%v", err)
			}
		}
	}
}

func (f *fate) fail(format string, args ...any) {
	f.t.Helper()
	for _, line := range f.told {
		f.t.Log(line)
	}
	f.t.Fatalf(format, args...)
}

// same tells whether the querier has what is wanted of [mint, maxt], and nothing else. It returns an error of reading.
func (f *fate) same(q storage.Querier, mint, maxt int64, what string) error {
	f.t.Helper()
	defer q.Close()
	got := map[string]string{}
	set := q.Select(f.t.Context(), true, nil, labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+"))
	for set.Next() {
		it, before := set.At().Iterator(nil), int64(0)
		for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
			require.Greater(f.t, it.AtT(), before)
			before = it.AtT()
			text := ""
			if typ == chunkenc.ValFloat {
				_, v := it.At()
				text = fmt.Sprint(v)
			} else {
				_, h := it.AtFloatHistogram(nil)
				text = fmt.Sprint(h.Count)
			}
			got[wanted(set.At().Labels(), it.AtT())] = text
		}
		if it.Err() != nil {
			return it.Err()
		}
	}
	if set.Err() != nil {
		return set.Err()
	}
	n := 0
	for key, text := range f.want {
		var at int64
		_, err := fmt.Sscan(key[len(key)-13:], &at)
		require.NoError(f.t, err)
		if at < mint || at > maxt {
			continue
		}
		if got[key] == "" && f.inBlocks[key] && len(f.reader.Losses(tenant, at, at)) > 0 {
			continue // it is in no column yet, and answers say so
		}
		n++
		if got[key] != text {
			f.fail("%s: %s is %q, not %q", what, key, got[key], text)
		}
	}
	require.Len(f.t, got, n)
	return nil
}

// Whatever happens to compactors and to their bucket, every sample that was there is there.
func TestEverySampleStays(t *testing.T) {
	for seed := range uint64(seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			f := newFate(t, seed)
			for range 12 {
				f.upload(false)
			}
			compactors := [2]*Compactor{}
			for range 30 {
				for i := range compactors {
					if compactors[i] == nil || f.random.IntN(10) == 0 {
						compactors[i] = f.starts()
					}
				}
				i := f.random.IntN(2)
				f.round(compactors[i], compactors[1-i])
				f.see()
				f.now = f.now.Add([]time.Duration{time.Minute, 5 * time.Minute, time.Hour, 3 * time.Hour, 30 * time.Hour}[f.random.IntN(5)])
				if f.random.IntN(30) == 0 {
					f.now = f.now.Add(30 * 24 * time.Hour)
				}
				if f.random.IntN(5) == 0 {
					f.upload(true)
				}
				if seed%2 == 1 && f.random.IntN(10) == 0 {
					f.spoil()
				}
				f.see()
			}
		})
	}
}

const seeds = 5

// starts returns a new compactor.
func (f *fate) starts() *Compactor {
	c := f.compactor(f.now)
	c.cfg.KeepBlocks = []time.Duration{0, 48 * time.Hour}[f.random.IntN(2)]
	c.replicaLabels = func(string) []string { return []string{"replica"} }
	f.tell("compactor %p starts, blocks stay for %s", c, c.cfg.KeepBlocks)
	return c
}
