package catalog_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/series"
)

// storeConfig is the configuration of a bucket.
type storeConfig []byte

func directoryConfig(t testing.TB) []byte {
	return fmt.Appendf(nil, "{type: FILESYSTEM, config: {directory: %q}}", t.TempDir())
}

// onEachStore runs a test on an empty bucket of each type. make test-stores provides MinIO and Azurite.
func onEachStore(t *testing.T, test func(*testing.T, storeConfig)) {
	t.Run("directory", func(t *testing.T) { test(t, directoryConfig(t)) })
	t.Run("Azure", func(t *testing.T) { test(t, blocktest.AzureConfig(t)) })
	t.Run("GCS", func(t *testing.T) { test(t, gcsConfig(t)) })
	t.Run("S3", func(t *testing.T) {
		s3 := blocktest.NewS3(t)
		var requests atomic.Int64
		s3.Intercept(func(_ http.ResponseWriter, r *http.Request) bool {
			requests.Add(1)
			if r.Method == http.MethodPut && r.ContentLength < 0 { // The fake needs it even for an empty object.
				r.Header.Set("Content-Length", "0")
			}
			return false
		})
		test(t, s3.Config)
		t.Logf("%d requests", requests.Load())
	})
}

// open returns a catalog with its own client, as a new process would have.
func (c storeConfig) open(t *testing.T) *catalog.Catalog {
	bkt, err := bucket.Open(t.Context(), c)
	require.NoError(t, err)
	t.Cleanup(func() { bkt.Close() })
	return catalog.New(bkt)
}

// commitChain makes n commits, each of which names the version that it was decided on.
func commitChain(t *testing.T, cat *catalog.Catalog, n int) {
	for range n {
		_, err := cat.Update(t.Context(), "a", func(v *catalog.Version) (*catalog.Commit, error) {
			return &catalog.Commit{Reason: v.ID.String()}, nil
		})
		assert.NoError(t, err)
	}
}

// requireChain checks that none of n commits by commitChain was lost, repeated or decided on an outdated version.
func (c storeConfig) requireChain(t *testing.T, n int64) {
	cat := c.open(t)
	v, err := cat.Read(t.Context(), "a")
	require.NoError(t, err)
	require.Equal(t, n, v.Number)
	commits, errs := catalog.ReadCommits(t.Context(), cat.Bucket, "a", 1, n)
	require.NoError(t, errors.Join(errs...))
	var parent ulid.ULID
	for _, commit := range commits {
		require.Equal(t, parent.String(), commit.Reason)
		parent = commit.ID
	}
}

func TestStoresOrderConcurrentCommits(t *testing.T) {
	onEachStore(t, func(t *testing.T, c storeConfig) {
		const writers, commits = 6, 10 // More than one checkpoint interval.
		var wg sync.WaitGroup
		for range writers {
			cat := c.open(t)
			wg.Go(func() { commitChain(t, cat, commits) })
		}
		wg.Wait()
		c.requireChain(t, writers*commits)
	})
}

// The writers are copies of the test binary. Each waits for the configuration on its stdin, so that all start at once.
func TestStoresOrderCommitsOfProcesses(t *testing.T) {
	const (
		writers   = 4
		commits   = 25
		childFlag = "VARVE_TEST_WRITER"
	)
	if os.Getenv(childFlag) != "" {
		fmt.Println("ready")
		config, err := io.ReadAll(os.Stdin)
		require.NoError(t, err)
		commitChain(t, storeConfig(config).open(t), commits)
		return
	}

	c := storeConfig(directoryConfig(t))
	start := make(chan struct{})
	var wg sync.WaitGroup
	for range writers {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), childFlag+"=1")
		stdin, inErr := cmd.StdinPipe()
		stdout, outErr := cmd.StdoutPipe()
		require.NoError(t, errors.Join(inErr, outErr, cmd.Start()))
		_, err := stdout.Read(make([]byte, 1)) // Wait until the child is ready.
		require.NoError(t, err)
		wg.Go(func() {
			<-start
			_, err := stdin.Write(c)
			assert.NoError(t, errors.Join(err, stdin.Close()))
			out, err := io.ReadAll(stdout)
			assert.NoError(t, errors.Join(err, cmd.Wait()), "%s", out)
		})
	}
	close(start)
	wg.Wait()
	c.requireChain(t, writers*commits)
}

