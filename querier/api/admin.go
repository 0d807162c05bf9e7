package api

import (
	"context"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/prometheus/prometheus/util/annotations"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
)

// AdminOptions configures the endpoints that delete series.
type AdminOptions struct {
	Catalog *catalog.Catalog
	// Reload makes all queriers and distributors reload a tenant's tombstones. Its error says which have not.
	Reload func(ctx context.Context, tenant string) error
	// CheckClock, if set, fails while the clock is known to be wrong. A deletion could then reach into the future.
	CheckClock func() error
}

// deletionIDHeader carries the ID of a new deletion, because Prometheus' response has no body.
const deletionIDHeader = "X-Varve-Deletion-Id"

// admin is like forTenant, unless the admin API is disabled. handle may therefore rely on Options.Admin being set. A
// tenant's own admin, unlike an operator, can neither change a deleted tenant nor see the log of earlier tenants of the
// same name; see catalog.AsTenant.
func (a *API) admin(handle tenantFunc) http.Handler {
	if a.opts.Admin == nil {
		return a.compress(func(w http.ResponseWriter, _ *http.Request) {
			httpapi.WriteFailure(w, httpapi.Forbidden, "admin API is disabled; enable it with --web.enable-admin-api")
		})
	}
	return a.forTenant(func(w http.ResponseWriter, r *http.Request, tenant string) (any, annotations.Annotations, error) {
		if !auth.FromContext(r.Context()).IsServerAdmin() {
			r = r.WithContext(catalog.AsTenant(r.Context()))
		}
		return handle(w, r, tenant)
	})
}

// deleteSeries serves /api/v1/admin/tsdb/delete_series. It commits a tombstone, or previews its effect in a dry run.
func (a *API) deleteSeries(
	w http.ResponseWriter, r *http.Request, tenant string,
) (data any, warnings annotations.Annotations, err error) {
	ctx := r.Context()
	dryRun, err := httpapi.BoolParam(r.Form, "dry_run", false)
	if err != nil {
		return nil, nil, err
	}
	if check := a.opts.Admin.CheckClock; check != nil {
		if err := check(); err != nil {
			return nil, nil, err
		}
	}
	t, maxt, err := a.parseDeletion(r.Form)
	if err != nil {
		return nil, nil, err
	}
	if err := a.checkTenantExists(ctx, tenant); err != nil {
		return nil, nil, err
	}

	// CheckDeletion rejects a deletion that cannot be exact, such as one of part of a day that has only aggregates. It
	// also rewrites t.Series to the stored label names.
	checked, err := a.querier.CheckDeletion(ctx, tenant, t)
	if err != nil {
		return nil, nil, err
	}
	// Warn about data that the user may expect to be deleted, but that the tombstone does not cover.
	warnings = checked.Remaining(ctx, maxt)
	if dryRun {
		preview, extra, err := checked.Preview(ctx)
		return preview, warnings.Merge(extra), err
	}

	// Once the samples are purged, nothing else shows which results depended on them.
	if t.Metrics, err = checked.Metrics(ctx); err != nil {
		a.log.Warn("failed to list the metrics of a deletion", "tenant", tenant, "id", t.ID, "err", err)
	}
	v, err := a.update(ctx, tenant, func(v *catalog.Version) (*catalog.Commit, error) {
		if !auth.FromContext(ctx).IsServerAdmin() {
			// The history never shrinks, so an operator must remain able to delete once it is full.
			if err := v.CheckRoomInHistory(); err != nil {
				return nil, err
			}
		}
		return catalog.Delete(t)(v)
	})
	if err != nil {
		return nil, nil, err
	}
	a.log.Info("created deletion", "tenant", tenant, "id", t.ID, "series", t.Series,
		"from", time.UnixMilli(max(0, t.From)).UTC(), "to", time.UnixMilli(t.To).UTC())
	w.Header().Set(deletionIDHeader, t.ID.String())

	warnings.Merge(a.reloadTombstones(ctx, tenant))
	if len(warnings) == 0 {
		return nil, nil, nil // Status 204, as in Prometheus. Only warnings need a body.
	}
	op, err := v.Find(t.ID.String())
	return describeDeletion(op), warnings, err
}

