package ranges_test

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

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/leaks"
	ranges "github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	name  = "t/objects/x.parquet"
	piece = ranges.PieceSize
)

func randomBytes(size int) []byte {
	b := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(b)
	return b
}

// served is a reader of an object on an S3 server, whose GET requests are counted.
type served struct {
	*blocktest.S3
	*ranges.Reader
	t       *testing.T
	cfg     ranges.Config
	content []byte
	gets    atomic.Int64
}

func serve(t *testing.T, cfg ranges.Config, size int) *served {
	s := &served{S3: blocktest.NewS3(t), t: t, cfg: cfg, content: randomBytes(size)}
	require.NoError(t, s.Upload(t.Context(), name, bytes.NewReader(s.content)))
	s.intercept(func(http.ResponseWriter, *http.Request) bool { return false })
	s.restart(cfg)
	t.Cleanup(func() { require.NoError(t, s.Reader.Close()) })
	return s
}

// intercept shows f the GET requests.
func (s *served) intercept(f func(http.ResponseWriter, *http.Request) bool) {
	s.Intercept(func(w http.ResponseWriter, r *http.Request) bool {
		if r.Method != http.MethodGet {
			return false
		}
		s.gets.Add(1)
		return f(w, r)
	})
}

func (s *served) restart(cfg ranges.Config) {
	if s.Reader != nil {
		require.NoError(s.t, s.Reader.Close())
	}
	var err error
	s.Reader, err = ranges.New(cfg, s.Opened, nil, prometheus.NewRegistry())
	require.NoError(s.t, err)
}

// reads checks that a part of the object is what was uploaded, and returns the number of GET requests that it took.
func (s *served) reads(from, to int) int {
	s.t.Helper()
	before := s.gets.Load()
	got := make([]byte, to-from)
	n, err := s.At(s.t.Context(), name, int64(len(s.content))).ReadAt(got, int64(from))
	require.NoError(s.t, err)
	require.Equal(s.t, len(got), n)
	require.True(s.t, bytes.Equal(s.content[from:to], got), "bytes %d to %d", from, to)
	return int(s.gets.Load() - before)
}

// Whatever the bucket, and with or without a cache, the bytes are those of the object.
func TestAnyPartOfAnObject(t *testing.T) {
	document := "type: FILESYSTEM\nprefix: some/where\nconfig: {directory: " + t.TempDir() + "}"
	folder, err := bucket.Open(t.Context(), []byte(document))
	require.NoError(t, err)
	unused := filepath.Join(t.TempDir(), "unused")
	t.Cleanup(func() { require.NoDirExists(t, unused) })
	content := randomBytes(9*piece + 12_345)
	size := int64(len(content))
	for what, c := range map[string]struct {
		bkt objstore.Bucket
		cfg ranges.Config
	}{
		"a folder":                    {folder, ranges.Config{Dir: unused, Bytes: 1 << 30}},
		"no cache":                    {blocktest.NewS3(t), ranges.Config{}},
		"a cache":                     {blocktest.NewS3(t), ranges.Config{Dir: t.TempDir(), Bytes: 1 << 30}},
		"a cache that is too small":   {blocktest.NewS3(t), ranges.Config{Dir: t.TempDir(), Bytes: 4 * piece}},
		"a cache without room at all": {blocktest.NewS3(t), ranges.Config{Dir: t.TempDir()}},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			require.NoError(t, c.bkt.Upload(t.Context(), name, bytes.NewReader(content)))
			r, err := ranges.New(c.cfg, c.bkt, nil, nil)
			require.NoError(t, err)
			defer func() { require.NoError(t, r.Close()) }()
			var readers sync.WaitGroup
			for seed := range uint64(4) {
				readers.Go(func() {
					random := rand.New(rand.NewPCG(seed, 0))
					ctx, cancel := context.WithCancel(t.Context())
					defer cancel()
					at := r.At(ctx, name, size)
					for range 50 {
						p := make([]byte, random.IntN([]int{100, 100_000, 3 * piece}[random.IntN(3)]))
						off := random.Int64N(size + 10)
						if random.IntN(5) == 0 {
							if err := r.Load(ctx, name, size, off, off+int64(len(p))); err != nil {
								t.Errorf("load %d bytes from %d: %v", len(p), off, err)
							}
						}
						n, err := at.ReadAt(p, off)
						want := content[min(off, size):min(off+int64(len(p)), size)]
						if !bytes.Equal(want, p[:n]) || (err == io.EOF) != (n < len(p)) || err != nil && err != io.EOF {
							t.Errorf("read %d bytes from %d: %d are read, error %v", len(p), off, n, err)
						}
					}
				})
			}
			readers.Wait()
		})
	}
}

