package installation_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/series"
)

func newBucket(t *testing.T) *bucket.Client {
	bkt, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	return bkt
}

func newSingle(t *testing.T) installation.Config {
	return installation.Config{Dir: t.TempDir(), Single: true, Ingester: true}
}

func newGuard(t *testing.T, cfg installation.Config, bkt *bucket.Client) *installation.Guard {
	g, err := installation.NewGuard(cfg, bkt)
	require.NoError(t, err)
	g.CheckNoCluster = func(context.Context, objstore.Bucket) error { return nil }
	return g
}

// start admits a process that finds no peers.
func start(t *testing.T, cfg installation.Config, bkt *bucket.Client) error {
	return newGuard(t, cfg, bkt).Admit(t.Context(), installation.Peers{Searched: true, TimedOut: true})
}

// codeOf returns the takeover code that a refusal offers.
func codeOf(t *testing.T, err error) string {
	t.Helper()
	require.ErrorIs(t, err, installation.ErrRefused)
	_, code, _ := strings.Cut(err.Error(), "--installation.take-over=")
	return code
}

func TestTakeOverWorksOnce(t *testing.T) {
	bkt := newBucket(t)
	old := newSingle(t)
	successor := newSingle(t)
	stranger := newSingle(t)
	require.NoError(t, start(t, old, bkt))
	successor.TakeOver = codeOf(t, start(t, successor, bkt))
	require.NoError(t, start(t, successor, bkt))
	require.NoError(t, start(t, successor, bkt))
	stranger.TakeOver = successor.TakeOver
	require.ErrorIs(t, start(t, stranger, bkt), installation.ErrRefused)
	require.ErrorIs(t, start(t, old, bkt), installation.ErrRefused)

	// A code is valid only for the bucket that it was offered for, and only once.
	empty := newBucket(t)
	successor.TakeOver = codeOf(t, installation.Compare(t.Context(), successor, empty))
	require.ErrorIs(t, start(t, successor, newBucket(t)), installation.ErrRefused)
	require.NoError(t, installation.Compare(t.Context(), successor, empty))
	require.NoError(t, start(t, successor, empty))
	require.NoError(t, empty.Delete(t.Context(), installation.Object))
	require.ErrorContains(t, start(t, successor, empty), "is it mounted?")
}

func TestBackup(t *testing.T) {
	ctx := t.Context()
	live := newBucket(t)
	backup := newBucket(t)
	other := newBucket(t)
	cfg := newSingle(t)
	require.NoError(t, installation.MarkBackup(ctx, live, backup), "before the first server")
	require.NoError(t, start(t, cfg, live))
	require.NoError(t, start(t, newSingle(t), other))
	require.NoError(t, installation.MarkBackup(ctx, live, backup))
	require.ErrorContains(t, installation.MarkBackup(ctx, other, backup), "another installation")
	require.ErrorContains(t, start(t, newSingle(t), backup), "--read-only")
	cfg.TakeOver = codeOf(t, start(t, cfg, backup))
	require.NoError(t, start(t, cfg, backup))
	require.ErrorContains(t, installation.MarkBackup(ctx, live, backup), "not a backup")
}

// setFormat rewrites the format in a bucket's record, and returns the record.
func setFormat(t *testing.T, bkt *bucket.Client, format int) installation.Record {
	r := readRecord(t, bkt)
	r.Format = format
	data, err := json.Marshal(r)
	require.NoError(t, err)
	require.NoError(t, bucket.WriteObject(t.Context(), bkt, installation.Object, data))
	return r
}

func readRecord(t *testing.T, bkt *bucket.Client) installation.Record {
	r, err := installation.Read(t.Context(), bkt)
	require.NoError(t, err)
	return r
}

