package ruler

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Handler returns the handler of the rule endpoints. The caller must authorize requests, limit their bodies, and put
// their tenant into the context.
func (r *Ruler) Handler() http.Handler {
	mux := http.NewServeMux()
	routes := map[string]func(w http.ResponseWriter, req *http.Request, tenant string) error{
		"GET /api/v1/rules":              r.serveRules,
		"GET /api/v1/alerts":             r.serveAlerts,
		"GET /api/v1/alerts/external":    r.serveExternalAlerts,
		"GET /api/v1/alertmanagers":      r.serveAlertmanagers,
		"POST /api/v1/rules/backtest":    r.serveBacktest,
		"POST /api/v1/rules/backfill":    r.serveBackfill,
		"GET /api/v1/silences":           r.serveSilences,
		"POST /api/v1/silences/create":   r.createSilence,
		"POST /api/v1/silences/expire":   r.expireSilence,
		"GET /api/v1/gpu/doctor":         r.serveDoctor,
		"GET /api/v1/gpu/verdicts":       r.serveVerdicts,
		"POST /api/v1/admin/gpu/verdict": r.serveGiveVerdict,
		// Mimir's ruler configuration API.
		"GET /config/v1/rules":                        r.getGroups,
		"GET /config/v1/rules/{namespace}":            r.getGroups,
		"GET /config/v1/rules/{namespace}/{group}":    r.getGroup,
		"POST /config/v1/rules/{namespace}":           r.setGroup,
		"DELETE /config/v1/rules/{namespace}":         r.deleteGroups,
		"DELETE /config/v1/rules/{namespace}/{group}": r.deleteGroups,
	}
	for pattern, serve := range routes {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, req *http.Request) {
			name, _ := tenant.FromContext(req.Context()) // The list of Alertmanagers has none.
			if err := serve(w, req, name); err != nil {
				writeError(w, err)
			}
		})
	}
	return mux
}

var (
	errNotFound  = errors.New("not found")
	errForbidden = errors.New("forbidden")
)

func writeError(w http.ResponseWriter, err error) {
	switch kind := series.KindOf(err); {
	case errors.Is(err, errNotFound):
		auth.WriteError(w, http.StatusNotFound, "not_found", err.Error())
	case errors.Is(err, errForbidden):
		auth.WriteError(w, http.StatusForbidden, "forbidden", err.Error())
	case kind == series.Invalid:
		auth.WriteError(w, http.StatusBadRequest, "bad_data", err.Error())
	default:
		auth.WriteError(w, http.StatusServiceUnavailable, "unavailable", err.Error())
	}
}

func respond(w http.ResponseWriter, data any, warnings []string) error {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(struct { // This fails only if the client has disconnected.
		Status   string   `json:"status"`
		Data     any      `json:"data"`
		Warnings []string `json:"warnings,omitempty"`
	}{Status: "success", Data: data, Warnings: warnings})
	return nil
}

func respondAccepted(w http.ResponseWriter, warnings ...string) error {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusAccepted)
	return respond(w, nil, warnings)
}

// storedGroups returns the tenant's stored groups that the path names, sorted by name. Naming none that exists is an
// error. An object that has never been read may belong to any namespace, so it is included.
func (r *Ruler) storedGroups(req *http.Request, tenant string) ([]*entry, error) {
	if err := r.source.sync(req.Context(), tenant); err != nil {
		return nil, err
	}
	namespace, name := req.PathValue("namespace"), req.PathValue("group")
	isNamed := func(e *entry) bool {
		switch {
		case name != "" && e.key != groupID(tenant, namespace, name):
			return false
		case e.stored.Name == "": // The object has never been read.
			return e.readErr != nil
		}
		return namespace == "" || e.stored.Namespace == namespace
	}
	_, found := r.source.entries(tenant)
	found = slices.DeleteFunc(found, func(e *entry) bool { return !isNamed(e) })
	slices.SortFunc(found, func(a, b *entry) int { return strings.Compare(a.stored.Name, b.stored.Name) })
	switch { // Grafana recognizes these messages.
	case len(found) == 0 && name != "":
		return nil, fmt.Errorf("group does not exist: %w", errNotFound)
	case len(found) == 0 && namespace != "":
		return nil, fmt.Errorf("no rule groups found: %w", errNotFound)
	}
	return found, nil
}

