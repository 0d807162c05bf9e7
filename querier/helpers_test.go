package querier_test

import (
	"testing"

	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

func TestMain(m *testing.M) { leaks.Main(m) }

const (
	fleet  = queriertest.Tenant
	base   = queriertest.Base
	hour   = queriertest.Hour
	step   = queriertest.Step
	minute = hour / 60
)

// server extends queriertest.Server with helpers for compaction and retention.
type server struct {
	*queriertest.Server
	replicaLabels []string // in addition to the configured ones
}

func serve(t testing.TB, configure func(*querier.Config, *querier.Options)) *server {
	t.Helper()
	return &server{Server: queriertest.NewServer(t, configure)}
}

func rangeHead(db *tsdb.DB, mint, maxt int64) *tsdb.RangeHead {
	return tsdb.NewRangeHead(db.Head(), mint, maxt-1)
}
