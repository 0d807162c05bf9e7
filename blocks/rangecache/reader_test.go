package rangecache_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/disk/disktest"
	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/series"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	name    = "t/objects/x.parquet"
	segment = rangecache.SegmentSize
)

func randomBytes(size int) []byte {
	b := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(b)
	return b
}

// fixture is a Reader backed by a fake S3 server that holds one object and counts GET requests.
type fixture struct {
	*blocktest.S3
	*rangecache.Reader
	t       *testing.T
	cfg     rangecache.Config
	content []byte
	gets    atomic.Int64
}

func newFixture(t *testing.T, cfg rangecache.Config, size int) *fixture {
	s := &fixture{S3: blocktest.NewS3(t), t: t, cfg: cfg, content: randomBytes(size)}
	require.NoError(t, s.Upload(t.Context(), name, bytes.NewReader(s.content)))
	s.intercept(func(http.ResponseWriter, *http.Request) bool { return false })
	s.restart(cfg)
	t.Cleanup(func() { require.NoError(t, s.Close()) })
	return s
}

// intercept passes GET requests to f.
func (s *fixture) intercept(f func(http.ResponseWriter, *http.Request) bool) {
	s.Intercept(func(w http.ResponseWriter, r *http.Request) bool {
		if r.Method != http.MethodGet {
			return false
		}
		s.gets.Add(1)
		return f(w, r)
	})
}

func (s *fixture) restart(cfg rangecache.Config) {
	if s.Reader != nil {
		require.NoError(s.t, s.Close())
	}
	var err error
	s.Reader, err = rangecache.New(cfg, s.Client, nil, prometheus.NewRegistry())
	require.NoError(s.t, err)
}

// checkRead verifies the bytes [from, to) and returns the number of GET requests made.
func (s *fixture) checkRead(from, to int) int {
	s.t.Helper()
	before := s.gets.Load()
	got := make([]byte, to-from)
	n, err := s.At(s.t.Context(), name, int64(len(s.content))).ReadAt(got, int64(from))
	require.NoError(s.t, err)
	require.Equal(s.t, len(got), n)
	require.True(s.t, bytes.Equal(s.content[from:to], got), "bytes %d to %d", from, to)
	return int(s.gets.Load() - before)
}

func TestReadAtRandomRanges(t *testing.T) {
	config := "type: FILESYSTEM\nprefix: some/where\nconfig: {directory: " + t.TempDir() + "}"
	fsBucket, err := bucket.Open(t.Context(), []byte(config))
	require.NoError(t, err)
	// A filesystem bucket is read directly, so its cache directory must never be created.
	unused := filepath.Join(t.TempDir(), "unused")
	t.Cleanup(func() { require.NoDirExists(t, unused) })
	content := randomBytes(9*segment + 12_345)
	size := int64(len(content))
	for desc, c := range map[string]struct {
		bkt objstore.Bucket
		cfg rangecache.Config
	}{
		"filesystem":    {fsBucket, rangecache.Config{Dir: unused, Bytes: 1 << 30}},
		"no cache":      {blocktest.NewS3(t), rangecache.Config{}},
		"large cache":   {blocktest.NewS3(t), rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}},
		"small cache":   {blocktest.NewS3(t), rangecache.Config{Dir: t.TempDir(), Bytes: 4 * segment}},
		"zero capacity": {blocktest.NewS3(t), rangecache.Config{Dir: t.TempDir()}},
	} {
		t.Run(desc, func(t *testing.T) {
			t.Parallel()
			require.NoError(t, c.bkt.Upload(t.Context(), name, bytes.NewReader(content)))
			r, err := rangecache.New(c.cfg, c.bkt, nil, nil)
			require.NoError(t, err)
			defer func() { require.NoError(t, r.Close()) }()
			var readers sync.WaitGroup
			for seed := range uint64(4) {
				readers.Go(func() {
					rng := rand.New(rand.NewPCG(seed, 0))
					ctx, cancel := context.WithCancel(t.Context())
					defer cancel()
					at := r.At(ctx, name, size)
					maxLengths := []int{100, 100_000, 3 * segment}
					for range 50 {
						maxLength := maxLengths[rng.IntN(len(maxLengths))]
						p := make([]byte, rng.IntN(maxLength))
						off := rng.Int64N(size + 10)
						if rng.IntN(5) == 0 {
							if err := r.Prefetch(ctx, name, size, off, off+int64(len(p))); err != nil {
								t.Errorf("prefetch %d bytes from %d: %v", len(p), off, err)
							}
						}
						n, err := at.ReadAt(p, off)
						want := content[min(off, size):min(off+int64(len(p)), size)]
						isShort := n < len(p)
						errIsRight := (isShort && err == io.EOF) || (!isShort && err == nil)
						if !bytes.Equal(want, p[:n]) || !errIsRight {
							t.Errorf("read %d bytes at %d: got %d, error %v", len(p), off, n, err)
						}
					}
				})
			}
			readers.Wait()
		})
	}
}

