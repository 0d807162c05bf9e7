package querier_test

import (
	"cmp"
	"math/rand/v2"
	"os"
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

	"github.com/varvedb/varve/blocks/catalog"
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
	replicaLabels []string // in addition to the configured ones
}

func newServer(t testing.TB, configure func(*querier.Config, *querier.Options)) *server {
	t.Helper()
	return &server{Server: queriertest.NewServer(t, configure)}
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

// compacted lists the compacted blocks in the bucket.
func (s *server) compacted(replicaLabels []string) catalog.Compacted {
	view, err := s.Store.View(s.T.Context(), testTenant)
	require.NoError(s.T, err)
	return view.Compacted(replicaLabels)
}
