package api

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"regexp"
	"slices"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/querier"
)

// This file lists and cancels active queries. Queries are selected by their tenants, in the form of joinTenants.

// anyTenants selects the queries of all tenants.
const anyTenants = ""

// Peers calls ListLocal and CancelLocal on the other queriers of a cluster. The results are valid in spite of an error,
// which names the queriers that did not answer.
type Peers interface {
	NodeName() string // Of this querier.
	ActiveQueries(ctx context.Context, tenants string) ([]*clusterpb.ActiveQueriesResponse, error)
	CancelQuery(ctx context.Context, tenants, id string) (found bool, _ error)
}

// newQueryID returns an ID that is unique in a cluster without coordination. It is no secret.
func newQueryID() string { return fmt.Sprintf("%016x", rand.Uint64()) }

var queryIDPattern = regexp.MustCompile(`^[0-9a-f]{16}$`)

// serveActiveQueries serves /api/v1/status/active_queries: the requests of the client's tenants. The text of a query
// can reveal labels, so a restricted client gets only the requests that have the same restriction.
func (a *API) serveActiveQueries(_ http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error) {
	tenants := joinTenants(r.Context())
	own := tenant.RestrictionFromContext(r.Context())
	hidden := func(s requestStatus) bool {
		return s.Tenant != tenants || (own.Applies() && s.Matchers != own.Selector)
	}
	list, warnings, err := a.activeQueries(r, tenants)
	return slices.DeleteFunc(list, hidden), warnings, err
}

// serveAllActiveQueries serves /api/v1/admin/active_queries, which covers all tenants. It relies on cmd/varve/routes.go
// to admit only admins of the whole server.
func (a *API) serveAllActiveQueries(_ http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error) {
	return a.activeQueries(r, anyTenants)
}

// activeQueries returns the requests on this querier or, if r asks for it, on all. The oldest comes first.
func (a *API) activeQueries(r *http.Request, tenants string) ([]requestStatus, annotations.Annotations, error) {
	everywhere, err := httpapi.BoolParam(r.Form, "all_queriers", false)
	if err != nil {
		return nil, nil, err
	}
	list := a.localStatuses(tenants)
	var warnings annotations.Annotations
	if everywhere && a.opts.Peers != nil {
		setQuerier(list, a.opts.Peers.NodeName())
		responses, err := a.opts.Peers.ActiveQueries(r.Context(), tenants)
		if err != nil {
			warnings.Add(fmt.Errorf("the queries of some queriers are missing: %w", err))
		}
		for _, response := range responses {
			var remote []requestStatus
			if err := json.Unmarshal(response.GetJson(), &remote); err != nil {
				return nil, nil, fmt.Errorf("decode the active queries of %s: %w", response.GetQuerier(), err)
			}
			setQuerier(remote, response.GetQuerier())
			list = append(list, remote...)
		}
	}
	slices.SortFunc(list, func(a, b requestStatus) int { return a.Received.Compare(b.Received) })
	return list, warnings, nil
}

func setQuerier(list []requestStatus, name string) {
	for i := range list {
		list[i].Querier = name
	}
}

// ListLocal returns the tenants' requests on this querier as JSON.
func (a *API) ListLocal(tenants string) ([]byte, error) {
	return json.Marshal(a.localStatuses(tenants))
}

func (a *API) localStatuses(tenants string) []requestStatus {
	list := []requestStatus{}
	for _, q := range a.localRequests(tenants) {
		list = append(list, q.status())
	}
	return list
}

func (a *API) localRequests(tenants string) (requests []*request) {
	for key := range a.active.Range {
		if q := key.(*request); tenants == anyTenants || q.tenant == tenants {
			requests = append(requests, q)
		}
	}
	return requests
}

// errNoSuchQuery is also the answer for another tenant's query, so that it reveals nothing about that.
var errNoSuchQuery = httpapi.NotFound.Errorf("no such query: it has ended, or belongs to another tenant")

// cancelQuery serves /api/v1/admin/cancel_query. It relies on cmd/varve/routes.go to admit a request without tenants
// only from an admin of the whole server.
func (a *API) cancelQuery(_ http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error) {
	id := r.Form.Get("id")
	if id == "" {
		return nil, nil, series.Errorf(series.Invalid, "missing parameter %q: the ID of an active query", "id")
	}
	if !queryIDPattern.MatchString(id) { // A 404 would suggest that the query has ended.
		return nil, nil, series.Errorf(series.Invalid,
			"invalid query ID %.40q: expected 16 lowercase hexadecimal digits", id)
	}
	tenants := joinTenants(r.Context())
	found := a.CancelLocal(tenants, id)
	var peersErr error
	if !found && a.opts.Peers != nil {
		found, peersErr = a.opts.Peers.CancelQuery(r.Context(), tenants, id)
	}
	switch {
	case found:
		return nil, nil, nil
	case peersErr != nil:
		return nil, nil, series.Errorf(series.Unavailable, "the query may run on a querier that did not answer: %w", peersErr)
	}
	return nil, nil, errNoSuchQuery
}

// CancelLocal cancels a query of the tenants, if this querier has received it from a client. Its pieces and its reads
// on other members end with its context. Canceling a piece alone would only make the sender try elsewhere.
func (a *API) CancelLocal(tenants, id string) (found bool) {
	for _, q := range a.localRequests(tenants) {
		if s := q.status(); s.ID == id && s.Endpoint != pieceEndpoint {
			q.cancel(fmt.Errorf("%w with the ID %s", querier.ErrCanceled, id))
			return true
		}
	}
	return false
}