// Builds that know only format 1 would misread the GPU model's checkpoints, so they must find a newer format.
func TestOlderFormatIsRaised(t *testing.T) {
	requireRaisedOnce := func(t *testing.T, bkt *bucket.Client, use func() error) {
		want := setFormat(t, bkt, 1)
		require.NoError(t, use())
		raised := readRecord(t, bkt)
		want.Format, want.Nonce = 2, raised.Nonce
		require.Equal(t, want, raised)

		require.NoError(t, use())
		require.Equal(t, raised, readRecord(t, bkt), "the record was written again")
	}

	t.Run("by a single process", func(t *testing.T) {
		bkt, cfg := newBucket(t), newSingle(t)
		require.NoError(t, start(t, cfg, bkt))
		requireRaisedOnce(t, bkt, func() error { return start(t, cfg, bkt) })
	})
	t.Run("by any ingester of a cluster", func(t *testing.T) {
		bkt := newBucket(t)
		members, _ := startCluster(t, bkt)
		requireRaisedOnce(t, bkt, func() error { return start(t, members[1], bkt) })
	})
	t.Run("by a backup", func(t *testing.T) {
		live, backup := newBucket(t), newBucket(t)
		require.NoError(t, start(t, newSingle(t), live))
		require.NoError(t, installation.MarkBackup(t.Context(), live, backup))
		requireRaisedOnce(t, backup, func() error { return installation.MarkBackup(t.Context(), live, backup) })
	})
	t.Run("not by a querier, which may lack the permission", func(t *testing.T) {
		bkt := newBucket(t)
		_, peers := startCluster(t, bkt)
		old := setFormat(t, bkt, 1)
		require.NoError(t, newGuard(t, installation.Config{Dir: t.TempDir()}, bkt).Admit(t.Context(), peers))
		require.Equal(t, old, readRecord(t, bkt))
	})
	t.Run("not by a process that is refused", func(t *testing.T) {
		bkt := newBucket(t)
		require.NoError(t, start(t, newSingle(t), bkt))
		old := setFormat(t, bkt, 1)
		require.ErrorIs(t, start(t, newSingle(t), bkt), installation.ErrRefused)
		require.Equal(t, old, readRecord(t, bkt))
	})
}

func TestRaisingTheFormatDoesNotUndoTakeOver(t *testing.T) {
	bkt, old, successor := newBucket(t), newSingle(t), newSingle(t)
	require.NoError(t, start(t, old, bkt))
	setFormat(t, bkt, 1)
	successor.TakeOver = codeOf(t, start(t, successor, bkt))

	slow := newGuard(t, old, bkt)
	slow.CheckNoCluster = func(context.Context, objstore.Bucket) error { return start(t, successor, bkt) }
	require.ErrorIs(t, slow.Admit(t.Context(), installation.Peers{}), installation.ErrWaiting)
	require.ErrorContains(t, slow.Admit(t.Context(), installation.Peers{}), "has been taken over")
	require.NoError(t, start(t, successor, bkt))
}

func TestRestoreKeepsNewerDataOutOfOlderBucket(t *testing.T) {
	ctx := t.Context()
	live, backup, cfg := newBucket(t), newBucket(t), newSingle(t)
	require.NoError(t, start(t, cfg, live))
	require.NoError(t, installation.MarkBackup(ctx, live, backup))
	setFormat(t, live, 1)
	require.ErrorContains(t, installation.CheckSource(ctx, backup, live, ""), "start this release")

	require.NoError(t, start(t, cfg, live))
	require.NoError(t, installation.CheckSource(ctx, backup, live, ""))
	setFormat(t, backup, 1)
	require.NoError(t, installation.CheckSource(ctx, backup, live, ""), "an older backup")
}

func TestMembersFoundOneInstallation(t *testing.T) {
	ctx := t.Context()
	bkt := newBucket(t)
	require.ErrorIs(t, start(t, installation.Config{Dir: t.TempDir()}, bkt), installation.ErrWaiting, "no ingester")
	guards := make([]*installation.Guard, 5)
	errs := make([]error, 5)
	var wg sync.WaitGroup
	for i := range guards {
		guards[i] = newGuard(t, installation.Config{Dir: t.TempDir(), Ingester: true}, bkt)
		wg.Go(func() { errs[i] = guards[i].Admit(ctx, installation.Peers{Searched: true}) })
	}
	wg.Wait()
	founder := guards[slices.Index(errs, nil)]
	for i, g := range guards {
		if g != founder {
			require.ErrorIs(t, errs[i], installation.ErrWaiting)
			require.ErrorIs(t, g.Admit(ctx, installation.Peers{IDs: []string{"x"}, TimedOut: true}), installation.ErrRefused)
			require.NoError(t, g.Admit(ctx, installation.Peers{IDs: []string{founder.ID()}}))
			require.Equal(t, founder.ID(), g.ID())
		}
	}
}

