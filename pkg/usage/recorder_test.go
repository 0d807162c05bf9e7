package usage_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/usage"
)

func newRecorder(bkt objstore.Bucket) *usage.Recorder {
	return usage.NewRecorder(usage.Options{
		Bucket: bkt, Logger: slog.New(slog.DiscardHandler), Now: time.Now,
		MayExist: func(_ context.Context, tenant string) bool { return tenant == "a" },
	})
}

func equal(label, value string) []*labels.Matcher {
	return []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, label, value)}
}

// stored returns the record as a new process sees it.
func stored(t *testing.T, bkt objstore.Bucket) *usage.Record {
	t.Helper()
	record, err := newRecorder(bkt).Sync(t.Context(), "a")
	require.NoError(t, err)
	return record
}

func TestRepeatedReadsAreSavedLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bkt := objstore.NewInMemBucket()
		r := newRecorder(bkt)
		go r.Run(t.Context())
		read := func(name string) int64 {
			defer time.Sleep(3*time.Second + time.Millisecond)
			r.Add("a", equal("__name__", name))
			return time.Now().Unix()
		}

		read("other")
		first := read("x")
		require.Equal(t, first, stored(t, bkt).Names["x"], "a first read must survive a crash")
		second := read("x")
		require.Equal(t, first, stored(t, bkt).Names["x"])
		time.Sleep(10 * time.Minute)
		require.Equal(t, second, stored(t, bkt).Names["x"])

		read("x")
		last := read("x")
		require.NoError(t, r.Close())
		require.Equal(t, last, stored(t, bkt).Names["x"])
	})
}

func TestConcurrentProcessesLoseNothing(t *testing.T) {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	var processes sync.WaitGroup
	for p := range 5 {
		processes.Go(func() {
			r := newRecorder(bkt)
			for i := range 10 {
				r.Add("a", equal("__name__", fmt.Sprint(p, i)))
				_, err := r.Sync(t.Context(), "a")
				assert.NoError(t, err)
			}
		})
	}
	processes.Wait()
	require.Len(t, stored(t, bkt).Names, 50)
	objects, err := bucket.List(t.Context(), bkt, "__varve__/reads/a/")
	require.NoError(t, err)
	require.Len(t, objects, 1)
}

func TestFloodShortensTheRecord(t *testing.T) {
	for name, label := range map[string]string{"names": "__name__", "patterns": "job"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				bkt := objstore.NewInMemBucket()
				r := newRecorder(bkt)
				r.Add("a", equal(label, "early"))
				time.Sleep(24 * time.Hour)
				for i := range 25_000 {
					r.Add("a", equal(label, fmt.Sprint(i)))
				}
				require.NoError(t, r.Close())

				facts := usage.Facts{Record: stored(t, bkt), Now: time.Now(), UnusedFor: time.Hour}
				require.LessOrEqual(t, len(facts.Record.Names), 20_000)
				require.LessOrEqual(t, len(facts.Record.Patterns), 1_000)
				require.Contains(t, fmt.Sprint(facts.Report(nil, nil).Notes), "the record was full")
				_, err := facts.Propose(nil, nil)
				require.ErrorContains(t, err, "longer than the record")
			})
		})
	}
}

func TestDashboardVariablesDoNotShortenTheRecord(t *testing.T) {
	for _, tc := range []struct {
		name string
		kind labels.MatchType
		want string
	}{
		{"equality", labels.MatchEqual, `{job="j",pod!=""}`},
		{"regexp", labels.MatchRegexp, `{job="j",pod!=""}`},
		{"negation", labels.MatchNotEqual, `{job="j"}`},
	} {
		t.Run(tc.name, func(t *testing.T) {
			r := newRecorder(objstore.NewInMemBucket())
			for i := range 1_001 {
				r.Add("a", append(equal("job", "j"), labels.MustNewMatcher(tc.kind, "pod", fmt.Sprint("pod-", i))))
			}
			record, err := r.Sync(t.Context(), "a")
			require.NoError(t, err)
			require.Zero(t, record.Forgotten)
			require.Len(t, record.Patterns, 1)
			require.Contains(t, record.Patterns, tc.want)
		})
	}
}