func TestABucketWithFaults(t *testing.T) {
	const refused = "<Error><Code>%s</Code><Message>no</Message></Error>"
	for what, fault := range map[string]func(w http.ResponseWriter, r *http.Request, answer []byte){
		"503": func(w http.ResponseWriter, r *http.Request, _ []byte) {
			w.WriteHeader(http.StatusServiceUnavailable)
			fmt.Fprintf(w, refused, "SlowDown")
		},
		"no answer": func(w http.ResponseWriter, r *http.Request, _ []byte) { <-r.Context().Done() },
		"an answer that stops": func(w http.ResponseWriter, r *http.Request, answer []byte) {
			w.Header().Set("Content-Length", fmt.Sprint(len(answer)))
			w.WriteHeader(http.StatusPartialContent)
			_, _ = w.Write(answer[:len(answer)/2])
			_ = http.NewResponseController(w).Flush()
			<-r.Context().Done()
		},
		"a connection that breaks": func(w http.ResponseWriter, r *http.Request, answer []byte) {
			w.Header().Set("Content-Length", fmt.Sprint(len(answer)))
			w.WriteHeader(http.StatusPartialContent)
			_, _ = w.Write(answer[:len(answer)/2])
		},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			s := serve(t, ranges.Config{Dir: t.TempDir(), Bytes: 1 << 30}, 3*piece)
			ranges.SetPatience(s.Reader, 500*time.Millisecond)
			var faults atomic.Int64
			s.intercept(func(w http.ResponseWriter, r *http.Request) bool {
				if faults.Add(1) > 2 {
					return false
				}
				fault(w, r, s.content[piece:])
				return true
			})
			s.reads(piece+1, 3*piece)
			require.Greater(t, faults.Load(), int64(2))
			require.Zero(t, s.reads(piece, 3*piece))
		})
	}
	t.Run("short answers", func(t *testing.T) {
		t.Parallel()
		s := serve(t, ranges.Config{}, 3*piece)
		s.Shorten(name, 3)
		s.reads(5, 2*piece)
		require.Zero(t, s.Shortened(name))
	})
	t.Run("it refuses", func(t *testing.T) {
		t.Parallel()
		s := serve(t, ranges.Config{}, 10)
		s.intercept(func(w http.ResponseWriter, r *http.Request) bool {
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprintf(w, refused, "AccessDenied")
			return true
		})
		_, err := s.At(t.Context(), name, 10).ReadAt(make([]byte, 1), 0)
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.EqualValues(t, 1, s.gets.Load(), "it would refuse again")
	})
	t.Run("it is silent for ever", func(t *testing.T) {
		t.Parallel()
		s := serve(t, ranges.Config{}, 10)
		ranges.SetPatience(s.Reader, 10*time.Millisecond)
		s.intercept(func(_ http.ResponseWriter, r *http.Request) bool { <-r.Context().Done(); return true })
		_, err := s.At(t.Context(), name, 10).ReadAt(make([]byte, 1), 0)
		require.Equal(t, series.Unavailable, series.KindOf(err))
		require.ErrorContains(t, err, "nothing came for 80ms")
	})
}

// The caller looks for a newer version of what is gone.
func TestMissingAndShortObjects(t *testing.T) {
	folder, err := bucket.OpenDir(t.TempDir())
	require.NoError(t, err)
	for what, bkt := range map[string]*bucket.Opened{"a folder": folder, "S3": blocktest.NewS3(t).Opened} {
		r, err := ranges.New(ranges.Config{Dir: t.TempDir(), Bytes: 1 << 30}, bkt, nil, nil)
		require.NoError(t, err)
		_, err = r.At(t.Context(), name, 10).ReadAt(make([]byte, 10), 0)
		require.True(t, bkt.IsObjNotFoundErr(err), "%s: %v", what, err)
		require.Equal(t, series.Corrupt, series.KindOf(err), "%s: %v", what, err)
		require.True(t, bkt.IsObjNotFoundErr(fmt.Errorf("read a column: %w", err)), what)

		require.NoError(t, bkt.Upload(t.Context(), name, strings.NewReader("12345")))
		_, err = r.At(t.Context(), name, 10).ReadAt(make([]byte, 10), 0)
		require.Equal(t, series.Corrupt, series.KindOf(err), "%s: %v", what, err)
		require.NoError(t, r.Close())
	}
}

