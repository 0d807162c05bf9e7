package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/varvedb/varve/pkg/loop"
)

const (
	// presentQuery reads the only samples of today that are real, and returns the number of shards.
	presentQuery = "count(last_over_time(" + checkedMetric + "[2h]))"
	// historyQuery needs the manifests of its range, but reads no files, whose timestamps would be those of the seed.
	historyQuery = "count(no_such_metric)"
)

// getPatiently is like get, but retries after 503. A process that decodes hundreds of manifests at once on a busy
// machine can take its own delay for an outage of the bucket.
func getPatiently(ctx context.Context, url string) ([]byte, error) {
	const maxRetries, backoff = 5, 5 * time.Second
	for retries := 0; ; retries++ {
		body, err := get(ctx, url)
		rejected, ok := errors.AsType[*statusError](err)
		if !ok || rejected.status != http.StatusServiceUnavailable || retries == maxRetries {
			return body, err
		}
		slog.Warn("retrying a request", "err", err)
		if err := loop.Sleep(ctx, backoff); err != nil {
			return nil, err
		}
	}
}

// fetch sends a request to the query API of p, and fails if the result may be incomplete.
func (r *ageRun) fetch(ctx context.Context, p *process, path string, params url.Values) (*result, error) {
	body, err := getPatiently(ctx, p.url+"/api/v1/"+path+"?"+params.Encode())
	if err != nil {
		return nil, err
	}
	res, err := parseResult(body)
	if err != nil {
		return nil, err
	}
	if len(res.annotations) > 0 {
		return nil, fmt.Errorf("%s has the annotations %q", path, res.annotations)
	}
	return res, nil
}

func (r *ageRun) queryPresent(ctx context.Context, p *process) error {
	res, err := r.fetch(ctx, p, "query", url.Values{"query": {presentQuery}, "time": {formatTime(present())}})
	if err != nil {
		return err
	}
	if _, count := res.summary(); int(count) != r.Site.Shards {
		return fmt.Errorf("%s is %g, want %d", presentQuery, count, r.Site.Shards)
	}
	return nil
}

// evaluateRule lets a ruler evaluate presentQuery. A backtest does so at once, unlike a scheduled group.
func (r *ageRun) evaluateRule(ctx context.Context, p *process) error {
	expr := fmt.Sprint(presentQuery, " == ", r.Site.Shards)
	rule := fmt.Sprintf("groups: [{name: age, rules: [{alert: Present, expr: %q}]}]", expr)
	params := url.Values{"start": {formatTime(present().Add(-3 * time.Minute))}, "end": {formatTime(present())}}
	body, err := r.do(ctx, http.MethodPost, p.url+"/api/v1/rules/backtest?"+params.Encode(), nil, []byte(rule))
	if err != nil {
		return err
	}
	if !strings.Contains(string(body), `"firings":[{`) {
		return fmt.Errorf("the alert has not fired: %s", body)
	}
	return nil
}

// queryOldDay loads a panel of the day in the middle of the history.
func (r *ageRun) queryOldDay(ctx context.Context, p *process) error {
	start := present().AddDate(0, 0, -r.Days/2).Truncate(dayLength)
	return r.queryHistory(ctx, p, start, start.Add(dayLength), 5*time.Minute)
}

func (r *ageRun) queryYear(ctx context.Context, p *process) error {
	end := present().Truncate(dayLength)
	return r.queryHistory(ctx, p, end.AddDate(-1, 0, 0), end, 12*time.Hour)
}

func (r *ageRun) queryHistory(ctx context.Context, p *process, start, end time.Time, step time.Duration) error {
	_, err := r.fetch(ctx, p, "query_range", url.Values{
		"query": {historyQuery}, "start": {formatTime(start)}, "end": {formatTime(end)}, "step": {step.String()},
	})
	return err
}

// maxStall is how long the bucket holds back old manifests for a query of the present that waits for them.
const maxStall = 15 * time.Second

// queryPresentWhileLoading queries the present while a query of a year waits for the bucket, and then calls answered.
// Until then, the bucket serves no manifest from before the last week, so the year adds next to nothing to the cost.
func (r *ageRun) queryPresentWhileLoading(ctx context.Context, p *process, answered func() error) error {
	stall := r.bucket.stallBefore(present().AddDate(0, 0, -7))
	defer stall.release()
	year := make(chan error, 1)
	go func() { year <- r.queryYear(ctx, p) }()
	select {
	case <-stall.reached:
	case err := <-year:
		return errors.Join(errors.New("the query of a year has read no old manifest"), err)
	}

	defer time.AfterFunc(maxStall, stall.release).Stop()
	if err := r.queryPresent(ctx, p); err != nil {
		return err
	}
	if err := answered(); err != nil {
		return err
	}
	stall.release()
	return <-year
}

// listMetrics asks for the metric names of all time, as Grafana's and the UI's editors may.
func (r *ageRun) listMetrics(ctx context.Context, p *process) error {
	res, err := r.fetch(ctx, p, "label/__name__/values", nil)
	if err != nil {
		return err
	}
	if len(res.series) <= r.Site.Metrics {
		return fmt.Errorf("found %d metrics, want the site's %d and the model's", len(res.series), r.Site.Metrics)
	}
	return nil
}

func (r *ageRun) loadStatusPage(ctx context.Context, p *process) error {
	_, err := getPatiently(ctx, p.url+"/api/v1/status/tenant")
	return err
}

func formatTime(t time.Time) string { return formatSeconds(t.UnixMilli()) }
