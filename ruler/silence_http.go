package ruler

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/auth"
)

const (
	// listTimeout is short, because somebody is waiting, and there may be another Alertmanager to try.
	listTimeout         = 3 * time.Second
	maxSilenceListBytes = 64 << 20
)

func (r *Ruler) serveSilences(w http.ResponseWriter, req *http.Request, tenant string) error {
	_, active, err := r.sender.findSilences(req.Context())
	if err != nil {
		return err
	}
	if len(active) == 0 { // Every open page polls this, so spare the rulers.
		return respond(w, silenceList{Silences: []silenceStatus{}, Alerts: []silencedAlert{}}, nil)
	}
	silencer := r.silencer(req.Context(), tenant)
	var warnings []string
	if silencer.incomplete {
		warnings = append(warnings, errRulesIncomplete.Error())
	}
	// The default tenant's alerts have no tenantLabel, so neither do the silences that Alertmanager's UI makes for them.
	seesShared := auth.FromContext(req.Context()).HasTenant(r.cfg.DefaultTenant)
	return respond(w, silencer.list(active, seesShared), warnings)
}

func (r *Ruler) createSilence(w http.ResponseWriter, req *http.Request, tenant string) error {
	if err := req.ParseForm(); err != nil {
		return invalid("parse parameters: %w", err)
	}
	ctx := req.Context()
	silencer := r.silencer(ctx, tenant)
	s, err := silencer.build(req.Form, auth.FromContext(ctx).Name, r.opts.Now())
	if err != nil {
		return err
	}
	api, active, err := r.sender.findSilences(ctx)
	if err != nil {
		return err
	}
	owned := slices.DeleteFunc(active, func(s silence) bool { return !silencer.owns(s) })
	if len(owned) >= maxSilences {
		return invalid("the tenant has reached the limit of %d silences: expire some, or silence a whole rack", maxSilences)
	}
	body, err := json.Marshal(s)
	if err != nil {
		return err
	}
	// Alertmanagers replicate silences among themselves, so posting to a second one would make a duplicate.
	var created struct{ SilenceID string }
	if err := api.call(ctx, http.MethodPost, "silences", body, &created); err != nil {
		return fmt.Errorf("create silence: %w", err)
	}
	return respond(w, map[string]string{"id": created.SilenceID}, nil)
}

func (r *Ruler) expireSilence(w http.ResponseWriter, req *http.Request, tenant string) error {
	ctx := req.Context()
	id := req.FormValue("id")
	if id == "" {
		return invalid("id is required")
	}
	api, active, err := r.sender.findSilences(ctx)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(active, func(s silence) bool { return s.ID == id })
	silencer := r.silencer(ctx, tenant)
	// target is nil unless the silence has the form of those that Varve makes for this tenant. The error is the same as
	// for an unknown ID, so that it does not reveal other tenants' silences.
	if i < 0 || silencer.target(active[i]) == nil {
		err := fmt.Errorf("silence %.64q %w among the active ones that Varve has made for this tenant", id, errNotFound)
		return silencer.unlessIncomplete(err)
	}
	if err := api.call(ctx, http.MethodDelete, "silence/"+id, nil, nil); err != nil {
		return fmt.Errorf("expire silence: %w", err)
	}
	return respond(w, nil, nil)
}

// silencer collects the tenant's rules and alerts from all rulers. The result is incomplete if one does not answer.
func (r *Ruler) silencer(ctx context.Context, tenant string) *silencer {
	return newSilencer(r.cfg.tenantLabelValue(tenant), r.clusterStatus(ctx, tenant))
}

// findSilences returns the first Alertmanager that answers, and its active silences. All processes try them in the same
// order, so that a change is visible at once, before the Alertmanagers have replicated it.
func (s *sender) findSilences(ctx context.Context) (*alertmanagerAPI, []silence, error) {
	if len(s.alertmanagers) == 0 {
		return nil, nil, invalid("silences need --alertmanager.url on the process that serves this request")
	}
	var errs []error
	for _, am := range s.alertmanagers {
		addresses, err := am.resolve(ctx, s.resolver)
		errs = append(errs, err)
		slices.Sort(addresses)
		for _, address := range addresses {
			api := &alertmanagerAPI{base: am.apiURL(address), client: am.client}
			active, err := api.activeSilences(ctx)
			if err == nil {
				return api, active, nil
			}
			errs = append(errs, err)
		}
	}
	return nil, nil, fmt.Errorf("no Alertmanager answers: %w", errors.Join(errs...))
}

// alertmanagerAPI calls one Alertmanager.
type alertmanagerAPI struct {
	base   *url.URL
	client *http.Client
}

func (a *alertmanagerAPI) activeSilences(ctx context.Context) ([]silence, error) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	var all []silence
	if err := a.call(ctx, http.MethodGet, "silences", nil, &all); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(all, func(s silence) bool { return s.Status.State != "active" }), nil
}

// call decodes the response into result, unless that is nil. Its errors omit the response, which may quote credentials.
func (a *alertmanagerAPI) call(ctx context.Context, method, path string, body []byte, result any) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, a.base.JoinPath(path).String(), bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := a.client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	switch {
	case resp.StatusCode/100 != 2:
		return fmt.Errorf("%s: bad response status %d", req.URL, resp.StatusCode)
	case resp.Request.Method != method:
		return fmt.Errorf("%s: a redirect has turned the request into a %s", req.URL, resp.Request.Method)
	case result == nil:
		return nil
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxSilenceListBytes)).Decode(result); err != nil {
		return fmt.Errorf("%s: read response: %w", req.URL, err)
	}
	return nil
}
