package alertmanager

import (
	"cmp"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
)

// Silences live in Alertmanager, which is shared and has no notion of tenants. This file decides which
// silences a tenant may create, see and expire. silence_client.go does the I/O.

const (
	maxSilenceDuration = model.Duration(90 * 24 * time.Hour)
	maxSilenceText     = 1024 // In bytes, for each parameter.
	maxSilences        = 1000 // Active and planned ones, for each tenant.
	// The sizes are those of the JSON. Alertmanager keeps and lists a silence for five days after its end, by default,
	// so expired ones count toward a tenant's total.
	maxSilenceBytes       = 8 << 10
	maxWholeSilenceBytes  = 128 << 10 // It lists the names of all rules.
	maxTenantSilenceBytes = 16 << 20
)

// subjectLabels are the labels by which a silence can name what it is about, before any alert is active.
var subjectLabels = []string{
	"cluster", "rack", "node", "uuid", "device", "port", "cdu", "loop", "team", "namespace", "workload", "pod", "job",
	"instance",
}

// Silence has the JSON form of version 2 of Alertmanager's API.
type Silence struct {
	ID        string           `json:"id,omitempty"`
	Matchers  []silenceMatcher `json:"matchers"`
	StartsAt  time.Time        `json:"startsAt"`
	EndsAt    time.Time        `json:"endsAt"`
	CreatedBy string           `json:"createdBy"`
	Comment   string           `json:"comment"`
	Status    struct {
		State string `json:"state"`
	} `json:"status,omitzero"`
}

func (s Silence) isActive() bool { return s.Status.State == "active" }

func (s Silence) isPlanned() bool { return s.Status.State == "pending" }

func (s Silence) isUnexpired() bool { return s.isActive() || s.isPlanned() }

// maxBytes limits the size of its JSON.
func (s Silence) maxBytes() int {
	if slices.ContainsFunc(s.Matchers, silenceMatcher.isAllRules) {
		return maxWholeSilenceBytes
	}
	return maxSilenceBytes
}

type silenceMatcher struct {
	Name    string `json:"name"`
	Value   string `json:"value"`
	IsRegex bool   `json:"isRegex"`
	IsEqual bool   `json:"isEqual"`
}

func equality(name, value string) silenceMatcher {
	return silenceMatcher{Name: name, Value: value, IsEqual: true}
}

func (m silenceMatcher) matchType() labels.MatchType {
	switch {
	case m.IsRegex && m.IsEqual:
		return labels.MatchRegexp
	case m.IsRegex:
		return labels.MatchNotRegexp
	case m.IsEqual:
		return labels.MatchEqual
	}
	return labels.MatchNotEqual
}

// TenantAlerts is what the rulers know of a tenant's alerts, by which one request about silences is decided.
type TenantAlerts struct {
	tenantValue string // Of tenantLabel on its alerts. It is empty for the default tenant.
	alertNames  map[string]bool
	alerts      []labels.Labels        // Pending and firing.
	postings    map[labels.Label][]int // The indexes of the alerts that have each label. All have the zero label.
	incomplete  bool                   // Some ruler has not answered.
}

// NewTenantAlerts returns a TenantAlerts without rules or alerts. incomplete says that some ruler has not answered.
func (c *Client) NewTenantAlerts(tenant string, incomplete bool) *TenantAlerts {
	return &TenantAlerts{
		tenantValue: c.tenantLabelValue(tenant), alertNames: map[string]bool{}, postings: map[labels.Label][]int{},
		incomplete: incomplete,
	}
}

// AddRule adds the name of an alerting rule.
func (t *TenantAlerts) AddRule(name string) { t.alertNames[name] = true }

// AddAlert adds a pending or firing alert.
func (t *TenantAlerts) AddAlert(alert labels.Labels) {
	post := func(l labels.Label) { t.postings[l] = append(t.postings[l], len(t.alerts)) }
	post(labels.Label{})
	alert.Range(post)
	t.alerts = append(t.alerts, alert)
}

// ErrRulesIncomplete is the error of a request that cannot be decided while some ruler does not answer.
var ErrRulesIncomplete = series.Errorf(series.Unavailable,
	"some rulers did not answer, so the tenant's alerts are not all known")