func TestBucketFaults(t *testing.T) {
	t.Parallel() // It waits for stall timeouts and provider retries.
	const errorXML = "<Error><Code>%s</Code><Message>injected error</Message></Error>"
	for desc, fault := range map[string]func(w http.ResponseWriter, r *http.Request, response []byte){
		"503": func(w http.ResponseWriter, _ *http.Request, _ []byte) {
			w.WriteHeader(http.StatusServiceUnavailable)
			fmt.Fprintf(w, errorXML, "SlowDown")
		},
		"no response": func(_ http.ResponseWriter, r *http.Request, _ []byte) { <-r.Context().Done() },
		"stalled response": func(w http.ResponseWriter, r *http.Request, response []byte) {
			w.Header().Set("Content-Length", fmt.Sprint(len(response)))
			w.WriteHeader(http.StatusPartialContent)
			_, _ = w.Write(response[:len(response)/2])
			_ = http.NewResponseController(w).Flush()
			<-r.Context().Done()
		},
		"broken connection": func(w http.ResponseWriter, _ *http.Request, response []byte) {
			w.Header().Set("Content-Length", fmt.Sprint(len(response)))
			w.WriteHeader(http.StatusPartialContent)
			_, _ = w.Write(response[:len(response)/2])
		},
	} {
		t.Run(desc, func(t *testing.T) {
			t.Parallel()
			s := newFixture(t, rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}, 3*segment)
			rangecache.SetStallTimeout(s.Reader, 500*time.Millisecond)
			var faults atomic.Int64
			s.intercept(func(w http.ResponseWriter, r *http.Request) bool {
				if faults.Add(1) > 2 {
					return false
				}
				// The Reader fetches whole segments, so this is the correct response to the read below.
				fault(w, r, s.content[segment:])
				return true
			})
			s.checkRead(segment+1, 3*segment)
			require.Greater(t, faults.Load(), int64(2))
			require.Zero(t, s.checkRead(segment, 3*segment))
		})
	}
	t.Run("short responses", func(t *testing.T) {
		t.Parallel()
		s := newFixture(t, rangecache.Config{}, 3*segment)
		s.TruncateResponses(name, 3)
		s.checkRead(5, 2*segment)
		require.Zero(t, s.PendingTruncations())
	})
	t.Run("access denied", func(t *testing.T) {
		t.Parallel()
		s := newFixture(t, rangecache.Config{}, 10)
		s.intercept(func(w http.ResponseWriter, _ *http.Request) bool {
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprintf(w, errorXML, "AccessDenied")
			return true
		})
		_, err := s.At(t.Context(), name, 10).ReadAt(make([]byte, 1), 0)
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.EqualValues(t, 1, s.gets.Load(), "must not retry")
	})
	t.Run("permanent stall", func(t *testing.T) {
		t.Parallel()
		s := newFixture(t, rangecache.Config{}, 10)
		rangecache.SetStallTimeout(s.Reader, 10*time.Millisecond)
		s.intercept(func(_ http.ResponseWriter, r *http.Request) bool {
			<-r.Context().Done()
			return true
		})
		_, err := s.At(t.Context(), name, 10).ReadAt(make([]byte, 1), 0)
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.ErrorContains(t, err, "stalled for 80ms") // the timeout doubles for each of three retries
	})
}

