package querier_test

import (
	"cmp"
	"encoding/json"
	"math"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // The heap is small, and each block that a test writes allocates tens of megabytes.
	leaks.Main(m)
}

const (
	testTenant = queriertest.Tenant
	base       = queriertest.Base
	hour       = queriertest.Hour
	step       = queriertest.Step
	second     = int64(1000)
	minute     = 60 * second
	day        = 24 * hour
	midnight   = base + 2*hour // the first day boundary after base
)

// server extends queriertest.Server with helpers for compaction and retention.
type server struct {
	*queriertest.Server
	replicaLabels []string      // in addition to the configured ones
	undoWindow    time.Duration // of deletions through the API; an hour by default
}

func newServer(t testing.TB, configure func(*querier.Config, *querier.Options)) *server {
	t.Helper()
	return &server{Server: queriertest.NewServer(t, configure)}
}

// clientFor returns an HTTP client of the current querier of s that reports failures to a subtest.
func (s *server) clientFor(t *testing.T) *server {
	client := s.client()
	client.T = t
	return client
}

func skipIfShort(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("skipping slow test in short mode")
	}
}

// size returns the size of a test in the fast suite or in the exhaustive one.
func size[T any](short, long T) T {
	if testing.Short() {
		return short
	}
	return long
}

// subset returns all cases, or under -short a random one of every n consecutive ones.
func subset[T any](rng *rand.Rand, cases []T, n int) (chosen []T) {
	if !testing.Short() {
		return cases
	}
	for group := range slices.Chunk(cases, n) {
		chosen = append(chosen, pick(rng, group...))
	}
	return chosen
}

// testSeed returns the seed for a randomized test. It is fixed unless VARVE_SEED is set, so that failures are
// attributable to the change under test.
func testSeed(t testing.TB) uint64 {
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("VARVE_SEED"), "1"), 10, 64)
	require.NoError(t, err, "VARVE_SEED")
	return seed
}

func labelSet(pairs ...string) labels.Labels { return queriertest.Labels(pairs...) }

func mustAppend(t testing.TB, app storage.AppenderV2, ls labels.Labels, at int64, v float64) {
	if _, err := app.Append(0, ls, 0, at, v, nil, nil, storage.AppendV2Options{}); err != nil {
		t.Fatalf("append %s at %d: %v", ls, at, err)
	}
}

// cpuTime returns the CPU time that the process has used so far.
func cpuTime(b *testing.B) time.Duration {
	var usage syscall.Rusage
	require.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// rangeHead returns the part of db's head in [mint, maxt).
func rangeHead(db *tsdb.DB, mint, maxt int64) *tsdb.RangeHead {
	return tsdb.NewRangeHead(db.Head(), mint, maxt-1)
}

// compacted lists the up-to-date blocks in the bucket at a resolution, which is 0 for raw samples.
func (s *server) compacted(replicaLabels []string, resolution time.Duration) []*block.Manifest {
	view, err := s.Store.View(s.T.Context(), testTenant, math.MinInt64, math.MaxInt64)
	require.NoError(s.T, err)
	return catalogtest.Current(view.Periods(replicaLabels), resolution)
}

// readObject returns the content of a small object in the bucket.
func (s *server) readObject(name string) []byte {
	s.T.Helper()
	content, err := bucket.ReadObject(s.T.Context(), s.Bucket, name, 1<<20)
	require.NoError(s.T, err)
	return content
}

// writeObject replaces an object in the bucket.
func (s *server) writeObject(name string, content []byte) {
	s.T.Helper()
	require.NoError(s.T, bucket.WriteObject(s.T.Context(), s.Bucket, name, content))
}

// DeleteObject deletes one object of the block that was uploaded from dir, leaving its manifest in place. It returns
// the object's name.
func (s *server) DeleteObject(dir string) string {
	s.T.Helper()
	manifests, err := catalogtest.Raw(s.T.Context(), s.Bucket, testTenant)
	require.NoError(s.T, err)
	for _, m := range manifests {
		if m.Sources[0].String() == filepath.Base(dir) {
			object := m.Objects(testTenant)[0]
			require.NoError(s.T, s.Bucket.Delete(s.T.Context(), object))
			return object
		}
	}
	s.T.Fatalf("no block in the bucket has source %s", dir)
	return ""
}

// Vector runs an instant query and returns its values, keyed by label set.
func (s *server) Vector(query string, at int64, params ...string) map[string]string {
	s.T.Helper()
	resp := s.Query(query, at, params...)
	require.Equal(s.T, http.StatusOK, resp.Code, resp.Body)
	var data struct {
		Result []struct {
			Metric map[string]string
			Value  [2]any
		}
	}
	require.NoError(s.T, json.Unmarshal(resp.Data, &data))
	got := map[string]string{}
	for _, r := range data.Result {
		ls := labels.FromMap(r.Metric).String()
		require.NotContains(s.T, got, ls)
		got[ls] = r.Value[1].(string)
	}
	return got
}

// combine returns a function that calls each of fills in order.
func combine(fills ...func(storage.AppenderV2)) func(storage.AppenderV2) {
	return func(app storage.AppenderV2) {
		for _, f := range fills {
			f(app)
		}
	}
}
