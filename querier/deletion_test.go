package querier_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// admin posts alternating parameter names and values to an admin endpoint and requires the given status code.
func (s *server) admin(endpoint string, code int, params ...string) queriertest.Response {
	s.T.Helper()
	form := url.Values{}
	for i := 0; i < len(params); i += 2 {
		form.Add(params[i], params[i+1])
	}
	resp := s.Do(http.MethodPost, "/api/v1/admin/tsdb/"+endpoint, form)
	require.Equal(s.T, code, resp.Code, "%v: %s", form, resp.Body)
	if code == http.StatusBadRequest {
		require.Contains(s.T, resp.Body, `"errorType":"bad_data"`)
	}
	return resp
}

func (s *server) deletions() (list []struct{ ID, State string }) {
	s.T.Helper()
	require.NoError(s.T, json.Unmarshal(s.Get("/api/v1/admin/tsdb/deletions", nil).Data, &list))
	return list
}

// uploadOffset is how long after the start of its range lifecycle.upload puts the first sample, in milliseconds.
const uploadOffset = 1000

// rfc3339 formats an offset from midnight, in milliseconds.
func rfc3339(offset int64) string {
	return time.UnixMilli(midnight + offset).UTC().Format(time.RFC3339Nano)
}

// requirePreview checks the result of a dry run. first and last are offsets from midnight.
func (s *server) requirePreview(count int, first, last int64, params ...string) {
	s.T.Helper()
	type preview struct {
		SeriesCount      int
		MinTime, MaxTime string
	}
	got := preview{}
	want := preview{count, rfc3339(first), rfc3339(last)}
	if count == 0 {
		want = preview{}
	}
	require.NoError(s.T, json.Unmarshal(s.admin("delete_series", 200, append(params, "dry_run", "true")...).Data, &got))
	require.Equal(s.T, want, got, params)
}

func TestDeletionRejectsReplicaLabels(t *testing.T) {
	l := newLifecycle(t)
	l.replicaLabels = []string{"former"} // known only to the compactor
	for _, replica := range []string{"a", "b"} {
		l.upload(0, 24*hour, minute, 1, "x", "prometheus_replica", replica, "former", replica)
	}
	l.compactAll()
	l.enableDeletion(time.Now)
	for _, selector := range []string{
		`x{prometheus_replica!="a"}`, `x{prometheus_replica=""}`, `x{prometheus_replica=~"a|b"}`, `x{former=""}`,
	} {
		require.Contains(t, l.admin("delete_series", 400, "match[]", "x", "match[]", selector).Body, "HA replica label")
	}
	require.Empty(t, l.deletions(), "the valid selector must not be applied either")
	l.requireSum("count_over_time(x[2d])", 1440)
}

func TestDeletionRejectsInvalidRequests(t *testing.T) {
	s := newServer(t, nil)
	s.enableDeletion(time.Now)
	for _, c := range []struct {
		name   string
		params []string
	}{
		{"malformed selector", []string{"match[]", "x{"}},
		{"selector that matches the empty string", []string{"match[]", `{a=""}`}},
		{"malformed start", []string{"start", "yesterday"}},
		{"start is NaN", []string{"start", "NaN"}},
		{"start after end", []string{"start", "2", "end", "1"}},
		{"misspelled dry_run", []string{"dryrun", "true"}},
		{"empty dry_run", []string{"dry_run", ""}},
		{"dry_run is not a Boolean", []string{"dry_run", "maybe"}},
		{"conflicting dry_run", []string{"dry_run", "false", "dry_run", "true"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s.clientFor(t).admin("delete_series", 400, append(c.params, "match[]", "y")...)
		})
	}
	s.admin("cancel_deletion", 400, "id", "unknown")
	require.Empty(t, s.deletions())
}

func TestDeletionDryRun(t *testing.T) {
	l := newLifecycle(t)
	for _, replica := range []string{"a", "b"} {
		l.upload(hour-uploadOffset, 30*hour, minute, 1, "x", "team", "a", "prometheus_replica", replica)
	}
	l.upload(5*hour, 6*hour, minute, nativeHistograms, "h", "team", "b")
	l.compactAll()
	queriertest.Fill(t, l.Ingester.DB, func(app storage.AppenderV2) {
		mustAppend(t, app, labelSet("__name__", "x", "team", "c"), midnight+50*hour, 1)
	})
	l.enableDeletion(time.Now)
	l.requirePreview(2, hour, 50*hour, "match[]", "x")
	l.requirePreview(2, hour, 30*hour-minute, "match[]", `{team=~"a|b"}`, "match[]", "h")
	l.requirePreview(1, 6*hour, 7*hour, "match[]", `{team=~".+"}`, "start", rfc3339(6*hour-1), "end", rfc3339(7*hour+1))
	l.requirePreview(0, 0, 0, "match[]", "x", "start", rfc3339(2*hour+1), "end", rfc3339(2*hour+2))
	resp := l.admin("delete_series", 200, "match[]", `x{team="a"}`, "dry_run", "true")
	require.Contains(t, resp.Body, `"examples":[{"__name__":"x","team":"a"}]`)
	require.Empty(t, l.deletions())
}