// fixedGroups returns the tenant's groups that the path names and that the API cannot change: those of files, and the
// GPU model.
func (r *Ruler) fixedGroups(req *http.Request, tenant string) (found []*rules.Group) {
	namespace, name := req.PathValue("namespace"), req.PathValue("group")
	files, _ := r.source.entries(tenant)
	for _, e := range files {
		found = append(found, e.groups...)
	}
	if namespace == gpu.File && r.model != nil {
		groups, _ := r.source.groups(tenant)
		_, overrides := splitOverrides(groups)
		found = append(found, r.model.Spec(overrides, nil).Group)
	}
	isOther := func(g *rules.Group) bool { return g.File != namespace || (name != "" && g.Name != name) }
	return slices.DeleteFunc(found, isOther)
}

// fixedError refuses a change to one of the fixedGroups in a namespace.
func fixedError(namespace string) error {
	if namespace == gpu.File {
		return invalid("the namespace %s is reserved, and cannot be changed through the API; to change the GPU model, "+
			"store a group named %s in another namespace", gpu.File, gpu.GroupName)
	}
	return invalid("the group is defined by the file %s in --rules.dir, and cannot be changed through the API", namespace)
}

// getGroup also serves fixed groups, because Grafana takes a group that runs but cannot be fetched for a deleted one.
func (r *Ruler) getGroup(w http.ResponseWriter, req *http.Request, tenant string) error {
	stored, err := r.storedGroups(req, tenant) // This also reloads the groups that extend the GPU model.
	if err != nil && !errors.Is(err, errNotFound) {
		return err
	}
	if fixed := r.fixedGroups(req, tenant); len(fixed) > 0 { // A file hides a stored group of the same name.
		return respondYAML(w, newGroupSpec(fixed[0]))
	}
	if err != nil {
		return err
	}
	spec, err := r.source.spec(req.Context(), stored[0])
	if err != nil {
		return series.Errorf(series.Unavailable, "%w", err)
	}
	return respondYAML(w, spec)
}

// getGroups serves clients that synchronize rules. It omits fixed groups, which they would try to delete. It fails if a
// group cannot be read, because they take the listing for complete.
func (r *Ruler) getGroups(w http.ResponseWriter, req *http.Request, tenant string) error {
	found, err := r.storedGroups(req, tenant)
	if err != nil {
		return err
	}
	for _, e := range found {
		if mayBeBroken := e.readErr != nil || (e.parseErr != nil && e.needs == 0); !mayBeBroken {
			continue
		}
		if _, err := r.source.spec(req.Context(), e); err != nil {
			return series.Errorf(series.Unavailable, "%w", err)
		}
	}
	if len(found) == 0 {
		return respondYAML(w, map[text][]groupSpec{})
	}
	w.Header().Set("Content-Type", "application/yaml")
	if err := r.source.writeListing(req.Context(), w, found); err != nil {
		r.opts.Logger.Debug("failed to send rule groups", "tenant", tenant, "err", err)
		panic(http.ErrAbortHandler) // A truncated listing must not end normally.
	}
	return nil
}

// writeListing writes a YAML mapping from namespaces to their groups. It encodes one group at a time, because all
// together may not fit in memory.
func (s *source) writeListing(ctx context.Context, w io.Writer, entries []*entry) error {
	slices.SortStableFunc(entries, func(a, b *entry) int { return cmp.Compare(a.stored.Namespace, b.stored.Namespace) })
	for i, e := range entries {
		spec, err := s.spec(ctx, e)
		if err != nil {
			return err
		}
		encoded, err := yaml.Marshal(map[text][]groupSpec{text(e.stored.Namespace): {spec}})
		if err != nil {
			return err
		}
		if i > 0 && entries[i-1].stored.Namespace == e.stored.Namespace {
			// Continue the list by dropping the key. That takes one line, but a long key is followed by a colon on the next.
			_, encoded, _ = bytes.Cut(encoded, []byte("\n"))
			if encoded[0] == ':' {
				encoded[0] = ' '
			}
		}
		if _, err := w.Write(encoded); err != nil {
			return err
		}
	}
	return nil
}

func respondYAML(w http.ResponseWriter, result any) error {
	body, err := yaml.Marshal(result)
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/yaml")
	_, _ = w.Write(body) // This fails only if the client has disconnected.
	return nil
}