func TestTheCacheOutlivesAProcess(t *testing.T) {
	cfg := ranges.Config{Dir: t.TempDir(), Bytes: 1 << 30}
	s := serve(t, cfg, 3*piece+100)
	require.Equal(t, 1, s.reads(0, len(s.content)), "neighbours come with one request")
	killed, err := ranges.New(cfg, s.Opened, nil, nil) // finds what it would after kill -9
	require.NoError(t, err)
	s.Reader, killed = killed, s.Reader
	require.Zero(t, s.reads(0, len(s.content)))
	require.NoError(t, killed.Close())
	s.restart(cfg)
	require.Zero(t, s.reads(0, len(s.content)))
}

func TestDamageInTheCacheIsNoticed(t *testing.T) {
	for what, damage := range map[string]func(t *testing.T, pieces, index *os.File){
		"a flipped bit": func(t *testing.T, pieces, _ *os.File) {
			b := make([]byte, 1)
			_, err := pieces.ReadAt(b, piece+70_000)
			require.NoError(t, err)
			b[0] ^= 4
			_, err = pieces.WriteAt(b, piece+70_000)
			require.NoError(t, err)
		},
		"a short file":  func(t *testing.T, pieces, _ *os.File) { require.NoError(t, pieces.Truncate(piece+70_000)) },
		"a short index": func(t *testing.T, _, index *os.File) { require.NoError(t, index.Truncate(100)) },
		"a flipped bit in the index": func(t *testing.T, _, index *os.File) {
			_, err := index.WriteAt([]byte{0xa5, 0xa5}, 100)
			require.NoError(t, err)
		},
	} {
		for _, restart := range []bool{false, true} {
			t.Run(fmt.Sprint(what, ", restart ", restart), func(t *testing.T) {
				cfg := ranges.Config{Dir: t.TempDir(), Bytes: 1 << 30}
				s := serve(t, cfg, 2*piece)
				s.reads(0, 2*piece)
				if restart {
					require.NoError(t, s.Reader.Close())
				}
				open := func(name string) *os.File {
					f, err := os.OpenFile(filepath.Join(cfg.Dir, name), os.O_RDWR, 0)
					require.NoError(t, err)
					t.Cleanup(func() { f.Close() })
					return f
				}
				damage(t, open("pieces"), open("index"))
				want := 1
				if restart {
					var err error
					s.Reader, err = ranges.New(cfg, s.Opened, nil, nil)
					require.NoError(t, err)
				} else if strings.Contains(what, "index") {
					want = 0 // it is read at the start only
				}
				require.Equal(t, want, s.reads(0, 2*piece))
				require.Zero(t, s.reads(0, 2*piece), "it is there again")
			})
		}
	}
}

func TestAFullCacheForgetsWhatWasNotUsedForLongest(t *testing.T) {
	cfg := ranges.Config{Dir: t.TempDir(), Bytes: 4*piece + piece/2}
	s := serve(t, cfg, 8*piece)
	one := func(n int) int { return s.reads(n*piece+10, n*piece+20) }
	for n := range 4 {
		require.Equal(t, 1, one(n))
	}
	require.Zero(t, one(0))
	require.Equal(t, 1, one(4), "in place of 1")
	require.Zero(t, one(2))
	s.restart(cfg)
	require.Equal(t, 1, one(5), "in place of 3")
	for _, n := range []int{0, 4, 2, 5} {
		require.Zero(t, one(n), "piece %d", n)
	}
	require.Equal(t, 1, one(1))
	var size int64
	for _, name := range []string{"pieces", "index"} {
		info, err := os.Stat(filepath.Join(cfg.Dir, name))
		require.NoError(t, err)
		size += info.Size()
	}
	require.LessOrEqual(t, size, cfg.Bytes)

	cfg.Bytes = 2 * piece
	s.restart(cfg)
	info, err := os.Stat(filepath.Join(cfg.Dir, "pieces"))
	require.NoError(t, err)
	require.LessOrEqual(t, info.Size(), cfg.Bytes)
	s.reads(0, 8*piece)
}