// Neither the labels of the flood nor their hashes fit into the memory of the request.
func TestDeletionDryRunOfRunawayLabel(t *testing.T) {
	flood := buildtest.Runaway{Series: size(12_000, 56_000), ValueBytes: size(200, 8000)}
	s := newServer(t, nil)
	flood.Upload(t, s.Bucket, queriertest.Tenant, time.UnixMilli(midnight))
	s.enableDeletion(time.Now)
	s.Registry = prometheus.NewRegistry()
	s.Listen(func(c *querier.Config, _ *querier.Options) { c.MaxMemory = 256 << 10 })
	const last = 22*hour + minute + 1000*(buildtest.RunawaySamples-1)
	s.requirePreview(flood.Series, minute, last, "match[]", "runaway", "match[]", `{request=~".*7"}`)
	s.requirePreview(flood.Series/10, 2*hour+minute, last, "match[]", `{request=~".*7"}`)
}

// An ingester would hold the labels of the flood's local block, which do not fit into the memory of a request.
func TestLongLabelsInALocalBlock(t *testing.T) {
	const flood = 300
	s := newServer(t, nil)
	db := s.Ingester.DB
	queriertest.Fill(t, db, func(app storage.AppenderV2) {
		for i := range flood {
			ls := labelSet("__name__", "runaway", "request", fmt.Sprint(i, strings.Repeat("x", 8000)))
			mustAppend(t, app, ls, midnight+hour, 1)
		}
	})
	s.enableDeletion(time.Now)
	s.Registry = prometheus.NewRegistry()
	s.Listen(func(c *querier.Config, _ *querier.Options) { c.MaxMemory = 1 << 20 })
	s.requirePreview(flood, hour, hour, "match[]", "runaway")

	require.NoError(t, db.CompactHead(rangeHead(db, midnight, midnight+2*hour)))
	require.Equal(t, http.StatusUnprocessableEntity, s.Query("count(runaway)", midnight+hour).Code)
	resp := s.admin("delete_series", http.StatusServiceUnavailable, "match[]", "runaway", "dry_run", "true")
	require.Contains(t, resp.Body, "not uploaded yet")

	s.UploadDir(db.Blocks()[0].Dir())
	require.Equal(t, fmt.Sprint(flood), s.Value("count(runaway)", midnight+hour))
	s.requirePreview(flood, hour, hour, "match[]", "runaway")
}

// Expired samples can be recovered until the compactor deletes them, so a dry run must report them.
func TestDeletionDryRunCountsExpiredSamples(t *testing.T) {
	l := newLifecycle(t)
	l.upload(hour-uploadOffset, 30*hour, minute, 1, "x", "team", "a")
	l.upload(hour-uploadOffset, 30*hour, minute, 1, "x", "team", "b")
	l.compactAll()
	l.enableDeletion(time.Now)
	// 400 days later, team a has expired, so queries see only the 29 hours of team b.
	l.setRetention(400, `{team="a"} raw 1d`)
	l.requireSum("count_over_time(x[3d])", 29*60)
	l.requirePreview(1, hour, 30*hour-minute, "match[]", `{team="a"}`)
	l.requirePreview(2, 6*hour, 7*hour, "match[]", "x", "start", rfc3339(6*hour), "end", rfc3339(7*hour))
	const warning = "have expired but are still stored"
	require.Contains(t, l.admin("delete_series", 200, "match[]", "x", "dry_run", "true").Body, warning)
	require.NotContains(t, l.admin("delete_series", 200, "match[]", `{team=~"b|c"}`, "dry_run", "true").Body, warning)
}

