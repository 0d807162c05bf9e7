package groups

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
)

// Path names a tenant's group in the configuration API. Without a Name it names a namespace, and without that, all.
type Path struct{ Tenant, Namespace, Name string }

// BuiltIn returns the groups that run for a tenant although no file or object defines them.
type BuiltIn func(tenant string) []*rules.Group

// storedGroups returns the tenant's stored groups that the path names, sorted by name. Naming none that exists is an
// error. An object that has never been read may belong to any namespace, so it is included.
func (s *Store) storedGroups(ctx context.Context, p Path) ([]*entry, error) {
	if err := s.Sync(ctx, p.Tenant); err != nil {
		return nil, err
	}
	isNamed := func(e *entry) bool {
		switch {
		case p.Name != "" && e.key != ID(p.Tenant, p.Namespace, p.Name):
			return false
		case e.stored.Name == "": // The object has never been read.
			return e.readErr != nil
		}
		return p.Namespace == "" || e.stored.Namespace == p.Namespace
	}
	_, found := s.entries(p.Tenant)
	found = slices.DeleteFunc(found, func(e *entry) bool { return !isNamed(e) })
	slices.SortFunc(found, func(a, b *entry) int { return strings.Compare(a.stored.Name, b.stored.Name) })
	switch { // Grafana recognizes these messages.
	case len(found) == 0 && p.Name != "":
		return nil, fmt.Errorf("group does not exist: %w", host.ErrNotFound)
	case len(found) == 0 && p.Namespace != "":
		return nil, fmt.Errorf("no rule groups found: %w", host.ErrNotFound)
	}
	return found, nil
}

// fixedGroups returns the tenant's groups that the path names and that the API cannot change: those of files, and the
// GPU model.
func (s *Store) fixedGroups(p Path, builtIn BuiltIn) (found []*rules.Group) {
	files, _ := s.entries(p.Tenant)
	for _, e := range files {
		found = append(found, e.groups...)
	}
	if p.Namespace == gpu.File {
		found = append(found, builtIn(p.Tenant)...)
	}
	isOther := func(g *rules.Group) bool { return g.File != p.Namespace || (p.Name != "" && g.Name != p.Name) }
	return slices.DeleteFunc(found, isOther)
}

// fixedError refuses a change to one of the fixedGroups in a namespace.
func fixedError(namespace string) error {
	if namespace == gpu.File {
		return host.Invalid("the namespace %s is reserved, and cannot be changed through the API; to change the GPU model, "+
			"store a group named %s in another namespace", gpu.File, gpu.GroupName)
	}
	return host.Invalid("the group is defined by the file %s in --rules.dir, and cannot be changed through the API",
		namespace)
}

// Get returns a group as YAML. It also finds fixed groups, because Grafana takes a group that runs but cannot be
// fetched for a deleted one.
func (s *Store) Get(ctx context.Context, p Path, builtIn BuiltIn) ([]byte, error) {
	stored, err := s.storedGroups(ctx, p) // This also reloads the groups that extend the GPU model.
	if err != nil && !errors.Is(err, host.ErrNotFound) {
		return nil, err
	}
	if fixed := s.fixedGroups(p, builtIn); len(fixed) > 0 { // A file hides a stored group of the same name.
		return yaml.Marshal(newGroupSpec(fixed[0]))
	}
	if err != nil {
		return nil, err
	}
	spec, err := s.spec(ctx, stored[0])
	if err != nil {
		return nil, series.Errorf(series.Unavailable, "%w", err)
	}
	return yaml.Marshal(spec)
}

// List returns a function that writes groups as YAML, for clients that synchronize rules. It omits fixed groups, which
// they would try to delete. It fails if a group cannot be read, because they take the listing for complete.
func (s *Store) List(ctx context.Context, p Path) (write func(io.Writer) error, _ error) {
	found, err := s.storedGroups(ctx, p)
	if err != nil {
		return nil, err
	}
	for _, e := range found {
		if mayBeBroken := e.readErr != nil || (e.parseErr != nil && e.needs == 0); !mayBeBroken {
			continue
		}
		if _, err := s.spec(ctx, e); err != nil {
			return nil, series.Errorf(series.Unavailable, "%w", err)
		}
	}
	return func(w io.Writer) error { return s.writeListing(ctx, w, found) }, nil
}

