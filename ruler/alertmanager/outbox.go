package alertmanager

import (
	"context"
	"net/url"
	"sync"
	"time"

	"github.com/prometheus/prometheus/util/strutil"

	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/host"
)

const (
	// ResendInterval is how often alerts are repeated, whether or not their rules can be evaluated. It is Prometheus'
	// resend delay.
	ResendInterval = time.Minute
	// AlertValidity is when Alertmanager resolves them, which allows for a takeover and two lost requests.
	AlertValidity = 5 * time.Minute
	// tenantLabel keeps the alerts of different tenants apart in Alertmanager.
	tenantLabel = "varve_tenant"
	// maxLinkBytes limits the expression in an alert's link, which each of its notifications repeats.
	maxLinkBytes = 8 << 10
)

// tenantLabelValue is empty for the default tenant, whose alerts thus lack tenantLabel.
func (c *Client) tenantLabelValue(tenant string) string {
	if tenant == c.host.DefaultTenant {
		return ""
	}
	return tenant
}

// Outbox decides when the alerts of a group are sent: at once if they have fired or resolved, and then once per
// ResendInterval. Only Renew may run concurrently with the other methods.
type Outbox struct {
	host                *host.Host
	send                func([]*notification)
	tenant, tenantValue string // See tenantLabelValue.
	page                PageFunc

	resolved []notification // Since the last evaluation. The alerts of removed rules appear nowhere else.
	lastLink struct {
		rule *rules.Rule
		url  string
	}

	mu     sync.Mutex
	alerts map[uint64]*outgoing // By the hash of their labels.
	// quietUntil suppresses renewals (see Renew) after a freeze of the process or a restore from a checkpoint.
	// The alerts may have resolved in the meantime, so an evaluation should run first.
	quietUntil time.Time
}

// PageFunc returns where the web UI shows the cause of an alert, if that is not the result of its rule.
type PageFunc func(*rules.Alert) (path string, params url.Values, ok bool)

// NewOutbox returns the Outbox of one of a tenant's groups.
func (c *Client) NewOutbox(tenant string, page PageFunc) *Outbox {
	return &Outbox{host: c.host, send: c.send, tenant: tenant, tenantValue: c.tenantLabelValue(tenant), page: page}
}

type outgoing struct {
	notification           // Its EndsAt is zero while it fires.
	sentAt       time.Time // Zero if it has not been sent in this state.
}

// resolved is meaningful only before flush has given a firing alert its expiry.
func (n *notification) resolved() bool { return !n.EndsAt.IsZero() }

// replace sets the current alerts. Rules that differ only in their thresholds can share labels, and then an alert that
// fires takes precedence over one that has resolved.
func (o *Outbox) replace(current []notification) {
	o.mu.Lock()
	defer o.mu.Unlock()
	next := make(map[uint64]*outgoing, len(current))
	for _, n := range current {
		if next[n.hash] != nil && n.resolved() {
			continue
		}
		a := &outgoing{notification: n}
		old := o.alerts[n.hash]
		sameState := old != nil && old.StartsAt.Equal(n.StartsAt) && old.resolved() == n.resolved()
		if sameState {
			a.sentAt = old.sentAt
		}
		next[n.hash] = a
	}
	o.alerts = next
}

// postponeRenewal keeps a renewal from sending anything for a while.
func (o *Outbox) postponeRenewal() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.quietUntil = time.Now().Add(ResendInterval / 2)
}

// flush sends the alerts that are due. It does so under the lock, so that a renewal cannot overtake a resolution.
func (o *Outbox) flush(renewal bool) {
	now, expiry := time.Now(), o.host.Now().Add(AlertValidity)
	o.mu.Lock()
	defer o.mu.Unlock()
	if renewal && now.Before(o.quietUntil) {
		return
	}
	var due []*notification
	for _, a := range o.alerts {
		if now.Sub(a.sentAt) < ResendInterval {
			continue
		}
		a.sentAt = now
		n := new(a.notification)
		if !n.resolved() {
			n.EndsAt = expiry
		}
		due = append(due, n)
	}
	o.send(due)
}

// Resolve is a rules.Env.OnResolve.
func (o *Outbox) Resolve(rule *rules.Rule, a rules.Alert) {
	o.resolved = append(o.resolved, o.notification(rule, &a))
}

// Notify sends the changes of the last evaluation.
func (o *Outbox) Notify(states []*rules.State) {
	o.replace(append(o.resolved, o.notifications(states)...))
	o.resolved = nil
	o.flush(false)
}

// Restore sets the alerts from a checkpoint. They may have resolved since, so it gives an evaluation time to run before
// they are sent again.
func (o *Outbox) Restore(states []*rules.State) {
	o.postponeRenewal()
	o.replace(o.notifications(states))
}

// Clear forgets all alerts.
func (o *Outbox) Clear() { o.replace(nil) }

// Renew keeps alerts from expiring while an evaluation hangs, and between those of a group with a long interval.
func (o *Outbox) Renew(ctx context.Context) {
	for last := time.Now(); loop.Sleep(ctx, ResendInterval/4) == nil; last = time.Now() {
		if time.Since(last) > ResendInterval { // The process was frozen.
			o.postponeRenewal()
		}
		o.flush(true)
	}
}

// notifications returns the firing and recently resolved alerts.
func (o *Outbox) notifications(states []*rules.State) (list []notification) {
	for _, s := range states {
		for _, a := range s.Alerts {
			if a.FiredAt != 0 { // Otherwise, it is still pending.
				list = append(list, o.notification(s.Rule, a))
			}
		}
	}
	return list
}

// notification converts an alert. Its EndsAt is zero while it fires.
func (o *Outbox) notification(rule *rules.Rule, a *rules.Alert) notification {
	n := notification{
		Labels:       rules.WithLabel(a.Labels, tenantLabel, o.tenantValue),
		Annotations:  a.Annotations,
		StartsAt:     time.UnixMilli(a.FiredAt),
		GeneratorURL: o.link(rule, a),
		weight:       rules.Weight(a.Labels, a.Annotations),
		subqueue:     subqueueKey{tenant: o.tenant, builtIn: rule.BuiltIn},
	}
	n.hash = n.Labels.Hash()
	if a.ResolvedAt != 0 {
		n.EndsAt = time.UnixMilli(min(a.ResolvedAt, o.host.Now().UnixMilli()))
	}
	return n
}

// link returns the URL of an alert's page, or else of its rule's expression. The alerts of a rule are converted
// consecutively, so caching the last URL in o.lastLink lets them share one string.
func (o *Outbox) link(rule *rules.Rule, a *rules.Alert) string {
	if path, params, ok := o.page(a); ok {
		params.Set("tenant", o.tenant)
		if query := params.Encode(); len(query) <= maxLinkBytes {
			return o.host.ExternalURL.String() + path + "?" + query
		}
	}
	if o.lastLink.rule != rule {
		o.lastLink.rule = rule
		o.lastLink.url = o.host.ExternalURL.String()
		if path := strutil.TableLinkForExpression(rule.Text()); len(path) <= maxLinkBytes {
			o.lastLink.url += path + "&tenant=" + url.QueryEscape(o.tenant)
		}
	}
	return o.lastLink.url
}