// A process that has started during an outage has not been able to check its bucket.
func TestGate(t *testing.T) {
	ctx := t.Context()
	right := newBucket(t)
	wrong := newBucket(t)
	cfg := newSingle(t)
	require.NoError(t, start(t, cfg, right))
	require.NoError(t, bucket.WriteObject(ctx, newGuard(t, cfg, right).Gate(), "x", nil))

	gate := newGuard(t, cfg, wrong).Gate()
	_, listErr := bucket.List(ctx, gate, "")
	_, getErr := gate.Get(ctx, "x")
	for _, err := range []error{listErr, getErr, bucket.WriteObject(ctx, gate, "x", nil), gate.Delete(ctx, "x")} {
		require.Equal(t, series.Unavailable, series.KindOf(err))
	}
	require.ErrorIs(t, bucket.WriteObject(ctx, installation.ReadOnly(wrong), "x", nil), installation.ErrReadOnly)
	require.NoFileExists(t, wrong.LocalDir+"/x")
}

func TestReclaimedBucketStaysWithSingleProcess(t *testing.T) {
	cfg := newSingle(t)
	restored := newBucket(t)
	require.NoError(t, start(t, cfg, newBucket(t)))
	require.NoError(t, installation.Reclaim(t.Context(), cfg, restored))
	require.ErrorContains(t, start(t, installation.Config{Dir: cfg.Dir}, restored), "belongs to a single process")
	require.NoError(t, start(t, cfg, restored))
}

func TestReclaimSpendsTheCode(t *testing.T) {
	ctx := t.Context()
	bkt := newBucket(t)
	cfg := newSingle(t)
	require.NoError(t, start(t, cfg, bkt))
	require.NoError(t, bkt.Delete(ctx, installation.Object))
	cfg.TakeOver = codeOf(t, installation.Compare(ctx, cfg, bkt))
	require.NoError(t, installation.Reclaim(ctx, cfg, bkt))
	require.NoError(t, installation.Compare(ctx, cfg, bkt))
	require.NoError(t, bkt.Delete(ctx, installation.Object))
	require.ErrorIs(t, installation.Compare(ctx, cfg, bkt), installation.ErrRefused)
}

// running is an admitted process that writes heartbeats.
type running struct {
	cancel   context.CancelFunc
	done     chan error
	outdated bool
}

func (r *running) stop() error {
	r.cancel()
	return <-r.done
}

// run retries the admission like a server, and returns how long that took. The test must be in a
// synctest bubble.
func run(t *testing.T, cfg installation.Config, bkt *bucket.Client) (*running, time.Duration, error) {
	// The place is a disk's host and path, so a copy has another one unless the test sets it.
	cfg.Place = cmp.Or(cfg.Place, cfg.Dir)
	cfg.HeartbeatInterval = 30 * time.Second
	g := newGuard(t, cfg, bkt)
	r := &running{done: make(chan error, 1)}
	begin := time.Now()
	g.OnOutdated = func(context.Context, objstore.Bucket) error {
		r.outdated = true
		return nil
	}
	admit := func() error { return g.Admit(t.Context(), installation.Peers{Searched: true}) }
	err := admit()
	for errors.Is(err, installation.ErrMayBeCopy) {
		time.Sleep(time.Second)
		err = admit()
	}
	if err != nil {
		return nil, time.Since(begin), err
	}
	var ctx context.Context
	ctx, r.cancel = context.WithCancel(t.Context())
	go func() { r.done <- g.RunHeartbeat(ctx, slog.New(slog.DiscardHandler)) }()
	synctest.Wait()
	return r, time.Since(begin), nil
}

func copyDisk(t *testing.T, cfg installation.Config) installation.Config {
	dir := t.TempDir()
	require.NoError(t, os.CopyFS(dir, os.DirFS(cfg.Dir)))
	cfg.Dir = dir
	return cfg
}

