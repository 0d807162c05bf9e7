package api

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"runtime"
	"slices"
	"strconv"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/util/annotations"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/upstream"
)

// intParam parses an integer parameter, returning defaultValue if it is absent.
func intParam(r *http.Request, name string, defaultValue int) (int, error) {
	s := r.FormValue(name)
	if s == "" {
		return defaultValue, nil
	}
	n, err := strconv.Atoi(s)
	if err != nil {
		return 0, series.Errorf(series.Invalid, "%s must be a number, not %.40q", name, s)
	}
	return n, nil
}

// serveMetadata serves /api/v1/metadata. The limit applies to families sorted by name. As in Prometheus, a negative
// limit or a limit_per_metric below 1 means no limit.
func (a *API) serveMetadata(_ http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error) {
	limit, err := intParam(r, "limit", -1)
	if err != nil {
		return nil, nil, err
	}
	perMetric, err := intParam(r, "limit_per_metric", -1)
	if err != nil {
		return nil, nil, err
	}

	var warnings annotations.Annotations
	byFamily, err := a.metadata(r, r.FormValue("metric"))
	if err != nil {
		if !querier.AllowsPartialResponse(r.Context()) || r.Context().Err() != nil {
			return nil, nil, err
		}
		warnings.Add(fmt.Errorf("partial response: failed to query ingesters: %w", err))
	}

	families := slices.Sorted(maps.Keys(byFamily))
	if limit >= 0 {
		families = families[:min(len(families), limit)]
	}
	result := make(map[string][]metadata.Metadata, len(families))
	for _, f := range families {
		result[f] = source.Truncate(byFamily[f], max(0, perMetric))
	}
	return result, warnings, nil
}

// allFamilies is the family for which API.metadata returns everything.
const allFamilies = ""

// metadata returns the distinct metadata that the request's tenants have for a metric family, or for all families if
// family is empty. On error, the result is valid but may be incomplete.
func (a *API) metadata(r *http.Request, family string) (all map[string][]metadata.Metadata, firstErr error) {
	all = map[string][]metadata.Metadata{}
	for _, tenantID := range tenant.AllFromContext(r.Context()) {
		byFamily, err := a.querier.Metadata(r.Context(), tenantID, family)
		if firstErr == nil {
			firstErr = err
		}
		for name, entries := range byFamily {
			for _, m := range entries {
				if !slices.Contains(all[name], m) {
					all[name] = append(all[name], m)
				}
			}
		}
	}
	return all, firstErr
}

// tsdbStatus serves /api/v1/status/tsdb for the head of the named tenant.
func (a *API) tsdbStatus(_ http.ResponseWriter, r *http.Request, name string) (any, annotations.Annotations, error) {
	limit, err := intParam(r, "limit", 10)
	switch {
	case err != nil:
		return nil, nil, err
	case limit < 1:
		return nil, nil, series.Errorf(series.Invalid, "limit must be a positive number")
	case limit > source.MaxStats:
		return nil, nil, series.Errorf(series.Invalid, "limit must not exceed %d", source.MaxStats)
	}
	stats, err := a.querier.HeadStats(r.Context(), name)
	if err != nil {
		return nil, nil, err
	}
	if stats == nil { // The tenant has no head.
		stats = &source.HeadStats{}
	}
	var warnings annotations.Annotations
	if stats.Estimated {
		warnings.Add(errors.New("some numbers are estimates, because an ingester's series are missing, " +
			"or because there are too many label values to compare between ingesters"))
	}
	return tsdbResponse{TSDBStatus: toTSDBStatus(stats, limit), ActiveSeries: activeSeries(stats)}, warnings, nil
}

// tsdbResponse extends Prometheus' statistics with the number that the series limit applies to.
type tsdbResponse struct {
	v1.TSDBStatus
	ActiveSeries *uint64 `json:"activeSeries,omitempty"`
}

// activeSeries returns nil if the number is unknown, because the statistics omit some metrics.
func activeSeries(stats *source.HeadStats) *uint64 {
	if uint64(len(stats.Metrics)) < stats.Values[model.MetricNameLabel].Count {
		return nil
	}
	var total uint64
	for _, n := range stats.Active {
		total += n
	}
	return new(min(total, stats.Series)) // In a cluster, the count of each metric has been rounded up.
}

func toTSDBStatus(stats *source.HeadStats, limit int) v1.TSDBStatus {
	values := source.Counts{}
	pairs := 0
	for name, distinct := range stats.Values {
		values[name] = distinct.Count
		pairs += int(distinct.Count)
	}
	top := func(c source.Counts) []v1.TSDBStat {
		return v1.TSDBStatsFromIndexStats(source.Truncate(c.Sorted(), limit))
	}
	return v1.TSDBStatus{
		HeadStats: v1.HeadStats{
			NumSeries:     stats.Series,
			NumLabelPairs: pairs,
			ChunkCount:    int64(stats.Chunks),
			MinTime:       stats.MinTime,
			MaxTime:       stats.MaxTime,
		},
		SeriesCountByMetricName:     top(stats.Metrics),
		LabelValueCountByLabelName:  top(values),
		MemoryInBytesByLabelName:    top(stats.Bytes),
		SeriesCountByLabelValuePair: top(stats.Pairs),
	}
}

// serveBlocks serves /api/v1/status/tsdb/blocks from the tenant's blocks in the bucket.
func (a *API) serveBlocks(_ http.ResponseWriter, r *http.Request, name string) (any, annotations.Annotations, error) {
	metas, err := a.querier.Blocks(r.Context(), name)
	return map[string][]tsdb.BlockMeta{"blocks": metas}, nil, err
}

// versionResponse extends Prometheus' build information with Varve's name and version.
type versionResponse struct {
	v1.PrometheusVersion
	Application        string `json:"application"`
	ApplicationVersion string `json:"applicationVersion"`
	// Features makes Grafana treat the data source as Mimir, and offer to edit its rules.
	Features map[string]string `json:"features,omitempty"`
}

// Response returns the payload of /version and /api/v1/status/buildinfo.
func (b BuildInfo) Response() any { return b.response() }

func (b BuildInfo) response() versionResponse {
	return versionResponse{
		PrometheusVersion: v1.PrometheusVersion{
			Version:   upstream.Version,
			Revision:  b.Revision,
			BuildDate: b.BuildDate,
			GoVersion: runtime.Version(),
		},
		Application:        "Varve",
		ApplicationVersion: b.Version,
	}
}

func (a *API) serveBuildInfo(_ http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error) {
	info := a.opts.Build.response()
	principal := auth.FromContext(r.Context())
	if a.opts.ServesRules && slices.Contains(principal.Scopes, auth.Rules) {
		info.Features = map[string]string{"ruler_config_api": "true"}
	}
	return info, nil, nil
}

func (a *API) serveConfig(_ http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error) {
	return map[string]string{"yaml": a.opts.ConfigYAML(r.Context())}, nil, nil
}

func (a *API) serveFlags(_ http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error) {
	return a.opts.Flags(r.Context()), nil, nil
}