// Where only aggregates remain, a deletion is either exact or rejected.
func TestDeletionOfAggregates(t *testing.T) {
	l := newLifecycle(t, `{team="a"} raw 1d, downsampled forever`)
	l.upload(-uploadOffset, 72*hour, minute, 1, "x", "team", "a")
	l.upload(-uploadOffset, 72*hour, minute, 1, "x", "team", "b")
	l.upload(0, 2*hour, minute, nativeHistograms, "h", "team", "a")
	l.compactAll()
	l.enableDeletion(time.Now)
	l.requirePreview(2, 0, 72*hour-minute, "match[]", `{team="a"}`)

	partial := []string{"start", rfc3339(2 * hour), "end", rfc3339(50 * hour), "match[]"}
	// The error suggests whole days: the three that the range touches, or the one that it covers.
	body := l.admin("delete_series", 400, append(partial, "x")...).Error
	require.Contains(t, body, "start="+rfc3339(0)+"&end="+rfc3339(72*hour-1)+" to delete")
	require.Contains(t, body, "start="+rfc3339(24*hour)+"&end="+rfc3339(48*hour-1)+" to keep")
	l.admin("delete_series", 400, append(partial, "h")...)
	l.admin("delete_series", 204, append(partial, `x{team="b"}`)...) // it still has raw samples

	// This counts as a whole day, although it includes the next midnight: a sample at midnight is aggregated on its
	// own.
	day := []string{"start", rfc3339(24 * hour), "end", rfc3339(48 * hour), "match[]", `x{team="a"}`}
	l.requirePreview(1, 24*hour, 48*hour, day...)
	l.admin("delete_series", 204, day...)
	// Both ends of a deletion are inclusive. Of 4320 samples, team a has lost 1441, and team b 2881.
	for range 2 { // masked, and then purged
		require.Equal(t, "2879", l.Value(`sum(count_over_time(x{team="a"}[4d]))`, midnight+72*hour))
		require.Equal(t, "1439", l.Value(`sum(count_over_time(x{team="b"}[4d]))`, midnight+72*hour))
		require.Equal(t, "1", l.Value(`sum(quantile_over_time(0.5, x{team="a"}[1d]))`, midnight+72*hour))
		l.compactAll()
	}
}

func TestCancelDeletion(t *testing.T) {
	l := newLifecycle(t)
	l.upload(0, 48*hour, minute, 1, "x")
	l.upload(0, 48*hour, minute, 1, "y")
	now := l.now
	l.undoWindow = 12 * 24 * time.Hour // One compaction stays within it.
	l.enableDeletion(func() time.Time { return now })
	deleteBoth := func() string {
		id := l.admin("delete_series", 204, "match[]", "x", "match[]", "y").Header.Get("X-Varve-Deletion-Id")
		require.Equal(t, struct{ ID, State string }{id, "pending"}, l.deletions()[len(l.deletions())-1])
		now = now.Add(time.Second)
		return id
	}
	id := deleteBoth()
	require.JSONEq(t, "[]", string(l.Get("/api/v1/label/__name__/values", nil).Data))
	l.compactAll()
	l.enableDeletion(func() time.Time { return now })
	l.requireSum("count_over_time(x[3d])", 0)
	for range 2 {
		l.admin("cancel_deletion", 204, "id", id)
	}
	require.Equal(t, "canceled", l.deletions()[0].State)
	for _, resolution := range []string{"0s", "5m", "1h"} {
		form := url.Values{
			"query": {"count_over_time(x[3d]) + count_over_time(y[3d])"}, "time": {rfc3339(48 * hour)},
			"max_source_resolution": {resolution},
		}
		// All samples are back: two series with 2880 each.
		require.Contains(t, l.Get("/api/v1/query", form).Body, `"5760"`, resolution)
	}

	requireIrreversible := func(id, wantState string) {
		t.Helper()
		require.Contains(t, l.admin("cancel_deletion", 400, "id", id).Body, "undo window has ended")
		deletions := l.deletions()
		require.Equal(t, wantState, deletions[len(deletions)-1].State)
	}

	// clean_tombstones ends the undo window early.
	id = deleteBoth()
	l.admin("clean_tombstones", 204)
	requireIrreversible(id, "purging")

	// Each compactAll advances the clock by 11 days, so two of them pass the undo window of 12.
	id = deleteBoth()
	l.compactAll()
	l.compactAll()
	l.enableDeletion(time.Now)
	requireIrreversible(id, "completed")
	l.requireSum("count_over_time(x[3d])", 0)
}

// A deletion responds with 204, or with 200 and warnings if related samples remain: under an alias of the metric, after
// the time of the request, or among the readings that were diverted as out of range.
func TestDeletionNamesWhatRemains(t *testing.T) {
	const name, alias = "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_GPU_TEMP_CELSIUS"
	l := newLifecycle(t)
	l.upload(0, hour, minute, 1, name, "gpu", "0")
	l.upload(0, hour, minute, 1, name, "gpu", "1")
	l.upload(hour, 2*hour, minute, 1, alias, "gpu", "0")
	l.upload(0, 2*hour, minute, 1, "x")
	l.enableDeletion(func() time.Time { return time.UnixMilli(midnight + 90*minute) })
	before := rfc3339(80 * minute)
	l.admin("delete_series", 204, "match[]", name+`{gpu="1"}`, "end", before)
	for _, dryRun := range []string{"true", "false"} {
		resp := l.admin("delete_series", 200, "match[]", name, "end", before, "dry_run", dryRun)
		require.Contains(t, resp.Body, `1 series of {__name__=\"`+alias+`\"} are not deleted`)
	}
	l.requireSum("count_over_time("+alias+"[3d])", 60)
	l.admin("delete_series", 204, "match[]", name, "match[]", alias, "end", before)
	require.Contains(t, l.admin("delete_series", 200, "match[]", "x").Body, "dated after the time of this request")

	l.upload(0, hour, minute, 1e9, "varve_out_of_range", "source_metric", "y")
	require.Equal(t, []string{`1 series of {__name__="varve_out_of_range",source_metric="y"} are not deleted, ` +
		`although they hold samples of {__name__="y"} under another name; delete them explicitly`,
	}, l.admin("delete_series", 200, "match[]", "y").Warnings)
}