func TestCopiedDisk(t *testing.T) {
	for _, single := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			bkt := &bucket.Client{Bucket: objstore.NewInMemBucket()}
			cfg := newSingle(t)
			cfg.Single = single
			mustRun := func(cfg installation.Config, wait time.Duration, outdated bool) *running {
				t.Helper()
				r, waited, err := run(t, cfg, bkt)
				require.NoError(t, err)
				require.Equal(t, wait, waited)
				require.Equal(t, outdated, r.outdated)
				return r
			}
			refused := func(cfg installation.Config) {
				t.Helper()
				_, _, err := run(t, cfg, bkt)
				require.ErrorIs(t, err, installation.ErrRefused)
				require.ErrorContains(t, err, "another copy")
			}

			t.Log("copies are refused while the original runs, whether it was stopped (cold) or running (hot) when copied")
			require.NoError(t, mustRun(cfg, 0, false).stop())
			cold := copyDisk(t, cfg)
			original := mustRun(cfg, 0, false)
			hot, clone := copyDisk(t, cfg), copyDisk(t, cfg)
			clone.Place = cfg.Dir // As in a snapshot of the whole machine.
			// Any positive interval enables the detection of copies. run sets its own.
			hot.HeartbeatInterval = time.Second
			require.True(t, newGuard(t, hot, bkt).MayBeCopy(), "without asking the bucket")
			// This waits for the original's next heartbeat. That outdates clone, which would otherwise pass for a
			// restart.
			refused(hot)
			refused(cold)
			refused(clone)
			require.NoError(t, original.stop())

			t.Log("a directory that was shut down moves without a wait")
			cfg = copyDisk(t, cfg)
			moved := mustRun(cfg, 0, false)
			// Simulate a crash by keeping the disk and the bucket as they were before the shutdown.
			crashed := copyDisk(t, cfg)
			crashed.Place = cfg.Dir
			stored := bkt.Bucket.(*objstore.InMemBucket).Objects()
			require.NoError(t, moved.stop())
			for name, data := range stored {
				require.NoError(t, bucket.WriteObject(t.Context(), bkt, name, data))
			}

			t.Log("a crash causes no wait, and neither does a rollback of the bucket")
			require.NoError(t, mustRun(crashed, 0, false).stop())
			for name, data := range stored {
				require.NoError(t, bucket.WriteObject(t.Context(), bkt, name, data))
			}
			require.NoError(t, mustRun(crashed, 0, false).stop())

			t.Log("an old copy takes the place of a lost disk")
			require.NoError(t, mustRun(hot, 90*time.Second, true).stop()) // Three heartbeat intervals.
			require.NoError(t, mustRun(hot, 0, false).stop())
		})
	}
}

// Two copies that cannot be told apart at startup do not both keep running.
// The copy has the same place and the latest heartbeat, so it passes for a restart. Its first heartbeat then outdates
// the original, which stops at its next one.
func TestOneOfTwoEqualDisksStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bkt := &bucket.Client{Bucket: objstore.NewInMemBucket()}
		cfg := newSingle(t)
		cfg.Place = "same"
		first, _, err := run(t, cfg, bkt)
		require.NoError(t, err)
		time.Sleep(time.Second)
		second, _, err := run(t, copyDisk(t, cfg), bkt)
		require.NoError(t, err)
		require.ErrorIs(t, <-first.done, installation.ErrRefused)
		require.NoError(t, second.stop())
	})
}

func TestCorruptHeartbeatMayBeThatOfANewerCopy(t *testing.T) {
	for _, content := range []string{"", `{"format":1,"num`, "\x00\x00\x00\x00", "garbage"} {
		synctest.Test(t, func(t *testing.T) {
			bkt := &bucket.Client{Bucket: objstore.NewInMemBucket()}
			cfg := newSingle(t)
			r, _, err := run(t, cfg, bkt)
			require.NoError(t, err)
			names, err := bucket.List(t.Context(), bkt, "__varve__/heartbeats/")
			require.NoError(t, err)
			damage := func() { require.NoError(t, bucket.WriteObject(t.Context(), bkt, names[0], []byte(content))) }
			damage()
			time.Sleep(time.Minute)
			require.NoError(t, r.stop(), "a running process knows that its disk is current")

			damage()
			for _, outdated := range []bool{true, false} {
				r, _, err = run(t, cfg, bkt)
				require.NoError(t, err)
				require.Equal(t, outdated, r.outdated)
				require.NoError(t, r.stop())
			}
		})
	}
}

