package alertmanager

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
)

// listTimeout is short, because somebody is waiting, and there may be another Alertmanager to try.
const listTimeout = 3 * time.Second

// Silences returns the unexpired silences that can apply to a tenant. Only Describe may show them to it.
func (c *Client) Silences(ctx context.Context, tenant string) (_ []Silence, warnings []string, _ error) {
	am, own, err := c.findSilences(ctx, c.tenantLabelValue(tenant))
	if err != nil {
		return nil, nil, err
	}
	shared, err := am.sharedSilences(ctx, c.tenantLabelValue(tenant))
	if err != nil {
		warnings = append(warnings, fmt.Sprintf("silences that name no single tenant are missing: %v", err))
	}
	return append(own.unexpired, shared...), warnings, nil
}

// GPUFinder returns a series with the cluster and the node for each node that has GPUs in a place.
type GPUFinder func(ctx context.Context, place rules.Selector) (promql.Matrix, error)

// CreateSilence checks and creates the silence that the parameters of a request describe.
func (c *Client) CreateSilence(
	ctx context.Context, params url.Values, alerts *TenantAlerts, findGPUs GPUFinder,
) (id string, warnings []string, _ error) {
	s, err := newSilence(params, auth.FromContext(ctx).Name, c.host.Now())
	if err != nil {
		return "", nil, err
	}
	if params.Has(model.AlertNameLabel) {
		s.Matchers, err = alerts.matchAlert(params)
	} else {
		s.Matchers, warnings, err = matchWhole(ctx, alerts, params, findGPUs)
	}
	if err != nil {
		return "", nil, err
	}
	id, err = c.addSilence(ctx, alerts.tenantValue, s)
	return id, warnings, err
}

// addSilence posts a silence if the tenant has room for it.
func (c *Client) addSilence(ctx context.Context, tenantValue string, s Silence) (id string, _ error) {
	body, err := json.Marshal(s)
	if err != nil {
		return "", err
	}
	release, err := c.silencing.Acquire(ctx)
	if err != nil {
		return "", err
	}
	defer release()
	am, own, err := c.findSilences(ctx, tenantValue)
	if err != nil {
		return "", err
	}
	if err := own.checkRoom(len(body), s.maxBytes()); err != nil {
		return "", err
	}
	// Alertmanagers replicate silences among themselves, so posting to a second one would make a duplicate.
	var created struct{ SilenceID string }
	readID := func(resp *http.Response) error { return json.NewDecoder(resp.Body).Decode(&created) }
	if err := am.call(ctx, http.MethodPost, am.base.JoinPath("silences"), body, readID); err != nil {
		return "", series.Errorf(series.Unavailable, "create silence: %w", err)
	}
	return created.SilenceID, nil
}

// matchWhole looks up the node or rack that a request names, and returns the matchers for all alerts on it.
func matchWhole(
	ctx context.Context, t *TenantAlerts, params url.Values, findGPUs GPUFinder,
) (_ []silenceMatcher, warnings []string, _ error) {
	requested, err := placeOf(params)
	if err != nil {
		return nil, nil, err
	}
	place, _ := inAnyCluster(requested)
	gpus, err := findGPUs(ctx, place)
	if err != nil {
		return nil, nil, fmt.Errorf("look up %s: %w", place, err)
	}
	return t.matchPlace(requested, gpus)
}

// ExpireSilence ends a silence that CreateSilence has made for the tenant.
func (c *Client) ExpireSilence(ctx context.Context, id string, alerts *TenantAlerts) error {
	am, own, err := c.findSilences(ctx, alerts.tenantValue)
	if err != nil {
		return err
	}
	// target is nil unless the silence has the form of those that Varve makes for this tenant. The error is the same as
	// for an unknown ID, so that it does not reveal other tenants' silences.
	isWanted := func(s Silence) bool { return s.ID == id && alerts.target(s) != nil }
	if !slices.ContainsFunc(own.unexpired, isWanted) {
		err := fmt.Errorf("silence %.64q %w among the current ones that Varve has made for this tenant", id, host.ErrNotFound)
		return alerts.unlessIncomplete(err)
	}
	if err := am.call(ctx, http.MethodDelete, am.base.JoinPath("silence", id), nil, nil); err != nil {
		return series.Errorf(series.Unavailable, "expire silence: %w", err)
	}
	return nil
}

// findSilences lists a tenant's own silences on the first Alertmanager that answers. All processes try them in the same
// order, so that a change is visible at once, before the Alertmanagers have replicated it.
func (c *Client) findSilences(ctx context.Context, tenantValue string) (found server, own ownSilences, _ error) {
	if !c.IsConfigured() {
		return found, own, host.Invalid("silences need --alertmanager.url on the process that serves this request")
	}
	var errs []error
	for _, am := range c.alertmanagers {
		addresses, err := am.resolve(ctx, c.resolver)
		errs = append(errs, err)
		slices.Sort(addresses)
		for _, address := range addresses {
			found = am.at(address)
			if own, err = found.ownSilences(ctx, tenantValue); err == nil {
				return found, own, nil
			}
			errs = append(errs, err)
		}
	}
	return found, own, series.Errorf(series.Unavailable, "no Alertmanager answers: %w", errors.Join(errs...))
}

// ownSilences has Alertmanager select the tenant's silences, so that those of other tenants cost it nothing.
func (a server) ownSilences(ctx context.Context, tenantValue string) (ownSilences, error) {
	var own ownSilences
	tenant := TenantAlerts{tenantValue: tenantValue}
	query := url.Values{"filter": {fmt.Sprintf("%s=%q", tenantLabel, tenantValue)}}
	err := a.eachSilence(ctx, query, func(s Silence, size int) {
		if !tenant.owns(s) { // Isolation must not depend on the filter.
			return
		}
		own.bytes += size
		if s.isUnexpired() {
			own.unexpired = append(own.unexpired, s)
		}
	})
	return own, err
}

// sharedSilences returns the active silences that can apply to a tenant, although it does not own them. No filter
// selects those, so this reads the silences of all tenants. Callers must therefore be able to do without the result.
func (a server) sharedSilences(ctx context.Context, tenantValue string) (shared []Silence, _ error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	tenant := TenantAlerts{tenantValue: tenantValue}
	query := url.Values{"expired": {"false"}, "pending": {"false"}} // Older Alertmanagers ignore these.
	err := a.eachSilence(ctx, query, func(s Silence, _ int) {
		if !s.isActive() || tenant.owns(s) {
			return
		}
		if _, applies := tenant.selector(s); applies {
			shared = append(shared, s)
		}
	})
	return shared, err
}

// eachSilence calls f with each silence of a list and its size in bytes. It holds only one at a time.
func (a server) eachSilence(ctx context.Context, query url.Values, f func(s Silence, size int)) error {
	// listTimeout applies only until the response begins. A tenant with a long list needs it to expire its silences.
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	unanswered := time.AfterFunc(listTimeout, func() { cancel(context.DeadlineExceeded) })
	defer unanswered.Stop()

	list := a.base.JoinPath("silences")
	list.RawQuery = query.Encode()
	return a.call(ctx, http.MethodGet, list, nil, func(resp *http.Response) error {
		unanswered.Stop()
		response := json.NewDecoder(resp.Body)
		if start, err := response.Token(); start != json.Delim('[') {
			return cmp.Or(err, errors.New("not a list"))
		}
		for response.More() {
			offset := response.InputOffset()
			var s Silence
			if err := response.Decode(&s); err != nil {
				return err
			}
			f(s, int(response.InputOffset()-offset))
		}
		_, err := response.Token() // It fails if the list is cut off.
		return err
	})
}