// uploadFiles returns the ith of several blocks that are ready to be published for the tenant "a".
func uploadFiles(t *testing.T, cat *catalog.Catalog, i int) *block.Manifest {
	m := &block.Manifest{Version: block.Version, To: 7_200_000, Sources: []ulid.ULID{ulid.Make()}}
	m.SeriesTable = block.File{Name: fmt.Sprintf("resolution=raw/%d.parquet", i), Bytes: 1}
	name := path.Join(block.TenantPrefix("a"), m.SeriesTable.Name)
	require.NoError(t, bucket.WriteObject(t.Context(), cat.Bucket, name, []byte{0}))
	return m
}

// TestRoundsOfANewReader in catalog_test.go counts calls of the bucket. This test checks that each call is a single
// HTTP request, and that a truncated response is nevertheless not mistaken for damage.
func TestStoresReadEachObjectWithOneRequest(t *testing.T) {
	const (
		blocks   = 3
		commits  = 1 + blocks // The first one creates the tenant.
		listings = 2          // The directories of the log, and the commits in the last of them.
	)
	s3 := blocktest.NewS3(t)
	config := storeConfig(s3.Config)
	writer := config.open(t)
	for i := range blocks {
		_, err := writer.Publish(t.Context(), "a", uploadFiles(t, writer, i), catalog.Because(catalog.KindUpload, "test"))
		require.NoError(t, err)
	}
	var requests atomic.Int64
	s3.Intercept(func(http.ResponseWriter, *http.Request) bool {
		requests.Add(1)
		return false
	})
	load := func() {
		reader := config.open(t)
		l, err := reader.Load(t.Context(), "a", catalog.Listing{})
		require.NoError(t, errors.Join(err, l.RawDamage))
		require.Len(t, l.Raw, blocks)
		require.Zero(t, reader.DamagedReads())
	}
	load()
	require.EqualValues(t, listings+commits+blocks, requests.Load())

	for _, name := range []string{catalog.CommitName("a", commits), writer.Known("a").Blocks[0].Manifest} {
		// The first truncation fails to decode, so bucket.DecodeObject reads again and checks the size. That read
		// retries up to maxResumes (3) times, which outlasts the other two.
		s3.TruncateResponses(name, 3)
		load()
		require.Zero(t, s3.PendingTruncations(), name)
	}
}

// An empty object must be reported as damage, which a restore or a rebuild repairs. Any other error would stop them.
func TestStoresReportEmptyObjectsAsDamage(t *testing.T) {
	onEachStore(t, func(t *testing.T, c storeConfig) {
		ctx := t.Context()
		cat := c.open(t)
		_, err := cat.Publish(ctx, "a", uploadFiles(t, cat, 0), catalog.Because(catalog.KindUpload, "test"))
		require.NoError(t, err)
		v := cat.Known("a")

		require.NoError(t, bucket.WriteObject(ctx, cat.Bucket, v.Blocks[0].Manifest, nil))
		l, err := c.open(t).Load(ctx, "a", catalog.Listing{})
		require.NoError(t, err)
		require.ErrorContains(t, l.RawDamage, "using its backup")

		require.NoError(t, bucket.WriteObject(ctx, cat.Bucket, catalog.CommitName("a", v.Number), nil))
		_, err = c.open(t).Read(ctx, "a")
		require.ErrorIs(t, err, catalog.ErrDamaged)
	})
}

func TestStoresAcceptSixtyUploadsAtOnce(t *testing.T) {
	onEachStore(t, func(t *testing.T, c storeConfig) {
		blocks := make([]*block.Manifest, 60)
		start := make(chan struct{})
		var wg sync.WaitGroup
		bkt := c.open(t).Bucket // It is shared, so that the store is probed only once.
		for i := range blocks {
			cat := catalog.New(bkt)
			m := uploadFiles(t, cat, i)
			blocks[i] = m
			wg.Go(func() {
				<-start
				_, err := cat.Publish(t.Context(), "a", m, catalog.Because(catalog.KindUpload, "test"))
				assert.NoError(t, err)
			})
		}
		started := time.Now()
		close(start)
		wg.Wait()
		t.Logf("all have committed after %s", time.Since(started))
		v, err := c.open(t).Read(t.Context(), "a")
		require.NoError(t, err)
		require.ElementsMatch(t, catalog.Refs(blocks...), v.Blocks)
		// One more commit has created the tenant.
		require.EqualValues(t, 1+len(blocks), v.Number)
	})
}

