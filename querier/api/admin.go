package api

import (
	"context"
	"net/http"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// admin implements the TSDB interface behind Prometheus' admin endpoints.
type admin struct {
	delete func(ctx context.Context, tenant string, mint, maxt int64, matchers []*labels.Matcher) error
}

func (a *API) serveAdminDisabled(w http.ResponseWriter, _ *http.Request) {
	a.writeError(w, http.StatusForbidden, "forbidden", "admin API is disabled; enable it with --web.enable-admin-api")
}

func (a admin) Delete(ctx context.Context, mint, maxt int64, matchers ...*labels.Matcher) error {
	tenantID, err := tenant.FromContext(ctx)
	if err != nil {
		return err
	}
	return a.delete(ctx, tenantID, mint, maxt, matchers)
}

// CleanTombstones is a no-op because the compactor purges deleted data automatically.
func (admin) CleanTombstones() error { return nil }

func (admin) Snapshot(string, bool) error {
	return series.Errorf(series.Invalid, "snapshots are not supported; use \"varve export\" to create TSDB blocks")
}

func (admin) Stats(string, int) (*tsdb.Stats, error) {
	return nil, series.Errorf(series.Invalid, "TSDB stats are not supported")
}

func (admin) WALReplayStatus() (tsdb.WALReplayStatus, error) { return tsdb.WALReplayStatus{}, nil }

func (admin) BlockMetas() ([]tsdb.BlockMeta, error) { return []tsdb.BlockMeta{}, nil }
