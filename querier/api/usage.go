package api

import (
	"cmp"
	"net/http"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
)

// serveUsage serves /api/v1/status/usage.
func (a *API) serveUsage(_ http.ResponseWriter, r *http.Request, name string) (any, annotations.Annotations, error) {
	req, err := parseUsageRequest(r)
	if err != nil {
		return nil, nil, err
	}
	report, err := a.querier.Usage(r.Context(), name, req)
	return report, nil, err
}

func parseUsageRequest(r *http.Request) (req querier.UsageRequest, err error) {
	if req.Limit, err = intParam(r, "limit", 100); err != nil {
		return req, err
	}
	if req.Limit < 0 {
		return req, series.Errorf(series.Invalid, "limit must not be negative")
	}

	if req.UnusedFor, err = positiveDurationParam(r, "unused_for"); err != nil {
		return req, err
	}
	if req.Lookback, err = positiveDurationParam(r, "lookback"); err != nil {
		return req, err
	}

	pattern := cmp.Or(r.FormValue("metric"), ".*")
	limiter := promparser.Limiter{Reserve: budget.FromContext(r.Context()).Reserve}
	if err := limiter.CheckMatchers(1, []string{pattern}); err != nil {
		return req, err
	}
	matcher, err := labels.NewMatcher(labels.MatchRegexp, model.MetricNameLabel, pattern)
	if err != nil {
		return req, series.Errorf(series.Invalid, "metric must be a regular expression: %w", err)
	}
	req.Wanted = matcher.Matches
	return req, nil
}

// positiveDurationParam returns 0 if the parameter is absent.
func positiveDurationParam(r *http.Request, name string) (time.Duration, error) {
	text := r.FormValue(name)
	if text == "" {
		return 0, nil
	}
	d, err := model.ParseDuration(text)
	if err != nil || d <= 0 {
		return 0, series.Errorf(series.Invalid, "%s must be a positive duration such as 30d, not %.40q", name, text)
	}
	return time.Duration(d), nil
}