// ExternalAlert is a firing series of ALERTS that no ruler accounts for, usually because a Prometheus has sent it.
// Any write token can forge one, so it never entitles a tenant to create a silence.
type ExternalAlert struct {
	Labels labels.Labels // As queries return them.
	// Copies has the labels on each HA replica. Alertmanager gets these, unless Prometheus drops its replica label.
	Copies []labels.Labels
}

// newSilence returns the silence that the parameters of a request describe, without its matchers. credential is empty
// for an anonymous request.
func newSilence(params url.Values, credential string, now time.Time) (Silence, error) {
	if err := checkSilenceParams(params); err != nil {
		return Silence{}, err
	}
	start, end, err := silenceWindow(params, now)
	if err != nil {
		return Silence{}, err
	}
	if !params.Has("comment") {
		return Silence{}, host.Invalid("comment is required: tell others what is being done")
	}
	s := Silence{
		StartsAt:  start,
		EndsAt:    end,
		CreatedBy: cmp.Or(credential, params.Get("author"), "anonymous"),
		Comment:   params.Get("comment"),
	}
	if !start.After(now) {
		// Alertmanager moves a start in the past to its own present, so its clock need not agree with this one.
		s.StartsAt = now.Add(-time.Hour)
	}
	if credential != "" && params.Has("author") { // A team may share a token, but nobody may hide it.
		s.CreatedBy = params.Get("author") + " (" + credential + ")"
	}
	return s, nil
}

// silenceWindow parses the parameters start, which defaults to now, and duration.
func silenceWindow(params url.Values, now time.Time) (start, end time.Time, _ error) {
	duration, err := model.ParseDuration(params.Get("duration"))
	if err != nil || time.Duration(duration) < time.Minute || duration > maxSilenceDuration {
		return start, end, host.Invalid("duration must be from 1m to %s, got %q", maxSilenceDuration, params.Get("duration"))
	}
	millis, err := cliutil.ParseTime(params.Get("start"), now, now.UnixMilli())
	if err != nil {
		return start, end, host.Invalid("start: %w", err)
	}
	start = time.UnixMilli(millis)
	end = start.Add(time.Duration(duration))
	if start.Sub(now) > time.Duration(maxSilenceDuration) {
		return start, end, host.Invalid("start must be at most %s from now, got %q", maxSilenceDuration, params.Get("start"))
	}
	if !end.After(now) {
		return start, end, host.Invalid("the silence would end in the past, at %s", cliutil.Time(end.UnixMilli()))
	}
	return start, end, nil
}

// subjectOf returns the names of the parameters that are labels, other than the alert's name.
func subjectOf(params url.Values) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(params)), func(param string) bool {
		return slices.Contains([]string{model.AlertNameLabel, "start", "duration", "comment", "author"}, param)
	})
}

// matchAlert returns the matchers for a request that names an alert.
func (t *TenantAlerts) matchAlert(params url.Values) ([]silenceMatcher, error) {
	name := params.Get(model.AlertNameLabel)
	subject := subjectOf(params)
	if err := t.checkTarget(name, subject); err != nil {
		return nil, t.unlessIncomplete(err)
	}
	matchers := []silenceMatcher{equality(tenantLabel, t.tenantValue), equality(model.AlertNameLabel, name)}
	for _, label := range subject {
		matchers = append(matchers, equality(label, params.Get(label)))
	}
	return matchers, nil
}

// ownSilences is what the silences of a tenant take in Alertmanager.
type ownSilences struct {
	unexpired []Silence
	bytes     int // Includes expired silences.
}

// checkRoom returns an error unless the tenant may add a silence of the given size in bytes.
func (own ownSilences) checkRoom(size, maxSize int) error {
	switch {
	case size > maxSize:
		return host.Invalid("silence has %d bytes once it is encoded, limit is %d: give fewer labels or a shorter comment",
			size, maxSize)
	case len(own.unexpired) >= maxSilences:
		return host.Invalid("the tenant has reached the limit of %d silences: expire some, or silence a whole rack",
			maxSilences)
	case own.bytes+size > maxTenantSilenceBytes:
		return host.Invalid("the tenant's silences, including expired ones, have reached the limit of %d bytes: "+
			"wait for Alertmanager's --data.retention to remove expired ones, or create the silence there",
			maxTenantSilenceBytes)
	}
	return nil
}