// Callers rely on not-found errors to look for a replacement block.
func TestMissingAndShortObjects(t *testing.T) {
	fsBucket, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	for desc, bkt := range map[string]*bucket.Client{"filesystem": fsBucket, "S3": blocktest.NewS3(t).Client} {
		r, err := rangecache.New(rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}, bkt, nil, nil)
		require.NoError(t, err)
		_, err = r.At(t.Context(), name, 10).ReadAt(make([]byte, 10), 0)
		require.True(t, bkt.IsObjNotFoundErr(err), "%s: %v", desc, err)
		require.Equal(t, series.Corrupt, series.KindOf(err), "%s: %v", desc, err)
		require.True(t, bkt.IsObjNotFoundErr(fmt.Errorf("read a column: %w", err)), desc)

		require.NoError(t, bkt.Upload(t.Context(), name, strings.NewReader("12345")))
		_, err = r.At(t.Context(), name, 10).ReadAt(make([]byte, 10), 0)
		require.Equal(t, series.Corrupt, series.KindOf(err), "%s: %v", desc, err)
		require.NoError(t, r.Close())
	}
}

func TestCacheSurvivesRestart(t *testing.T) {
	cfg := rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}
	s := newFixture(t, cfg, 3*segment+100)
	require.Equal(t, 1, s.checkRead(0, len(s.content)), "adjacent segments must be coalesced")
	killed := s.Reader
	reopened, err := rangecache.New(cfg, s.Client, nil, nil) // without Close, as after a crash
	require.NoError(t, err)
	s.Reader = reopened
	require.Zero(t, s.checkRead(0, len(s.content)))
	require.NoError(t, killed.Close())
	s.restart(cfg)
	require.Zero(t, s.checkRead(0, len(s.content)))
}

// Each case damages one or both of two cached segments, which one GET fetches again. Offset segment+70_000 lies in the
// second segment, and offset 100 in the first record of the index.
func TestCacheCorruption(t *testing.T) {
	for desc, corrupt := range map[string]func(t *testing.T, segments, index *os.File){
		"bit flip in segment": func(t *testing.T, segments, _ *os.File) {
			b := make([]byte, 1)
			_, err := segments.ReadAt(b, segment+70_000)
			require.NoError(t, err)
			b[0] ^= 4
			_, err = segments.WriteAt(b, segment+70_000)
			require.NoError(t, err)
		},
		"truncated segments": func(t *testing.T, segments, _ *os.File) {
			require.NoError(t, segments.Truncate(segment+70_000))
		},
		"truncated index": func(t *testing.T, _, index *os.File) { require.NoError(t, index.Truncate(100)) },
		"corrupt index": func(t *testing.T, _, index *os.File) {
			_, err := index.WriteAt([]byte{0xa5, 0xa5}, 100)
			require.NoError(t, err)
		},
	} {
		for _, restart := range []bool{false, true} {
			t.Run(fmt.Sprint(desc, ", restart ", restart), func(t *testing.T) {
				cfg := rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}
				s := newFixture(t, cfg, 2*segment)
				s.checkRead(0, 2*segment)
				if restart {
					require.NoError(t, s.Close())
				}
				open := func(name string) *os.File {
					f, err := os.OpenFile(filepath.Join(cfg.Dir, name), os.O_RDWR, 0)
					require.NoError(t, err)
					t.Cleanup(func() { f.Close() })
					return f
				}
				corrupt(t, open("segments"), open("index"))
				want := 1
				if restart {
					var err error
					s.Reader, err = rangecache.New(cfg, s.Client, nil, nil)
					require.NoError(t, err)
				} else if strings.Contains(desc, "index") {
					want = 0 // the index is read only at startup
				}
				require.Equal(t, want, s.checkRead(0, 2*segment))
				require.Zero(t, s.checkRead(0, 2*segment), "segment must be cached again")
			})
		}
	}
}