// writeListing writes a YAML mapping from namespaces to their groups. It encodes one group at a time, because all
// together may not fit in memory.
func (s *Store) writeListing(ctx context.Context, w io.Writer, entries []*entry) error {
	if len(entries) == 0 {
		_, err := io.WriteString(w, "{}\n")
		return err
	}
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

// spec returns the current content of a stored group, even if there is no room to load it.
func (s *Store) spec(ctx context.Context, e *entry) (_ groupSpec, err error) {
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
		return groupSpec{}, series.Errorf(series.Corrupt, "stored rule group %s is corrupt", groupsPrefix+e.key)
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
			return fmt.Errorf("%w: %w", host.ErrForbidden, err)
		}
	}
	return nil
}

const maxNameLength = 1024

// Put stores the group in body, which is YAML, in a tenant's namespace, and returns it.
func (s *Store) Put(ctx context.Context, tenant, namespace string, body []byte) (*rules.Group, error) {
	release, err := s.uploads.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
	stored, group, err := parseGroup(namespace, body, s.opts)
	if err != nil {
		return nil, err
	}
	if err := s.Sync(ctx, allTenants); err != nil { // They share the memory.
		return nil, err
	}
	if err := s.checkUpload(ctx, tenant, stored, group); err != nil {
		return nil, err
	}

	data, err := format.Marshal(stored)
	if err != nil {
		return nil, err
	}
	if len(data) > maxObjectBytes { // Escaping can make it six times as large.
		return nil, host.Invalid("rule group is larger than %d bytes once it is encoded", maxObjectBytes)
	}
	name := groupsPrefix + ID(tenant, stored.Namespace, stored.Name)
	if err := host.ReplaceObject(ctx, s.opts.Bucket, name, stored); err != nil {
		return nil, series.Errorf(series.Unavailable, "store rule group: %w", err)
	}
	_ = s.Sync(ctx, tenant) // If this fails, the group takes effect at the next poll.
	return group, nil
}

// validName reports whether a later request can name a namespace or a group in its path.
func validName(name string) bool {
	return len(name) <= maxNameLength && utf8.ValidString(name) && !slices.Contains([]string{".", "..", "/"}, name)
}

// parseGroup validates the body of a request. Unknown fields are errors, so a tenant can name no files or URLs.
func parseGroup(namespace string, body []byte, opts Options) (s storedGroup, _ *rules.Group, err error) {
	if namespace == gpu.File {
		return s, nil, fixedError(namespace)
	}
	if !validName(namespace) || slices.Contains(strings.Split(namespace, "/"), "..") {
		return s, nil, host.Invalid("invalid namespace: it is too long, not UTF-8, or has the element ..")
	}
	if body, err = input.Text(body); err != nil {
		return s, nil, host.Invalid("parse rule group: %w", err)
	}
	if err := rules.CheckYAML(body); err != nil {
		return s, nil, host.Invalid("parse rule group: %w", err)
	}
	var spec uploadSpec
	decoder := yaml.NewDecoder(bytes.NewReader(body))
	decoder.KnownFields(true)
	if err := decoder.Decode(&spec); err != nil {
		return s, nil, host.Invalid("parse rule group: %w", err)
	}
	if spec.Namespace != "" && spec.Namespace != namespace {
		return s, nil, host.Invalid("the group has the namespace %.80q, but the path has %q", spec.Namespace, namespace)
	}
	if len(spec.Rules) == 0 {
		return s, nil, host.Invalid("a rule group needs at least one rule")
	}
	if !validName(string(spec.Name)) {
		return s, nil, host.Invalid(`group name must be at most %d bytes of UTF-8, and not ".", ".." or "/"`, maxNameLength)
	}
	if err := checkExpressions(spec.groupSpec, opts.MaxBytes); err != nil {
		return s, nil, err
	}

	file, err := yaml.Marshal(fileSpec{Groups: []groupSpec{spec.groupSpec}})
	if err != nil {
		return s, nil, host.Invalid("encode rule group: %w", err)
	}
	if len(file) > maxGroupBytes { // YAML aliases can expand a small request.
		return s, nil, host.Invalid("rule group is larger than %d bytes", maxGroupBytes)
	}
	groups, err := gpu.Parse(namespace, file, opts.Defaults)
	if err != nil { // The positions refer to the file, which the client has not seen. The rule's number remains.
		return s, nil, host.Invalid("%s", position.ReplaceAllString(err.Error(), "$1"))
	}
	return storedGroup{Namespace: namespace, Name: string(spec.Name), File: string(file)}, groups[0], nil
}