// checkSilenceParams is strict, because ignoring an empty label would silence more than was meant.
func checkSilenceParams(params url.Values) error {
	for _, name := range slices.Sorted(maps.Keys(params)) {
		value := params.Get(name)
		switch {
		case len(params[name]) > 1:
			return host.Invalid("%.64s must be given only once", name)
		case strings.TrimSpace(value) == "":
			return host.Invalid("%.64s must not be empty", name)
		case len(value) > maxSilenceText || !utf8.ValidString(value):
			return host.Invalid("%.64s must be at most %d bytes of UTF-8", name, maxSilenceText)
		}
	}
	return nil
}

// checkTarget rejects a silence that would match nothing because of a typo, or the whole fleet by mistake. subject has
// the names of its labels.
func (t *TenantAlerts) checkTarget(name string, subject []string) error {
	if !t.alertNames[name] {
		return host.Invalid("alertname: the tenant has no alerting rule %q; if Prometheus evaluates it, "+
			"silence it in Alertmanager", name)
	}
	anyAlert := func(test func(labels.Labels) bool) bool {
		named := t.postings[labels.Label{Name: model.AlertNameLabel, Value: name}]
		return slices.ContainsFunc(named, func(i int) bool { return test(t.alerts[i]) })
	}
	namesSubject := false
	for _, label := range subject {
		if slices.Contains(subjectLabels, label) {
			namesSubject = true
			continue
		}
		if label == tenantLabel || !anyAlert(func(a labels.Labels) bool { return a.Has(label) }) {
			return host.Invalid("unknown parameter %.64q, want a label of an active alert %s, or one of %s",
				label, name, strings.Join(subjectLabels, ", "))
		}
	}
	// An alert that has none of the subject labels can only be silenced without them.
	lacksSubject := func(a labels.Labels) bool { return !slices.ContainsFunc(subjectLabels, a.Has) }
	if !namesSubject && !anyAlert(lacksSubject) {
		return host.Invalid("name the subject of the silence with some of %s", strings.Join(subjectLabels, ", "))
	}
	return nil
}

// unlessIncomplete returns a refusal, or a retryable error if the missing rulers might have changed it.
func (t *TenantAlerts) unlessIncomplete(refusal error) error {
	if t.incomplete {
		return ErrRulesIncomplete
	}
	return refusal
}

// owns reports whether a silence names the tenant, and thus cannot apply to another.
// Outbox.notification overwrites tenantLabel on every alert, so no rule can forge it. For the default tenant, the empty
// value matches the alerts that lack the label.
func (t *TenantAlerts) owns(s Silence) bool {
	return slices.Contains(s.Matchers, equality(tenantLabel, t.tenantValue))
}

// target returns the alert name, if any, and the subject of a silence that has the matchers of matchAlert or
// matchPlace. For any other silence, it returns nil.
func (t *TenantAlerts) target(s Silence) map[string]string {
	target := map[string]string{}
	for _, m := range s.Matchers {
		if m == equality(tenantLabel, t.tenantValue) || m.isAllRules() {
			continue
		}
		value, ok := m.namedValue()
		if m.Name == tenantLabel || !ok {
			return nil
		}
		target[m.Name] = value
	}
	isWhole := slices.ContainsFunc(s.Matchers, silenceMatcher.isAllRules)
	namesOwnRules := isWhole || t.alertNames[target[model.AlertNameLabel]]
	if !t.owns(s) || !namesOwnRules {
		return nil
	}
	return target
}

// selector returns what a silence requires of the tenant's alerts. ok is false if it cannot apply to any.
func (t *TenantAlerts) selector(s Silence) (selector rules.Selector, ok bool) {
	for _, m := range s.Matchers {
		matcher, err := labels.NewMatcher(m.matchType(), m.Name, m.Value)
		if err != nil {
			return nil, false
		}
		if m.Name != tenantLabel {
			selector = append(selector, matcher)
		} else if !matcher.Matches(t.tenantValue) {
			return nil, false
		}
	}
	return selector, true
}

