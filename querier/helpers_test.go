package querier_test

import (
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

func TestMain(m *testing.M) { leaks.Main(m) }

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