// Nobody but the one who pays for requests notices that the cache's disk is full.
func TestAFullDisk(t *testing.T) {
	if _, err := os.Stat("/dev/full"); err != nil {
		t.Skip("there is no disk here that is always full")
	}
	cfg := ranges.Config{Dir: t.TempDir(), Bytes: 1 << 30}
	require.NoError(t, os.Symlink("/dev/full", filepath.Join(cfg.Dir, "pieces")))
	s := serve(t, cfg, 3*piece)
	require.NoError(t, s.Load(t.Context(), name, 3*piece, 0, 3*piece))
	require.Equal(t, 1, s.reads(0, 3*piece))
	require.Equal(t, 1, s.reads(0, 3*piece))
}

func TestLoadMakesFewRequests(t *testing.T) {
	s := serve(t, ranges.Config{Dir: t.TempDir(), Bytes: 1 << 30}, 40*piece+5)
	size := int64(len(s.content))
	s.reads(20*piece, 20*piece+1)
	s.gets.Store(0)
	ctx, stats := ranges.WithStats(t.Context())
	require.NoError(t, s.Load(ctx, name, size, piece+7, 2*size))
	require.EqualValues(t, 2, s.gets.Load(), "before and after a hole")
	require.EqualValues(t, 2, stats.Requests.Load())
	require.EqualValues(t, size-2*piece, stats.Bytes.Load())
	require.Zero(t, s.reads(piece, len(s.content)))
	require.Zero(t, stats.CacheBytes.Load())
	_, err := s.At(ctx, name, size).ReadAt(make([]byte, 10), 2*piece-5)
	require.NoError(t, err)
	require.EqualValues(t, 10, stats.CacheBytes.Load())
	require.EqualValues(t, 2, stats.Requests.Load())
}

// A piece comes once for all who need it, also if the one who asked for it goes.
func TestManyNeedTheSamePiece(t *testing.T) {
	for what, goes := range map[string]bool{"the first one waits": false, "the first one goes": true} {
		t.Run(what, func(t *testing.T) {
			s := serve(t, ranges.Config{Dir: t.TempDir(), Bytes: 1 << 30}, 2*piece)
			asked, answer := make(chan struct{}, 10), make(chan struct{})
			s.intercept(func(_ http.ResponseWriter, r *http.Request) bool {
				asked <- struct{}{}
				select {
				case <-answer:
				case <-r.Context().Done():
				}
				return false
			})
			read := func(ctx context.Context) error {
				got := make([]byte, 100)
				_, err := s.At(ctx, name, 2*piece).ReadAt(got, piece)
				if err == nil && !bytes.Equal(got, s.content[piece:][:100]) {
					err = fmt.Errorf("read something else")
				}
				return err
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			first := make(chan error, 1)
			go func() { first <- read(ctx) }()
			<-asked
			others := make(chan error)
			for range 5 {
				go func() { others <- read(t.Context()) }()
			}
			if goes {
				cancel()
				require.ErrorIs(t, <-first, context.Canceled)
				<-asked // by one of the others
			}
			close(answer)
			for range 5 {
				require.NoError(t, <-others)
			}
			if !goes {
				require.NoError(t, <-first)
			}
			require.Empty(t, asked, "one request was enough")
		})
	}
}

// Files of a folder stay open for a query, not longer, and not too many.
func TestFilesAreClosed(t *testing.T) {
	dir := t.TempDir()
	bkt, err := bucket.OpenDir(dir)
	require.NoError(t, err)
	r, err := ranges.New(ranges.Config{}, bkt, nil, nil)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	const files = ranges.MostFiles + 10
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
	open := func() int {
		names, err := disk.OpenIn(dir)
		require.NoError(t, err)
		return len(names)
	}
	require.LessOrEqual(t, open(), ranges.MostFiles)
	cancel()
	require.Eventually(t, func() bool { return open() == 0 }, time.Minute, time.Millisecond)
}
