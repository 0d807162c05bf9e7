package api

import (
	"net/http"
	"strconv"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/admin/backup"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
)

// These handlers are wrapped by API.admin, so Options.Admin is set. API.prepare has already parsed r.Form.

// serveLog serves /api/v1/admin/log: the history of the tenant's catalog.
func (a *API) serveLog(_ http.ResponseWriter, r *http.Request, tenant string) (any, annotations.Annotations, error) {
	all, err := httpapi.BoolParam(r.Form, "all", false)
	if err != nil {
		return nil, nil, err
	}
	commits := int64(catalog.DefaultHistoryCommits)
	if r.Form.Has("commits") {
		commits, _ = strconv.ParseInt(r.Form.Get("commits"), 10, 64) // Malformed text gives 0, which History rejects.
	}
	entries, err := a.opts.Admin.Catalog.History(r.Context(), tenant, commits, all)
	entries = append([]catalog.Entry{}, entries...) // Encode as [], not null.
	return entries, nil, catalogError(err)
}

// undo cancels an operation, such as a deletion, that is still in its undo window and so only hides data.
func (a *API) undo(_ http.ResponseWriter, r *http.Request, tenant string) (any, annotations.Annotations, error) {
	outcome, err := backup.Undo(r.Context(), a.opts.Admin.Catalog, tenant, r.Form.Get("id"))
	if err != nil {
		return nil, nil, catalogError(err)
	}
	return map[string]string{"outcome": outcome}, a.reloadTombstones(r.Context(), tenant), nil
}

// erase ends the undo window of an operation early, so that its data is removed for good.
func (a *API) erase(_ http.ResponseWriter, r *http.Request, tenant string) (any, annotations.Annotations, error) {
	if r.Form.Get("confirm") != "true" || len(r.Form) != 2 { // Ignoring "dry_run", for example, would destroy data.
		return nil, nil, series.Errorf(series.Invalid, "erasing cannot be undone: pass exactly id and confirm=true")
	}
	outcome, err := a.opts.Admin.Catalog.Erase(r.Context(), tenant, r.Form.Get("id"))
	if err != nil {
		return nil, nil, catalogError(err)
	}
	return map[string]string{"outcome": outcome}, a.reloadTombstones(r.Context(), tenant), nil
}

func (a *API) deleteTenant(
	_ http.ResponseWriter, r *http.Request, tenant string,
) (any, annotations.Annotations, error) {
	ctx := r.Context()
	cat := a.opts.Admin.Catalog
	if r.Form.Get("tenant") != tenant || len(r.Form) != 1 { // A forgotten header must not delete the default tenant.
		return nil, nil, series.Errorf(series.Invalid, "to delete tenant %s, pass exactly tenant=%[1]s", tenant)
	}
	rules, err := cat.RulerObjects(ctx, tenant)
	if err != nil {
		return nil, nil, catalogError(err)
	}
	if len(rules) == 0 { // A tenant that has only rules can be deleted too.
		if err := a.checkTenantExists(ctx, tenant); err != nil {
			return nil, nil, catalogError(err)
		}
	}

	entry, err := cat.DeleteTenant(ctx, tenant)
	if err != nil {
		return nil, nil, catalogError(err)
	}
	return entry, a.reloadTombstones(ctx, tenant), nil
}

// catalogError marks every error but a refusal as worth a retry.
func catalogError(err error) error {
	if err != nil && series.KindOf(err) != series.Invalid {
		return series.Errorf(series.Unavailable, "access catalog: %w", err)
	}
	return err
}