// A matcher on a renamed label selects the same series as in a query.
func TestDeletionByRenamedLabel(t *testing.T) {
	const dcgm = "DCGM_FI_DEV_XID_ERRORS"
	// Each metric has four series with the values 1, 2, 4 and 8, so its sum tells which of them remain.
	for _, c := range []struct {
		name, selector      string
		wantDCGM, wantOther float64
	}{
		{"negative matcher on the old name", dcgm + `{Hostname!="n1"}`, 1 + 2, 15},
		{"matcher on the new name", dcgm + `{hostname="n1"}`, 4 + 8, 15},
		{"other metrics match as stored", `{Hostname="n1"}`, 4 + 8, 2 + 4 + 8},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := newLifecycle(t)
			for _, name := range []string{dcgm, "x"} {
				for i, label := range [][]string{{"Hostname", "n1"}, {"hostname", "n1"}, {"Hostname", "n2"}, {"hostname", "n2"}} {
					l.upload(0, minute, minute, float64(int(1)<<i), name, append(label, "gpu", fmt.Sprint(i))...)
				}
			}
			l.enableDeletion(time.Now)
			l.admin("delete_series", 204, "match[]", c.selector)
			l.requireSum("sum_over_time("+dcgm+"[3d])", c.wantDCGM)
			l.requireSum("sum_over_time(x[3d])", c.wantOther)
		})
	}
}

// If raw samples expire before a deletion of part of their day is purged, it must not hide whole aggregates.
func TestPartialDeletionOutlastsRetention(t *testing.T) {
	l := newLifecycle(t)
	l.upload(0, 24*hour, minute, 1, "x")
	l.compactAll()
	l.enableDeletion(time.Now)
	l.admin("delete_series", 204, "match[]", "x", "start", rfc3339(10*minute), "end", rfc3339(20*minute))
	l.setRetention(400, aggregatesForever)
	// Exactly the ten deleted samples are missing from the day's 1440.
	l.requireSum("count_over_time(x[2d])", 1430)
}

func TestDeletionMasksExemplars(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		for i, trace := range []string{"deleted", "kept"} {
			at := midnight + int64(i)*minute
			x := exemplar.Exemplar{Labels: labelSet("trace", trace), Ts: at, HasTs: true}
			opts := storage.AppendV2Options{Exemplars: []exemplar.Exemplar{x}}
			_, err := app.Append(0, labelSet("__name__", "x"), 0, at, 1, nil, nil, opts)
			require.NoError(t, err)
		}
	})
	s.enableDeletion(time.Now)
	s.admin("delete_series", 204, "match[]", "x", "end", rfc3339(0))
	body := s.Get("/api/v1/query_exemplars", url.Values{"query": {"x"}}).Body
	require.Contains(t, body, "kept")
	require.NotContains(t, body, "deleted")
}

// Any part of a series that has its raw samples can be deleted, even if other series of the day have expired.
func TestPartialDeletionBesideExpiredSeries(t *testing.T) {
	l := newLifecycle(t, `{cluster="a"} raw 1d, downsampled forever`)
	l.upload(0, 24*hour, minute, 1, "x", "cluster", "a")
	l.upload(0, 24*hour, minute, 7, "x", "cluster", "b")
	l.compactAll()
	l.enableDeletion(time.Now)
	partial := []string{"start", rfc3339(150 * minute), "end", rfc3339(160 * minute), "match[]"}
	l.admin("delete_series", 400, append(partial, `x{cluster="a"}`)...)
	l.admin("delete_series", 204, append(partial, `x{cluster="b"}`)...)
	l.requireSum(`count_over_time(x{cluster="b"}[2d])`, 1430)
	// Until the purge, a query that also selects expired series reads aggregates, which are masked by whole intervals.
	require.NotEmpty(t, l.queryAt(48*hour, `count_over_time(x[2d])`).Warnings)
	for range 3 { // The compactor may postpone the purge.
		l.compactAll()
	}
	l.requireSum(`count_over_time(x{cluster="b"}[2d])`, 1430)
	l.requireSum(`count_over_time(x[2d])`, 1440+1430)
	// The medians of the two clusters are 1 and 7.
	l.requireSum(`quantile_over_time(0.5, x[2d])`, 8)
}