// matching returns the indexes of the alerts that a selector matches. A storm brings thousands of alerts and hundreds
// of silences, so it tests only the alerts that have the selector's rarest label.
func (t *TenantAlerts) matching(selector rules.Selector) []int {
	candidates := t.postings[labels.Label{}]
	for _, m := range selector {
		having := t.postings[labels.Label{Name: m.Name, Value: m.Value}]
		// An empty value matches the alerts that lack the label, which have no postings.
		if m.Type == labels.MatchEqual && m.Value != "" && len(having) < len(candidates) {
			candidates = having
		}
	}
	return slices.DeleteFunc(slices.Clone(candidates), func(i int) bool { return !selector.Matches(t.alerts[i]) })
}

// SilenceList is the response of /api/v1/silences.
type SilenceList struct {
	Silences []silenceStatus `json:"silences"`
	Alerts   []silencedAlert `json:"alerts"`
}

type silenceStatus struct {
	ID        string    `json:"id"`
	StartsAt  time.Time `json:"startsAt"`
	Planned   bool      `json:"planned,omitempty"` // It has not started yet.
	EndsAt    time.Time `json:"endsAt"`
	CreatedBy string    `json:"createdBy"`
	Comment   string    `json:"comment"`
	Matchers  []string  `json:"matchers"`
	// Target has the parameters that would create the silence. Without it, the silence cannot be expired.
	Target map[string]string `json:"target,omitempty"`
}

type silencedAlert struct {
	Labels labels.Labels `json:"labels"`
	// SilencedBy is the ID of the visible silence that lasts longest. It is empty if none is visible.
	SilencedBy string `json:"silencedBy,omitempty"`
}

// Describe returns what a tenant may know of the result of Client.Silences, and which of its alerts are silenced. It
// adds the external alerts to t.
//
// A silence that was made by hand may not name the tenant, such as {node="n1"}. It can be about anybody's node, or
// about alerts that are not Varve's. So it is listed only while it mutes one of the tenant's alerts, and only if
// seesShared is set. Otherwise, the tenant learns just that its alert is silenced.
func (t *TenantAlerts) Describe(silences []Silence, external []ExternalAlert, seesShared bool) SilenceList {
	// Each HA replica's copy of an alert notifies on its own, so the alert is silenced only if all of them are.
	type shownAlert struct {
		labels labels.Labels
		copies []int // Indexes into t.alerts.
	}
	var shown []shownAlert
	for i, alert := range t.alerts {
		shown = append(shown, shownAlert{labels: alert, copies: []int{i}})
	}
	for _, a := range external {
		if a.Labels.Has(tenantLabel) { // Alertmanager takes it for an alert of the tenant that it names.
			continue
		}
		alert := shownAlert{labels: a.Labels}
		for _, ls := range a.Copies {
			alert.copies = append(alert.copies, len(t.alerts))
			t.AddAlert(ls)
		}
		shown = append(shown, alert)
	}

	list := SilenceList{Silences: []silenceStatus{}, Alerts: []silencedAlert{}}
	silencedBy := map[int]string{} // By the index of the alert.
	longestFirst := func(a, b Silence) int { return b.EndsAt.Compare(a.EndsAt) }
	for _, s := range slices.SortedFunc(slices.Values(silences), longestFirst) {
		selector, ok := t.selector(s)
		if !ok {
			continue
		}
		var muted []int
		if s.isActive() {
			muted = t.matching(selector)
		}
		visibleID := ""
		if t.owns(s) || (seesShared && len(muted) > 0) {
			visibleID = s.ID
			list.Silences = append(list.Silences, t.describe(s, selector))
		}
		for _, i := range muted {
			silencedBy[i] = cmp.Or(silencedBy[i], visibleID)
		}
	}

	notifies := func(i int) bool {
		_, isMuted := silencedBy[i]
		return !isMuted
	}
	for _, a := range shown {
		if !slices.ContainsFunc(a.copies, notifies) {
			list.Alerts = append(list.Alerts, silencedAlert{Labels: a.labels, SilencedBy: silencedBy[a.copies[0]]})
		}
	}
	return list
}

func (t *TenantAlerts) describe(s Silence, selector rules.Selector) silenceStatus {
	status := silenceStatus{
		ID: s.ID, EndsAt: s.EndsAt, CreatedBy: s.CreatedBy, Comment: s.Comment, Matchers: []string{}, Target: t.target(s),
		StartsAt: s.StartsAt, Planned: s.isPlanned(),
	}
	for _, m := range selector {
		status.Matchers = append(status.Matchers, m.String())
	}
	return status
}