func TestLRUEviction(t *testing.T) {
	cfg := rangecache.Config{Dir: t.TempDir(), Bytes: 4*segment + segment/2} // four segments and their index
	s := newFixture(t, cfg, 8*segment)
	readSegment := func(n int) int { return s.checkRead(n*segment+10, n*segment+20) }
	for n := range 4 {
		require.Equal(t, 1, readSegment(n))
	}
	require.Zero(t, readSegment(0))
	require.Equal(t, 1, readSegment(4), "evicts segment 1")
	require.Zero(t, readSegment(2))
	require.Equal(t, 1, readSegment(5), "evicts segment 3")
	s.restart(cfg)
	for _, n := range []int{0, 4, 2, 5} {
		require.Zero(t, readSegment(n), "segment %d", n)
	}
	require.Equal(t, 1, readSegment(1))
	var size int64
	for _, name := range []string{"segments", "index"} {
		info, err := os.Stat(filepath.Join(cfg.Dir, name))
		require.NoError(t, err)
		size += info.Size()
	}
	require.LessOrEqual(t, size, cfg.Bytes)

	cfg.Bytes = 2 * segment
	s.restart(cfg)
	info, err := os.Stat(filepath.Join(cfg.Dir, "segments"))
	require.NoError(t, err)
	require.LessOrEqual(t, info.Size(), cfg.Bytes)
	s.checkRead(0, 8*segment)
}

func TestCacheYieldsDiskSpace(t *testing.T) {
	t.Parallel()
	dir := disktest.Volume(t, 40*segment)
	cfg := rangecache.Config{Dir: filepath.Join(dir, "cache"), Bytes: 1 << 30, Reserve: 10 * segment}
	s := newFixture(t, cfg, 50*segment)
	s.checkRead(0, 50*segment)
	// The cache takes half of the 30 segments beyond the reserve, which leaves 25 free.
	require.NoError(t, disk.Require(dir, 25*segment))
	require.Zero(t, s.checkRead(40*segment, 50*segment))

	wal := filepath.Join(dir, "wal")
	require.NoError(t, os.WriteFile(wal, make([]byte, 24*segment), 0o666))
	// Now it may take half of 6 segments, which leaves about 13 free.
	shrunk := func() bool { return disk.Require(dir, 12*segment) == nil }
	require.Eventually(t, shrunk, time.Minute, 10*time.Millisecond, "without any read")
	s.checkRead(0, 50*segment)
	require.True(t, shrunk())

	require.NoError(t, os.Remove(wal))
	require.Eventually(t, func() bool { return s.checkRead(0, 10*segment) == 0 }, time.Minute, 100*time.Millisecond)
}

func TestCacheWithoutSpaceIsEmptiedOnStart(t *testing.T) {
	for _, c := range []struct {
		name string
		cfg  rangecache.Config
	}{
		{"reserve exceeds the disk", rangecache.Config{Bytes: 1 << 30, Reserve: 1 << 60}},
		{"zero capacity", rangecache.Config{Bytes: 0}},
	} {
		t.Run(c.name, func(t *testing.T) {
			cfg := c.cfg
			cfg.Dir = t.TempDir()
			s := newFixture(t, rangecache.Config{Dir: cfg.Dir, Bytes: 1 << 30}, 3*segment)
			s.checkRead(0, 3*segment)
			s.restart(cfg)
			require.Equal(t, 1, s.checkRead(0, 3*segment))
			left, _ := os.ReadFile(filepath.Join(cfg.Dir, "segments"))
			require.Zero(t, len(left))
		})
	}
}

