package ruler

import (
	"cmp"
	"errors"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// Silences live in Alertmanager, which is shared and has no notion of tenants. This file decides which
// silences a tenant may create, see and expire. silence_http.go does the I/O.

const (
	maxSilenceDuration = model.Duration(90 * 24 * time.Hour)
	maxSilenceText     = 1024 // In bytes, for each parameter.
	maxSilences        = 1000 // Active ones, for each tenant.
	// The sizes are those of the JSON. Alertmanager keeps and lists a silence for five days after its end, by default,
	// so expired ones count toward a tenant's total.
	maxSilenceBytes       = 8 << 10
	maxTenantSilenceBytes = 16 << 20
)

// subjectLabels are the labels by which a silence can name what it is about, before any alert is active.
var subjectLabels = []string{
	"cluster", "rack", "node", "uuid", "device", "port", "cdu", "loop", "team", "namespace", "workload", "pod", "job",
	"instance",
}

// silence has the JSON form of version 2 of Alertmanager's API.
type silence struct {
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

func (s silence) isActive() bool { return s.Status.State == "active" }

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

// silencer holds what the decisions need to know of a tenant.
type silencer struct {
	tenantValue string // Of tenantLabel on its alerts. It is empty for the default tenant.
	alertNames  map[string]bool
	alerts      []labels.Labels        // Pending and firing.
	postings    map[labels.Label][]int // The indexes of the alerts that have each label. All have the zero label.
	incomplete  bool                   // Some ruler has not answered.
}

var errRulesIncomplete = errors.New("some rulers did not answer, so the tenant's alerts are not all known")

func newSilencer(tenantValue string, status tenantStatus) *silencer {
	t := &silencer{
		tenantValue: tenantValue, alertNames: map[string]bool{}, postings: map[labels.Label][]int{},
		incomplete: status.incomplete,
	}
	for _, g := range status.Groups {
		for _, rule := range g.Rules {
			if rule.Type == "alerting" {
				t.alertNames[rule.Name] = true
			}
			for _, a := range rule.Alerts {
				post := func(l labels.Label) { t.postings[l] = append(t.postings[l], len(t.alerts)) }
				post(labels.Label{})
				a.Labels.Range(post)
				t.alerts = append(t.alerts, a.Labels)
			}
		}
	}
	return t
}

// build returns the silence that the parameters of a request describe. credential is empty for an anonymous request.
func (t *silencer) build(params url.Values, credential string, now time.Time) (silence, error) {
	if err := checkSilenceParams(params); err != nil {
		return silence{}, err
	}
	duration, err := model.ParseDuration(params.Get("duration"))
	if err != nil || time.Duration(duration) < time.Minute || duration > maxSilenceDuration {
		return silence{}, invalid("duration must be from 1m to %s, got %q", maxSilenceDuration, params.Get("duration"))
	}
	if !params.Has("comment") {
		return silence{}, invalid("comment is required: tell others what is being done")
	}
	name := params.Get(model.AlertNameLabel)
	subject := slices.DeleteFunc(slices.Sorted(maps.Keys(params)), func(param string) bool {
		return slices.Contains([]string{model.AlertNameLabel, "duration", "comment", "author"}, param)
	})
	if err := t.checkTarget(name, subject); err != nil {
		return silence{}, t.unlessIncomplete(err)
	}

	s := silence{
		Matchers: []silenceMatcher{equality(tenantLabel, t.tenantValue), equality(model.AlertNameLabel, name)},
		// Alertmanager moves a start in the past to its own present, so its clock need not agree with this one.
		StartsAt:  now.Add(-time.Hour),
		EndsAt:    now.Add(time.Duration(duration)),
		CreatedBy: cmp.Or(credential, params.Get("author"), "anonymous"),
		Comment:   params.Get("comment"),
	}
	if credential != "" && params.Has("author") { // A team may share a token, but nobody may hide it.
		s.CreatedBy = params.Get("author") + " (" + credential + ")"
	}
	for _, label := range subject {
		s.Matchers = append(s.Matchers, equality(label, params.Get(label)))
	}
	return s, nil
}

// silenceUsage is what the silences of a tenant take in Alertmanager.
type silenceUsage struct {
	active int
	bytes  int // Includes expired silences.
}

// checkRoom returns an error unless the tenant may add a silence of the given size in bytes.
func (u silenceUsage) checkRoom(size int) error {
	switch {
	case size > maxSilenceBytes:
		return invalid("silence has %d bytes once it is encoded, limit is %d: give fewer labels or a shorter comment",
			size, maxSilenceBytes)
	case u.active >= maxSilences:
		return invalid("the tenant has reached the limit of %d silences: expire some, or silence a whole rack", maxSilences)
	case u.bytes+size > maxTenantSilenceBytes:
		return invalid("the tenant's silences, including expired ones, have reached the limit of %d bytes: "+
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
			return invalid("%.64s must be given only once", name)
		case strings.TrimSpace(value) == "":
			return invalid("%.64s must not be empty", name)
		case len(value) > maxSilenceText || !utf8.ValidString(value):
			return invalid("%.64s must be at most %d bytes of UTF-8", name, maxSilenceText)
		}
	}
	return nil
}

// checkTarget rejects a silence that would match nothing because of a typo, or the whole fleet by mistake. subject has
// the names of its labels.
func (t *silencer) checkTarget(name string, subject []string) error {
	if !t.alertNames[name] {
		return invalid("alertname: the tenant has no alerting rule %q", name)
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
			return invalid("unknown parameter %.64q, want a label of an active alert %s, or one of %s",
				label, name, strings.Join(subjectLabels, ", "))
		}
	}
	// An alert that has none of the subject labels can only be silenced without them.
	lacksSubject := func(a labels.Labels) bool { return !slices.ContainsFunc(subjectLabels, a.Has) }
	if !namesSubject && !anyAlert(lacksSubject) {
		return invalid("name the subject of the silence with some of %s", strings.Join(subjectLabels, ", "))
	}
	return nil
}

// unlessIncomplete returns a refusal, or a retryable error if the missing rulers might have changed it.
func (t *silencer) unlessIncomplete(refusal error) error {
	if t.incomplete {
		return errRulesIncomplete
	}
	return refusal
}

// owns reports whether a silence names the tenant, and thus cannot apply to another.
// runner.notification overwrites tenantLabel on every alert, so no rule can forge it. For the default tenant, the empty
// value matches the alerts that lack the label.
func (t *silencer) owns(s silence) bool {
	return slices.Contains(s.Matchers, equality(tenantLabel, t.tenantValue))
}

// target returns the alert name and the subject of a silence that has the form of those from build, and otherwise nil.
func (t *silencer) target(s silence) map[string]string {
	target := map[string]string{}
	for _, m := range s.Matchers {
		if m == equality(tenantLabel, t.tenantValue) {
			continue
		}
		if m.Name == tenantLabel || m.matchType() != labels.MatchEqual {
			return nil
		}
		target[m.Name] = m.Value
	}
	if !t.owns(s) || !t.alertNames[target[model.AlertNameLabel]] {
		return nil
	}
	return target
}

// selector returns what a silence requires of the tenant's alerts. ok is false if it cannot apply to any.
func (t *silencer) selector(s silence) (selector rules.Selector, ok bool) {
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
func (t *silencer) matching(selector rules.Selector) []int {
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

// silenceList is the response of /api/v1/silences.
type silenceList struct {
	Silences []silenceStatus `json:"silences"`
	Alerts   []silencedAlert `json:"alerts"`
}

type silenceStatus struct {
	ID        string    `json:"id"`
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

// list returns what the tenant may know of some active silences.
//
// A silence that was made by hand may not name the tenant, such as {node="n1"}. It can be about anybody's node, or
// about alerts that are not Varve's. So it is listed only while it mutes one of the tenant's alerts, and only if
// seesShared is set. Otherwise, the tenant learns just that its alert is silenced.
func (t *silencer) list(active []silence, seesShared bool) silenceList {
	list := silenceList{Silences: []silenceStatus{}, Alerts: []silencedAlert{}}
	silencedBy := map[int]string{} // By the index of the alert.
	longestFirst := func(a, b silence) int { return b.EndsAt.Compare(a.EndsAt) }
	for _, s := range slices.SortedFunc(slices.Values(active), longestFirst) {
		selector, ok := t.selector(s)
		if !ok {
			continue
		}
		muted := t.matching(selector)
		visibleID := ""
		if t.owns(s) || (seesShared && len(muted) > 0) {
			visibleID = s.ID
			list.Silences = append(list.Silences, t.describe(s, selector))
		}
		for _, i := range muted {
			silencedBy[i] = cmp.Or(silencedBy[i], visibleID)
		}
	}
	for _, i := range slices.Sorted(maps.Keys(silencedBy)) {
		list.Alerts = append(list.Alerts, silencedAlert{Labels: t.alerts[i], SilencedBy: silencedBy[i]})
	}
	return list
}

func (t *silencer) describe(s silence, selector rules.Selector) silenceStatus {
	status := silenceStatus{
		ID: s.ID, EndsAt: s.EndsAt, CreatedBy: s.CreatedBy, Comment: s.Comment, Matchers: []string{}, Target: t.target(s),
	}
	for _, m := range selector {
		status.Matchers = append(status.Matchers, m.String())
	}
	return status
}