func (a *API) update(ctx context.Context, tenant string, edit catalog.Edit) (*catalog.Version, error) {
	v, err := a.opts.Admin.Catalog.Update(ctx, tenant, edit)
	return v, catalogError(err)
}

// checkTenantExists fails if the tenant has no data. A tombstone would create it in the bucket, regardless of the limit
// on tenants.
func (a *API) checkTenantExists(ctx context.Context, tenant string) error {
	tenants, err := a.opts.Admin.Catalog.Tenants(ctx)
	if err != nil {
		return series.Errorf(series.Unavailable, "delete series: %w", err)
	}
	if slices.Contains(tenants, tenant) {
		return nil
	}
	hasHead, err := a.querier.HasHead(ctx, tenant)
	if err != nil {
		return err
	}
	if !hasHead {
		return series.Errorf(series.Invalid, "tenant %s has no data to delete", tenant)
	}
	return nil
}

// deletionParams are the parameters of delete_series. Others are rejected, because ignoring a misspelled "dry_run" or
// "end" would delete data.
var deletionParams = []string{"match[]", "start", "end", "dry_run"}

// parseDeletion returns the tombstone that form describes, and the requested end in Unix milliseconds.
// The tombstone ends before the current time, so it may not reach maxt.
func (a *API) parseDeletion(form url.Values) (t *block.Tombstone, maxt int64, err error) {
	for name, values := range form {
		if !slices.Contains(deletionParams, name) {
			return nil, 0, series.Errorf(series.Invalid, "unknown parameter %q: expected one of %q", name, deletionParams)
		}
		repeated := name != "match[]" && len(values) > 1
		emptyDryRun := name == "dry_run" && values[0] == "" // It would count as false.
		if repeated || emptyDryRun {
			return nil, 0, series.Errorf(series.Invalid, "invalid parameter %q: must have exactly one value", name)
		}
	}
	if len(form["match[]"]) == 0 {
		return nil, 0, series.Errorf(series.Invalid, "no match[] parameter provided")
	}
	if err := checkDeletionSize(form["match[]"]); err != nil {
		return nil, 0, err
	}

	var selectors []block.Selector
	for _, text := range form["match[]"] {
		matchers, err := a.querier.Options().Parser.ParseMetricSelector(text)
		if err != nil {
			return nil, 0, series.Errorf(series.Invalid, "invalid parameter %q: %w", "match[]", err)
		}
		selectors = append(selectors, matchers)
	}
	mint, err := timeParam(form, "start", v1.MinTime)
	if err != nil {
		return nil, 0, err
	}
	if maxt, err = timeParam(form, "end", v1.MaxTime); err != nil {
		return nil, 0, err
	}
	t, err = block.NewTombstone(mint, maxt, a.deps.Now(), selectors...)
	return t, maxt, err
}

// maxDeletionBytes limits the selectors of one deletion, which the catalog keeps forever. It allows for 1,500 UUIDs.
const maxDeletionBytes = 64 << 10

func checkDeletionSize(selectors []string) error {
	size := 0
	for _, text := range selectors {
		size += len(text)
	}
	if size > maxDeletionBytes {
		return series.Errorf(series.Invalid, "invalid parameter %q: the selectors total %d bytes, limit is %d; "+
			"split the deletion, or match on a label that the series share", "match[]", size, maxDeletionBytes)
	}
	return nil
}

// timeParam parses Unix seconds or RFC 3339, and returns Unix milliseconds. unbounded is the default.
func timeParam(form url.Values, name string, unbounded time.Time) (int64, error) {
	text := form.Get(name)
	if text == "" || text == unbounded.Format(time.RFC3339Nano) { // Prometheus' client sends these extreme times.
		return unbounded.UnixMilli(), nil
	}
	seconds, ok := parseSeconds(text)
	if !ok || math.IsNaN(seconds) {
		return 0, series.Errorf(series.Invalid, "invalid parameter %q: must be Unix seconds or RFC 3339, got %q", name, text)
	}
	seconds = max(seconds, float64(v1.MinTime.Unix()))
	seconds = min(seconds, float64(v1.MaxTime.Unix()))
	return int64(math.Round(seconds * 1000)), nil
}