func TestDiskFull(t *testing.T) {
	if _, err := os.Stat("/dev/full"); err != nil {
		t.Skip("requires /dev/full")
	}
	cfg := rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}
	require.NoError(t, os.Symlink("/dev/full", filepath.Join(cfg.Dir, "segments")))
	s := newFixture(t, cfg, 3*segment)
	require.NoError(t, s.Prefetch(t.Context(), name, 3*segment, 0, 3*segment))
	require.Equal(t, 1, s.checkRead(0, 3*segment))
	require.Equal(t, 1, s.checkRead(0, 3*segment))
}

func TestPrefetchCoalescesRequests(t *testing.T) {
	s := newFixture(t, rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}, 40*segment+5)
	size := int64(len(s.content))
	s.checkRead(20*segment, 20*segment+1)
	s.gets.Store(0)
	ctx, stats := querystats.NewContext(t.Context())
	require.NoError(t, s.Prefetch(ctx, name, size, segment+7, 2*size))
	require.EqualValues(t, 2, s.gets.Load(), "expected one request on each side of the cached segment")
	require.EqualValues(t, 2, stats.BucketRequests.Load())
	require.EqualValues(t, size-2*segment, stats.BucketBytes.Load()) // all but segment 0 and the cached one
	require.Zero(t, s.checkRead(segment, len(s.content)))
	require.Zero(t, stats.CacheBytes.Load())
	_, err := s.At(ctx, name, size).ReadAt(make([]byte, 10), 2*segment-5)
	require.NoError(t, err)
	require.EqualValues(t, 10, stats.CacheBytes.Load())
	require.EqualValues(t, 2, stats.BucketRequests.Load())
}

func TestConcurrentReadsShareRequest(t *testing.T) {
	for desc, cancelFirst := range map[string]bool{"initiator waits": false, "initiator cancels": true} {
		t.Run(desc, func(t *testing.T) {
			s := newFixture(t, rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}, 2*segment)
			requested := make(chan struct{}, 10)
			response := make(chan struct{})
			s.intercept(func(_ http.ResponseWriter, r *http.Request) bool {
				requested <- struct{}{}
				select {
				case <-response:
				case <-r.Context().Done():
				}
				return false
			})
			read := func(ctx context.Context) error {
				got := make([]byte, 100)
				if _, err := s.At(ctx, name, 2*segment).ReadAt(got, segment); err != nil {
					return err
				}
				if !bytes.Equal(got, s.content[segment:][:100]) {
					return fmt.Errorf("content mismatch")
				}
				return nil
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			first := make(chan error, 1)
			go func() { first <- read(ctx) }()
			<-requested
			others := make(chan error)
			for range 5 {
				go func() { others <- read(t.Context()) }()
			}
			if cancelFirst {
				cancel()
				require.ErrorIs(t, <-first, context.Canceled)
				<-requested // a waiter takes over
			}
			close(response)
			for range 5 {
				require.NoError(t, <-others)
			}
			if !cancelFirst {
				require.NoError(t, <-first)
			}
			require.Empty(t, requested, "unexpected extra request")
		})
	}
}

func TestOpenFileLimit(t *testing.T) {
	dir := t.TempDir()
	bkt, err := bucket.OpenDir(dir)
	require.NoError(t, err)
	r, err := rangecache.New(rangecache.Config{}, bkt, nil, nil)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	const files = rangecache.MaxOpenFiles + 10
	for n := range files {
		name := fmt.Sprint(n)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(name), 0o666))
		at := r.At(ctx, name, int64(len(name)))
		for range 2 {
			got := make([]byte, len(name))
			_, err := at.ReadAt(got, 0)
			require.NoError(t, err)
			require.Equal(t, name, string(got))
		}
	}
	open := func() (n int) {
		descriptors, err := filepath.Glob("/proc/self/fd/*")
		require.NoError(t, err)
		for _, fd := range descriptors {
			if file, _ := os.Readlink(fd); filepath.Dir(file) == dir {
				n++
			}
		}
		return n
	}
	require.LessOrEqual(t, open(), rangecache.MaxOpenFiles)
	cancel()
	require.Eventually(t, func() bool { return open() == 0 }, time.Minute, time.Millisecond)
}