func TestStoredHeartbeats(t *testing.T) {
	// The test overwrites a running process's heartbeat. Number 99 is ahead of its own, as if a copy of the disk were
	// in use. Within two intervals, the process must stop, and leave that heartbeat as it is.
	for stored, want := range map[string]string{
		`{"format":1,"number":99,"nonce":"N","place":"host-2"}`: "is in use (host-2)", // As release 0.1 writes it.
		`{"format":2}`: "newer release",
	} {
		synctest.Test(t, func(t *testing.T) {
			objects := objstore.NewInMemBucket()
			r, _, err := run(t, newSingle(t), &bucket.Client{Bucket: objects})
			require.NoError(t, err)
			names, err := bucket.List(t.Context(), objects, "__varve__/heartbeats/")
			require.NoError(t, err)
			require.NoError(t, bucket.WriteObject(t.Context(), objects, names[0], []byte(stored)))
			time.Sleep(time.Minute)
			require.ErrorContains(t, r.stop(), want)
			require.Equal(t, stored, string(objects.Objects()[names[0]]))
		})
	}
}

// startCluster admits new ingesters. The first takes the bucket over, if it has been claimed.
func startCluster(t *testing.T, bkt *bucket.Client) (members []installation.Config, peers installation.Peers) {
	first := installation.Config{Dir: t.TempDir(), Ingester: true}
	if err := start(t, first, bkt); err != nil {
		first.TakeOver = codeOf(t, err)
	}
	peers = admitAndRelease(t, first, bkt)
	second := installation.Config{Dir: t.TempDir(), Ingester: true}
	require.NoError(t, newGuard(t, second, bkt).Admit(t.Context(), peers))
	return []installation.Config{first, second}, peers
}

func admitAndRelease(t *testing.T, cfg installation.Config, bkt *bucket.Client) installation.Peers {
	g := newGuard(t, cfg, bkt)
	require.NoError(t, g.Admit(t.Context(), installation.Peers{}))
	require.NoError(t, g.Release(t.Context()))
	return installation.Peers{IDs: []string{g.ID()}}
}

func TestTakeOverWithNewDisksShutsOutOldOnes(t *testing.T) {
	ctx := t.Context()
	bkt := newBucket(t)
	backup := newBucket(t)
	a, peersOfA := startCluster(t, bkt)
	querier := installation.Config{Dir: t.TempDir()}
	require.NoError(t, newGuard(t, querier, bkt).Admit(ctx, peersOfA))
	require.NoError(t, installation.MarkBackup(ctx, bkt, backup))
	b, peersOfB := startCluster(t, bkt)

	for _, old := range a {
		require.ErrorContains(t, newGuard(t, old, bkt).Admit(ctx, peersOfA), "To save them")
		require.ErrorIs(t, newGuard(t, old, bkt).Admit(ctx, peersOfB), installation.ErrRefused)
		old.Single = true
		require.ErrorIs(t, start(t, old, bkt), installation.ErrRefused)
	}
	require.NoError(t, start(t, b[1], bkt))

	t.Log("a member without samples can join only the successors")
	require.ErrorIs(t, newGuard(t, querier, bkt).Admit(ctx, peersOfA), installation.ErrWaiting)
	require.NoError(t, newGuard(t, querier, bkt).Admit(ctx, peersOfB))

	t.Log("backups and commands go on")
	require.NoError(t, installation.CheckSource(ctx, backup, bkt, ""))
	require.NoError(t, installation.MarkBackup(ctx, bkt, backup))
	require.NoError(t, installation.Compare(ctx, a[0], bkt))

	t.Log("a second takeover shuts out the first successors")
	c, _ := startCluster(t, bkt)
	require.ErrorIs(t, start(t, b[0], bkt), installation.ErrRefused)

	t.Log("a surviving disk takes the bucket back for its whole cluster")
	a[1].TakeOver = codeOf(t, start(t, a[1], bkt))
	admitAndRelease(t, a[1], bkt)
	require.NoError(t, start(t, a[0], bkt))
	require.ErrorIs(t, start(t, c[1], bkt), installation.ErrRefused)
}

func TestRunningIngesterStopsAfterTakeOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bkt := &bucket.Client{Bucket: objstore.NewInMemBucket()}
		old, _, err := run(t, newSingle(t), bkt)
		require.NoError(t, err)
		startCluster(t, bkt)
		time.Sleep(time.Minute)
		require.ErrorContains(t, old.stop(), "has been taken over")
	})
}