// responseLoser drops the response to each commit. If retry is set, it repeats the request as a provider's client does.
type responseLoser struct {
	objstore.Bucket
	retry bool
}

func (b responseLoser) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	data, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	if err := b.Bucket.Upload(ctx, name, bytes.NewReader(data), o...); err != nil {
		return err
	}
	switch {
	case !strings.HasPrefix(name, catalog.LogPrefix("a")):
		return nil
	case b.retry:
		return b.Bucket.Upload(ctx, name, bytes.NewReader(data), o...)
	}
	return io.ErrUnexpectedEOF
}

// After a failed upload, bucket.CreateObject reads the commit back, and recognizes it as its own.
func TestStoresCommitOnceIfAResponseIsLost(t *testing.T) {
	onEachStore(t, func(t *testing.T, c storeConfig) {
		commitChain(t, catalog.New(responseLoser{Bucket: c.open(t).Bucket}), 1)
		commitChain(t, catalog.New(responseLoser{Bucket: c.open(t).Bucket, retry: true}), 1)
		c.requireChain(t, 2)
	})
}

func respondWithS3Error(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", code)
}

func TestStoresCommitOnceAfterAnS3Fault(t *testing.T) {
	for _, c := range []struct {
		name    string
		applied bool // The request takes effect nevertheless.
		rivals  int  // Commits by another writer before the response.
		status  int  // If 0, the connection is cut.
		code    string
	}{
		{name: "connection cut", applied: true},
		{name: "connection cut, log has grown", applied: true, rivals: 2},
		{name: "500 after the write", applied: true, status: http.StatusInternalServerError, code: "InternalError"},
		{name: "409, rival fails", status: http.StatusConflict, code: "ConditionalRequestConflict"},
		{name: "409, rival wins", rivals: 1, status: http.StatusConflict, code: "ConditionalRequestConflict"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			s3 := blocktest.NewS3(t)
			config := storeConfig(s3.Config)
			rival := config.open(t)
			var injected atomic.Bool
			s3.Intercept(func(w http.ResponseWriter, r *http.Request) bool {
				isCommit := r.Method == http.MethodPut && strings.Contains(r.URL.Path, catalog.LogPrefix("a"))
				if !isCommit || injected.Swap(true) { // Only the first commit meets the fault.
					return false
				}
				if c.applied {
					s3.ServeHTTP(httptest.NewRecorder(), r)
				}
				commitChain(t, rival, c.rivals)
				if c.status == 0 {
					panic(http.ErrAbortHandler)
				}
				respondWithS3Error(w, c.status, c.code)
				return true
			})
			commitChain(t, config.open(t), 1)
			require.True(t, injected.Load())
			config.requireChain(t, int64(1+c.rivals))
		})
	}
}

func TestStoresWithoutConditionalWritesAreRefused(t *testing.T) {
	t.Setenv("VARVE_MINIO", "") // MinIO would notice that a signed header is missing.
	for name, intercept := range map[string]func(http.ResponseWriter, *http.Request) bool{
		"ignored": func(_ http.ResponseWriter, r *http.Request) bool {
			r.Header.Del("If-None-Match")
			return false
		},
		"not implemented": func(w http.ResponseWriter, r *http.Request) bool {
			conditional := r.Header.Get("If-None-Match") != ""
			if conditional {
				respondWithS3Error(w, http.StatusNotImplemented, "NotImplemented")
			}
			return conditional
		},
	} {
		t.Run(name, func(t *testing.T) {
			s3 := blocktest.NewS3(t)
			s3.Intercept(intercept)
			for _, err := range []error{catalog.New(s3).Create(t.Context(), "a"), s3.Probe(t.Context(), true)} {
				require.ErrorContains(t, err, "does not support conditional writes")
				require.Equal(t, series.Unavailable, series.KindOf(err))
			}
			storeConfig(s3.Config).requireChain(t, 0)
		})
	}
}