// position matches the lines and columns in an error such as `5:11: group "g", rule 1`.
var position = regexp.MustCompile(`(?:\d+:\d+: )+([gG]roup)`)

// checkUpload returns an error unless the client may store g, and remove the group that it replaces.
func (s *Store) checkUpload(ctx context.Context, tenant string, stored storedGroup, g *rules.Group) error {
	files, objects := s.entries(tenant)
	isSame := func(e *entry) bool {
		return slices.ContainsFunc(e.groups, func(o *rules.Group) bool { return o.File == g.File && o.Name == g.Name })
	}
	key := ID(tenant, stored.Namespace, stored.Name)
	replaced := &entry{}
	if i := slices.IndexFunc(objects, func(e *entry) bool { return e.key == key }); i >= 0 {
		replaced = objects[i]
	}
	if err := authorize(ctx, append([]*rules.Group{g}, replaced.groups...)...); err != nil {
		return err
	}

	switch l := s.opts.Limits.For(tenant); {
	case slices.ContainsFunc(files, isSame):
		return fixedError(g.File)
	case g.Interval < min(l.MinRuleInterval, s.opts.Defaults.Interval): // The default interval is always allowed.
		return host.Invalid("group has the interval %s, but min_rule_interval is %s", g.Interval, l.MinRuleInterval)
	case l.MaxRulesPerGroup > 0 && len(g.Rules) > l.MaxRulesPerGroup:
		return host.Invalid("group has %d rules, but max_rules_per_group is %d", len(g.Rules), l.MaxRulesPerGroup)
	case l.MaxRuleGroups > 0 && len(objects) >= l.MaxRuleGroups && replaced.key == "":
		return host.Invalid("tenant has %d stored groups, and max_rule_groups is %d", len(objects), l.MaxRuleGroups)
	}
	return s.memory().checkUpload(tenant, replaced, &entry{stored: stored, groups: []*rules.Group{g}})
}

// Delete removes the stored groups that the path names.
func (s *Store) Delete(ctx context.Context, p Path, builtIn BuiltIn) error {
	found, err := s.storedGroups(ctx, p)
	if errors.Is(err, host.ErrNotFound) && len(s.fixedGroups(p, builtIn)) > 0 {
		return fixedError(p.Namespace)
	}
	if err != nil {
		return err
	}
	for _, e := range found {
		if errors.Is(e.readErr, format.ErrNewer) {
			return series.Errorf(series.Unavailable, "%w", e.readErr)
		}
		name := cmp.Or(p.Name, e.stored.Name)
		if name == "" { // Whether it belongs to the namespace is unknown.
			return series.Errorf(series.Unavailable, "%w", e.readErr)
		}
		// gpu.NeedsAdmin reserves the names of the GPU model's groups.
		named := &rules.Group{Name: name} // The name counts even if the rules cannot be read.
		if err := authorize(ctx, named); err != nil {
			return err
		}
		if err := authorize(ctx, e.groups...); err != nil {
			return err
		}
	}
	for _, e := range found {
		if err := bucket.Delete(ctx, s.opts.Bucket, groupsPrefix+e.key); err != nil {
			return series.Errorf(series.Unavailable, "%w", err)
		}
	}
	_ = s.Sync(ctx, p.Tenant) // If this fails, the groups stop at the next poll.
	return nil
}
