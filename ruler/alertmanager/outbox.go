package ruler

import (
	"context"
	"net/url"
	"sync"
	"time"

	"github.com/prometheus/prometheus/util/strutil"

	"github.com/varvedb/varve/pkg/rules"
)

const (
	// resendInterval is how often alerts are repeated, whether or not their rules can be evaluated. It is Prometheus'
	// resend delay. Alertmanager resolves them after alertValidity, which allows for a takeover and two lost requests.
	resendInterval = time.Minute
	alertValidity  = 5 * time.Minute
	// tenantLabel keeps the alerts of different tenants apart in Alertmanager.
	tenantLabel = "varve_tenant"
	// maxLinkBytes limits the expression in an alert's link, which each of its notifications repeats.
	maxLinkBytes = 8 << 10
)

// tenantLabelValue is empty for the default tenant, whose alerts thus lack tenantLabel.
func (c Config) tenantLabelValue(tenant string) string {
	if tenant == c.DefaultTenant {
		return ""
	}
	return tenant
}

// outbox decides when the alerts of a group are sent: at once if they have fired or resolved, and then once per
// resendInterval. It is safe for concurrent use.
type outbox struct {
	mu     sync.Mutex
	alerts map[uint64]*outgoing // By the hash of their labels.
	// quietUntil suppresses renewals (see renewAlerts) after a freeze of the process or a restore from a checkpoint.
	// The alerts may have resolved in the meantime, so an evaluation should run first.
	quietUntil time.Time
}

type outgoing struct {
	notification           // Its EndsAt is zero while it fires.
	sentAt       time.Time // Zero if it has not been sent in this state.
}

// resolved is meaningful only before flush has given a firing alert its expiry.
func (n *notification) resolved() bool { return !n.EndsAt.IsZero() }

// replace sets the current alerts. Rules that differ only in their thresholds can share labels, and then an alert that
// fires takes precedence over one that has resolved.
func (o *outbox) replace(current []notification) {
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
func (o *outbox) postponeRenewal(now time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.quietUntil = now.Add(resendInterval / 2)
}

// flush sends the alerts that are due. Those that fire get the end time expiry. send is called under the lock, so that
// a renewal cannot overtake a resolution.
func (o *outbox) flush(now, expiry time.Time, renewal bool, send func([]*notification)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if renewal && now.Before(o.quietUntil) {
		return
	}
	var due []*notification
	for _, a := range o.alerts {
		if now.Sub(a.sentAt) < resendInterval {
			continue
		}
		a.sentAt = now
		n := new(a.notification)
		if !n.resolved() {
			n.EndsAt = expiry
		}
		due = append(due, n)
	}
	send(due)
}

// notify sends the changes of the last evaluation.
func (r *runner) notify() {
	// r.resolved includes the alerts of removed rules, which the evaluator no longer has.
	r.outbox.replace(append(r.resolved, r.notifications()...))
	r.resolved = nil
	r.outbox.flush(time.Now(), r.ruler.opts.Now().Add(alertValidity), false, r.ruler.sender.send)
}

// renewAlerts keeps alerts from expiring while an evaluation hangs, and between those of a group with a long interval.
func (r *runner) renewAlerts(ctx context.Context) {
	for last := time.Now(); sleep(ctx, resendInterval/4); last = time.Now() {
		if time.Since(last) > resendInterval { // The process was frozen.
			r.outbox.postponeRenewal(time.Now())
		}
		r.outbox.flush(time.Now(), r.ruler.opts.Now().Add(alertValidity), true, r.ruler.sender.send)
	}
}

// notifications returns the firing and recently resolved alerts.
func (r *runner) notifications() (list []notification) {
	for _, s := range r.evaluator.States {
		for _, a := range s.Alerts {
			if a.FiredAt != 0 { // Otherwise, it is still pending.
				list = append(list, r.notification(s.Rule, a))
			}
		}
	}
	return list
}

// notification converts an alert. Its EndsAt is zero while it fires.
func (r *runner) notification(rule *rules.Rule, a *rules.Alert) notification {
	n := notification{
		Labels:       rules.WithLabel(a.Labels, tenantLabel, r.ruler.cfg.tenantLabelValue(r.tenant)),
		Annotations:  a.Annotations,
		StartsAt:     time.UnixMilli(a.FiredAt),
		GeneratorURL: r.link(rule, a),
		weight:       rules.Weight(a.Labels, a.Annotations),
		subqueue:     subqueueKey{tenant: r.tenant, builtIn: rule.BuiltIn},
	}
	n.hash = n.Labels.Hash()
	if a.ResolvedAt != 0 {
		n.EndsAt = time.UnixMilli(min(a.ResolvedAt, r.ruler.opts.Now().UnixMilli()))
	}
	return n
}

// link returns the URL of an alert's page, or else of its rule's expression. The alerts of a rule are converted
// consecutively, so caching the last URL in r.lastLink lets them share one string.
func (r *runner) link(rule *rules.Rule, a *rules.Alert) string {
	if path, params, ok := r.page(a); ok {
		params.Set("tenant", r.tenant)
		if query := params.Encode(); len(query) <= maxLinkBytes {
			return r.ruler.cfg.ExternalURL.String() + path + "?" + query
		}
	}
	if r.lastLink.rule != rule {
		r.lastLink.rule = rule
		r.lastLink.url = r.ruler.cfg.ExternalURL.String()
		if path := strutil.TableLinkForExpression(rule.Text()); len(path) <= maxLinkBytes {
			r.lastLink.url += path + "&tenant=" + url.QueryEscape(r.tenant)
		}
	}
	return r.lastLink.url
}