// spec returns the current content of a stored group, even if there is no room to load it.
func (s *source) spec(ctx context.Context, e *entry) (_ groupSpec, err error) {
	if e.readErr != nil {
		return groupSpec{}, e.readErr
	}
	stored := e.stored
	if e.needs > 0 {
		if stored, err = s.readGroup(ctx, e.key); err != nil {
			return groupSpec{}, fmt.Errorf("read stored rule group %s: %w", groupsPrefix+e.key, err)
		}
	}
	var file fileSpec
	if err := yaml.Unmarshal([]byte(stored.File), &file); err != nil || len(file.Groups) != 1 {
		return groupSpec{}, fmt.Errorf("stored rule group %s is corrupt", groupsPrefix+e.key)
	}
	return file.Groups[0], nil
}

// authorize returns an error unless the client may store, replace or delete the groups.
func authorize(ctx context.Context, groups ...*rules.Group) error {
	if auth.FromContext(ctx).HasScope(auth.Admin) {
		return nil
	}
	for _, g := range groups {
		if err := gpu.NeedsAdmin(g); err != nil {
			return fmt.Errorf("%w: %w", errForbidden, err)
		}
	}
	return nil
}

const maxNameLength = 1024

func (r *Ruler) setGroup(w http.ResponseWriter, req *http.Request, tenant string) error {
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return invalid("read rule group: %w", err)
	}
	// The gate limits how many groups are parsed at once, and keeps concurrent uploads of a tenant from exceeding its
	// limits together.
	slot := r.uploads.Request(fair.Reader(req.Context()))
	defer slot.Release()
	if err := slot.Wait(req.Context()); err != nil {
		return err
	}
	s, group, err := r.parseGroup(req.PathValue("namespace"), body)
	if err != nil {
		return err
	}
	if err := r.source.sync(req.Context(), allTenants); err != nil { // They share the memory.
		return err
	}
	if err := r.checkUpload(req.Context(), tenant, s, group); err != nil {
		return err
	}

	data, err := format.Marshal(s)
	if err != nil {
		return err
	}
	if len(data) > maxObjectBytes { // Escaping can make it six times as large.
		return invalid("rule group is larger than %d bytes once it is encoded", maxObjectBytes)
	}
	ctx, cancel := withBucketTimeout(req.Context())
	defer cancel()
	name := groupsPrefix + groupID(tenant, s.Namespace, s.Name)
	// Do not overwrite an object in the format of a newer release.
	if err := format.CheckObjects(ctx, r.opts.Bucket, name); err != nil {
		return fmt.Errorf("store rule group: %w", err)
	}
	if err := bucket.WriteObject(ctx, r.opts.Bucket, name, data); err != nil {
		return fmt.Errorf("store rule group: %w", err)
	}
	_ = r.source.sync(req.Context(), tenant) // If this fails, the group takes effect at the next poll.
	return respondAccepted(w, r.model.Clashes(group)...)
}

// validName reports whether a later request can name a namespace or a group in its path.
func validName(name string) bool {
	return len(name) <= maxNameLength && utf8.ValidString(name) && !slices.Contains([]string{".", "..", "/"}, name)
}

// parseGroup validates the body of a request. Unknown fields are errors, so a tenant can name no files or URLs.
func (r *Ruler) parseGroup(namespace string, body []byte) (s storedGroup, _ *rules.Group, err error) {
	if namespace == gpu.File {
		return s, nil, fixedError(namespace)
	}
	if !validName(namespace) || slices.Contains(strings.Split(namespace, "/"), "..") {
		return s, nil, invalid("invalid namespace: it is too long, not UTF-8, or has the element ..")
	}
	if body, err = input.Text(body); err != nil {
		return s, nil, invalid("parse rule group: %w", err)
	}
	if err := rules.CheckYAML(body); err != nil {
		return s, nil, invalid("parse rule group: %w", err)
	}
	var spec uploadSpec
	decoder := yaml.NewDecoder(bytes.NewReader(body))
	decoder.KnownFields(true)
	if err := decoder.Decode(&spec); err != nil {
		return s, nil, invalid("parse rule group: %w", err)
	}
	if spec.Namespace != "" && spec.Namespace != namespace {
		return s, nil, invalid("the group has the namespace %.80q, but the path has %q", spec.Namespace, namespace)
	}
	if len(spec.Rules) == 0 {
		return s, nil, invalid("a rule group needs at least one rule")
	}
	if !validName(string(spec.Name)) {
		return s, nil, invalid(`group name must be at most %d bytes of UTF-8, and not ".", ".." or "/"`, maxNameLength)
	}
	if err := checkExpressions(spec.groupSpec, r.cfg.GroupMemory); err != nil {
		return s, nil, err
	}

	file, err := yaml.Marshal(fileSpec{Groups: []groupSpec{spec.groupSpec}})
	if err != nil {
		return s, nil, invalid("encode rule group: %w", err)
	}
	if len(file) > maxGroupBytes { // YAML aliases can expand a small request.
		return s, nil, invalid("rule group is larger than %d bytes", maxGroupBytes)
	}
	groups, err := gpu.Parse(namespace, file, r.cfg.Defaults)
	if err != nil { // The positions refer to the file, which the client has not seen. The rule's number remains.
		return s, nil, invalid("%s", position.ReplaceAllString(err.Error(), "$1"))
	}
	return storedGroup{Namespace: namespace, Name: string(spec.Name), File: string(file)}, groups[0], nil
}