// reloadTimeout limits the wait for other processes after a tombstone has changed.
const reloadTimeout = 15 * time.Second

// reloadTombstones applies a change to the tombstones everywhere, even if the client has disconnected.
func (a *API) reloadTombstones(ctx context.Context, tenant string) (warnings annotations.Annotations) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), reloadTimeout)
	defer cancel()
	if err := a.opts.Admin.Reload(ctx, tenant); err != nil {
		warnings.Add(fmt.Errorf("the request is stored, but some processes may apply it to queries and writes only "+
			"after they next list the bucket, normally within two minutes: %w", err))
	}
	return warnings
}

// deletion describes a tombstone to users.
type deletion struct {
	ID              string    `json:"id"`
	State           string    `json:"state"`
	Selectors       []string  `json:"selectors,omitempty"`
	Start           time.Time `json:"start,omitzero"` // zero if unbounded
	End             time.Time `json:"end,omitzero"`
	Created         time.Time `json:"created"`
	CancelableUntil time.Time `json:"cancelableUntil,omitzero"`
}

func describeDeletion(op catalog.Operation) deletion {
	t := op.Tombstones[0] // catalog.Delete gives a deletion exactly one.
	d := deletion{
		ID:              t.ID.String(),
		State:           op.State.Status(),
		Created:         t.ID.Timestamp().UTC(),
		Selectors:       t.Series,
		CancelableUntil: op.UndoableUntil(),
	}
	// An unbounded start is v1.MinTime, whose negative year JSON cannot encode.
	if start := time.UnixMilli(t.From).UTC(); start.Year() > 0 {
		d.Start = start
	}
	// The API's end is inclusive.
	if end := time.UnixMilli(t.TimeRange().MaxTime()).UTC(); end.Year() > 0 {
		d.End = end
	}
	return d
}

func (a *API) listDeletions(
	_ http.ResponseWriter, r *http.Request, tenant string,
) (any, annotations.Annotations, error) {
	v, err := a.opts.Admin.Catalog.Read(r.Context(), tenant)
	if err != nil {
		return nil, nil, series.Errorf(series.Unavailable, "%w", err)
	}
	deletions := []deletion{}
	for _, op := range v.Operations {
		if op.Kind == catalog.KindDeletion {
			deletions = append(deletions, describeDeletion(op))
		}
	}
	return deletions, nil, nil
}

func (a *API) cancelDeletion(
	_ http.ResponseWriter, r *http.Request, tenant string,
) (any, annotations.Annotations, error) {
	ctx := r.Context()
	id := r.Form.Get("id")
	_, err := a.update(ctx, tenant, func(v *catalog.Version) (*catalog.Commit, error) {
		if op, _ := v.Find(id); op.Kind != catalog.KindDeletion {
			return nil, series.Errorf(series.Invalid, "invalid parameter %q: tenant %s has no deletion %q", "id", tenant, id)
		}
		return catalog.Undo(id)(v)
	})
	if err != nil {
		return nil, nil, err
	}
	a.log.Info("canceled deletion", "tenant", tenant, "id", id)
	return nil, a.reloadTombstones(ctx, tenant), nil
}

// cleanTombstones ends the undo window of the tenant's deletions, so that the compactor purges their data at once.
func (a *API) cleanTombstones(
	_ http.ResponseWriter, r *http.Request, tenant string,
) (any, annotations.Annotations, error) {
	if len(r.Form) > 0 {
		return nil, nil, series.Errorf(series.Invalid, "clean_tombstones takes no parameters: it applies to all deletions")
	}
	_, err := a.update(r.Context(), tenant, func(v *catalog.Version) (*catalog.Commit, error) {
		return catalog.EndWindows(v.Select(catalog.KindDeletion, block.TombstonePending), "on request"), nil
	})
	return nil, nil, err
}

func rejectSnapshot(http.ResponseWriter, *http.Request, string) (any, annotations.Annotations, error) {
	return nil, nil, series.Errorf(series.Invalid,
		"snapshots are not supported; use \"varve export\" to create TSDB blocks")
}