func TestOnlyRecordedTimeCounts(t *testing.T) {
	// process runs after a stop. Only the first process serves a read, at its start.
	type process struct {
		stop, runs time.Duration
		crashes    bool
	}
	for _, tc := range []struct {
		name      string
		processes []process
		want      string
	}{
		{"long stop", []process{{runs: 2 * day}, {stop: 40 * day, runs: day}}, "3d"},
		{"two stops", []process{{runs: day}, {stop: 9 * day, runs: day}, {stop: 9 * day, runs: day}}, "3d"},
		{"restarts without reads", []process{{runs: day}, {runs: 2 * day}, {runs: 3 * day}}, "6d"},
		{"crash", []process{{runs: 2 * day, crashes: true}, {stop: 40 * day, runs: day}}, "1d"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				bkt := objstore.NewInMemBucket()
				for i, p := range tc.processes {
					time.Sleep(p.stop)
					r := newRecorder(bkt)
					if i == 0 {
						r.Add("a", equal("__name__", "x"))
						_, err := r.Sync(t.Context(), "a")
						require.NoError(t, err)
					}
					time.Sleep(p.runs)
					if !p.crashes {
						require.NoError(t, r.Close())
					}
				}
				facts := usage.Facts{Record: stored(t, bkt), Now: time.Now(), UnusedFor: 30 * day}
				_, err := facts.Propose(nil, nil)
				require.ErrorContains(t, err, "ask for at most "+tc.want)
			})
		})
	}
}

type deniedBucket struct{ objstore.Bucket }

func (deniedBucket) Upload(context.Context, string, io.Reader, ...objstore.ObjectUploadOption) error {
	return errors.New("access denied")
}

func TestReadsOutlastAnOutage(t *testing.T) {
	working := objstore.NewInMemBucket()
	bkt := &struct{ objstore.Bucket }{deniedBucket{working}}
	r := newRecorder(bkt)
	r.Add("a", equal("__name__", "x"))
	_, err := r.Sync(t.Context(), "a")
	require.ErrorContains(t, err, "access denied")
	bkt.Bucket = working
	require.NoError(t, r.Close())
	require.Contains(t, stored(t, working).Names, "x")
}

func TestUnknownTenantGetsNoRecord(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	r := newRecorder(bkt)
	r.Add("made-up", equal("__name__", "x"))
	require.NoError(t, r.Close())
	require.Empty(t, bkt.Objects())
}

// unlistableBucket counts the listings, all of which fail.
type unlistableBucket struct {
	objstore.Bucket
	listings int
}

func (b *unlistableBucket) Iter(context.Context, string, func(string) error, ...objstore.IterOption) error {
	b.listings++
	return errors.New("connection refused")
}

func TestUnknownTenantsDoNotPileUpInAnOutage(t *testing.T) {
	bkt := &unlistableBucket{Bucket: objstore.NewInMemBucket()}
	r := newRecorder(bkt)
	r.Add("a", equal("__name__", "x"))
	for i := range 100 {
		r.Add(fmt.Sprint("made-up-", i), equal("__name__", "x"))
	}
	require.NoError(t, r.Close())
	require.Equal(t, 101, bkt.listings)
	require.NoError(t, r.Close())
	require.Equal(t, 102, bkt.listings, "only the real tenant is tried again")
}

func TestRecordFormat(t *testing.T) {
	const object = "__varve__/reads/a/1.json"
	bkt := objstore.NewInMemBucket()
	put := func(content string) { require.NoError(t, bkt.Upload(t.Context(), object, strings.NewReader(content))) }

	put(`{"format":1,"started":10,"forgotten":20,"names":{"x":30},"patterns":{"{}":40}}`) // Frozen.
	want := usage.Record{
		Started: 10, Forgotten: 20, Names: map[string]int64{"x": 30}, Patterns: map[string]int64{"{}": 40},
	}
	got := stored(t, bkt)
	require.Contains(t, got.Pauses, int64(10), "nothing says that a process has recorded since")
	got.Saved = 0
	got.Pauses = nil
	require.Equal(t, &want, got)

	put(`{"format":1,"sta`)
	require.Greater(t, stored(t, bkt).Since().Unix(), int64(40), "the corrupt object may have had any read")

	put(`{"format":2}`)
	_, err := newRecorder(bkt).Sync(t.Context(), "a")
	require.ErrorIs(t, err, format.ErrNewer)
	require.Contains(t, bkt.Objects(), object)
}