// position matches the lines and columns in an error such as `5:11: group "g", rule 1`.
var position = regexp.MustCompile(`(?:\d+:\d+: )+([gG]roup)`)

// checkUpload returns an error unless the client may store s, whose group is g, and remove the one that it replaces.
func (r *Ruler) checkUpload(ctx context.Context, tenant string, s storedGroup, g *rules.Group) error {
	files, objects := r.source.entries(tenant)
	isSame := func(e *entry) bool {
		return slices.ContainsFunc(e.groups, func(o *rules.Group) bool { return o.File == g.File && o.Name == g.Name })
	}
	key := groupID(tenant, s.Namespace, s.Name)
	replaced := &entry{}
	if i := slices.IndexFunc(objects, func(e *entry) bool { return e.key == key }); i >= 0 {
		replaced = objects[i]
	}
	if err := authorize(ctx, append([]*rules.Group{g}, replaced.groups...)...); err != nil {
		return err
	}

	switch l := r.opts.Limits.For(tenant); {
	case slices.ContainsFunc(files, isSame):
		return fixedError(g.File)
	case g.Interval < min(l.MinRuleInterval, r.cfg.Interval): // The default interval is always allowed.
		return invalid("group has the interval %s, but min_rule_interval is %s", g.Interval, l.MinRuleInterval)
	case l.MaxRulesPerGroup > 0 && len(g.Rules) > l.MaxRulesPerGroup:
		return invalid("group has %d rules, but max_rules_per_group is %d", len(g.Rules), l.MaxRulesPerGroup)
	case l.MaxRuleGroups > 0 && len(objects) >= l.MaxRuleGroups && replaced.key == "":
		return invalid("tenant has %d stored groups, and max_rule_groups is %d", len(objects), l.MaxRuleGroups)
	}
	return r.source.memory().checkUpload(tenant, replaced, &entry{stored: s, groups: []*rules.Group{g}})
}

func (r *Ruler) deleteGroups(w http.ResponseWriter, req *http.Request, tenant string) error {
	found, err := r.storedGroups(req, tenant)
	if errors.Is(err, errNotFound) && len(r.fixedGroups(req, tenant)) > 0 {
		return fixedError(req.PathValue("namespace"))
	}
	if err != nil {
		return err
	}
	for _, e := range found {
		if errors.Is(e.readErr, format.ErrNewer) {
			return e.readErr
		}
		name := cmp.Or(req.PathValue("group"), e.stored.Name)
		if name == "" { // Whether it belongs to the namespace is unknown.
			return series.Errorf(series.Unavailable, "%w", e.readErr)
		}
		// gpu.NeedsAdmin reserves the names of the GPU model's groups.
		named := &rules.Group{Name: name} // The name counts even if the rules cannot be read.
		if err := authorize(req.Context(), named); err != nil {
			return err
		}
		if err := authorize(req.Context(), e.groups...); err != nil {
			return err
		}
	}
	for _, e := range found {
		if err := bucket.Delete(req.Context(), r.opts.Bucket, groupsPrefix+e.key); err != nil {
			return err
		}
	}
	_ = r.source.sync(req.Context(), tenant) // If this fails, the groups stop at the next poll.
	return respondAccepted(w)
}
