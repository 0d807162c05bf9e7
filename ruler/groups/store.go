// Package groups loads the tenants' rule groups from --rules.dir and from the bucket, and stores those that clients
// upload, within the limits on their number and memory. It evaluates nothing.
package groups

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler/host"
)

// Store holds the rule groups of all tenants, from the rules directory and from the bucket. A file or object that
// cannot be loaded keeps its last good version. It is safe for concurrent use.
type Store struct {
	opts    Options
	syncing *semaphore.Weighted // Keeps an older listing from replacing a newer one.
	listed  atomic.Bool
	// uploads limits the groups that are parsed at once. It admits one per tenant, so that concurrent uploads cannot
	// together exceed the tenant's limits.
	uploads *fair.Gate

	mu             sync.Mutex
	files, objects map[string]*entry // By "<tenant>/<name>".
	version        int               // Counts the changes.
}

// Options configures a Store. One that only loads the rules directory needs nothing but Defaults.
type Options struct {
	Defaults rules.Defaults
	Bucket   objstore.Bucket
	Limits   tenant.LimitsFunc
	// MaxBytes limits the memory of the stored groups of all tenants. Zero means no limit.
	MaxBytes int64
}

// NewStore returns an empty Store.
func NewStore(opts Options) *Store {
	return &Store{
		opts: opts, syncing: semaphore.NewWeighted(1), uploads: fair.NewGate(2, host.OnePerTenant),
		objects: map[string]*entry{},
	}
}

// Listed reports whether the stored groups of all tenants have been listed once.
func (s *Store) Listed() bool { return s.listed.Load() }

// entry is a rule file, or an object that holds one group. It is immutable.
type entry struct {
	groups   []*rules.Group
	exporter []byte // The content of a file that describes an exporter instead.
	err      error

	key string // In Store.files or Store.objects.
	// stored is the object as it was last read, even if its rules are invalid.
	stored storedGroup
	// parseErr describes stored. readErr is set if the object may have changed since. err is the first of them.
	readErr, parseErr  error
	modified, loadedAt time.Time
	// confirmed is set once the object has been read again a while later. Modification times have a resolution of up to
	// a second, so they cannot reveal a second write within that time.
	confirmed bool
	// needs is the memory that stored would take, if there is no room for it. stored.File is then empty.
	needs int64
}

// storedGroup is the content of an object.
type storedGroup struct {
	Namespace string `json:"namespace"`
	Name      string `json:"name"`
	// File is a Prometheus rule file with that one group.
	File string `json:"file"`
}

const (
	groupsPrefix   = "__varve__/rules/"
	maxGroupBytes  = 4 << 20
	maxObjectBytes = 2 * maxGroupBytes
	confirmAfter   = 2 * time.Second
)

// ID identifies a group across the cluster. It is safe to use as an object name, whatever the names contain.
func ID(tenant, file, name string) string {
	return fmt.Sprintf("%s/%.16x.json", tenant, sha256.Sum256(fmt.Appendf(nil, "%q%q", file, name)))
}

// CheckDir returns the groups of a rules directory, and the errors that LoadDir would.
func CheckDir(dir string, defaults rules.Defaults) (groups []*rules.Group, _ error) {
	content, err := ReadDir(dir)
	if err != nil {
		return nil, err
	}
	s := NewStore(Options{Defaults: defaults})
	err = s.LoadDir(content)
	for _, key := range slices.Sorted(maps.Keys(s.files)) {
		groups = append(groups, s.files[key].groups...)
	}
	return groups, err
}

// LoadDir replaces the groups of the rules directory with those in content, a result of ReadDir. A file that has errors
// keeps its previous groups. The other files take effect.
func (s *Store) LoadDir(content []byte) (errs error) {
	var files map[string][]byte
	if err := json.Unmarshal(content, &files); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	next := map[string]*entry{}
	for _, key := range slices.Sorted(maps.Keys(files)) {
		name, file, ok := strings.Cut(key, "/")
		if !ok {
			errs = errors.Join(errs, fmt.Errorf("%s must be in the directory of a tenant, such as %s/", key, tenant.Default))
			continue
		}
		e := s.parseFile(name, file, files[key])
		next[e.key] = e
		if e.err != nil {
			if old := s.files[e.key]; old != nil {
				e.groups = old.groups
				e.exporter = old.exporter
			}
			errs = errors.Join(errs, fmt.Errorf("tenant %s: %w", name, e.err))
		}
	}
	s.files = next
	s.version++
	return errs
}

func (s *Store) parseFile(tenantID, file string, content []byte) *entry {
	// The directory of a key is its tenant, even for a file that is reported for being in a subdirectory.
	e := &entry{key: tenantID + "/" + strings.ReplaceAll(file, "/", `\`)}
	if e.err = cmp.Or(tenant.Validate(tenantID), checkRuleFileName(file)); e.err != nil {
		return e
	}
	content, err := input.Text(content)
	if err != nil {
		e.err = fmt.Errorf("%s: %w", file, err)
		return e
	}
	e.groups, e.err = gpu.Parse(file, content, s.opts.Defaults)
	if e.err == nil && gpu.IsSource(content) {
		e.exporter = content
	}
	return e
}

// allTenants takes the place of a tenant's name in Store.Sync.
const allTenants = ""

// Sync reloads the stored groups of a tenant, or of allTenants. A failed listing removes nothing.
func (s *Store) Sync(ctx context.Context, tenant string) error {
	if err := s.syncing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer s.syncing.Release(1)
	listCtx, cancel := host.WithBucketTimeout(ctx)
	defer cancel()
	prefix := strings.TrimPrefix(tenant+"/", "/") // Empty for all tenants.
	listed := map[string]time.Time{}              // Modification times, by key.
	err := s.opts.Bucket.IterWithAttributes(listCtx, groupsPrefix+prefix, func(o objstore.IterObjectAttributes) error {
		if bucket.IsJSON(o.Name) {
			listed[strings.TrimPrefix(o.Name, groupsPrefix)], _ = o.LastModified()
		}
		return nil
	}, objstore.WithRecursiveIter(), objstore.WithUpdatedAt())
	if err != nil {
		return series.Errorf(series.Unavailable, "list rule groups: %w", err)
	}

	// Work on a copy, so that s.mu is not held while objects are read.
	s.mu.Lock()
	next := maps.Clone(s.objects)
	s.mu.Unlock()
	n := len(next)
	maps.DeleteFunc(next, func(key string, _ *entry) bool {
		_, exists := listed[key]
		return !exists && strings.HasPrefix(key, prefix)
	})
	changed := len(next) != n
	memory := newGroupMemory(s.opts.MaxBytes, next)
	for key := range memory.inTurns(outdated(listed, next)) {
		old := cmp.Or(next[key], &entry{})
		room := memory.roomToLoad(path.Dir(key), old)
		stillTooLarge := old.isCurrent(listed[key]) && old.needs > room
		if stillTooLarge || ctx.Err() != nil {
			continue
		}
		e := s.load(ctx, key, old, listed[key], room)
		next[key] = e
		memory.add(path.Dir(key), e.memory()-old.memory())
		if e.stored != old.stored {
			changed = true
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.objects = next
	// The first listing is a change even without groups, because the GPU models wait for it. One that an upload's
	// client has canceled may have skipped groups.
	firstListing := tenant == allTenants && ctx.Err() == nil && !s.listed.Swap(true)
	if firstListing || changed {
		s.version++
	}
	return ctx.Err()
}

// outdated returns the keys of the listed objects that may have changed or are not loaded, the oldest first.
func outdated(listed map[string]time.Time, objects map[string]*entry) (keys []string) {
	for key, modified := range listed {
		if e := objects[key]; e == nil || !e.isCurrent(modified) || e.needs > 0 {
			keys = append(keys, key)
		}
	}
	slices.SortFunc(keys, func(a, b string) int { return cmp.Or(listed[a].Compare(listed[b]), cmp.Compare(a, b)) })
	return keys
}

func (e *entry) isCurrent(modified time.Time) bool { return e.confirmed && e.modified.Equal(modified) }

// memory returns the memory of the stored groups that have been loaded.
func (s *Store) memory() *groupMemory {
	s.mu.Lock()
	defer s.mu.Unlock()
	return newGroupMemory(s.opts.MaxBytes, s.objects)
}

// SyncAll reloads the stored groups of all tenants. Unlike Sync, it also fails if one of them cannot be loaded.
func (s *Store) SyncAll(ctx context.Context) error {
	if err := s.Sync(ctx, allTenants); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, e := range s.objects {
		if e.err != nil {
			return e.err
		}
	}
	return nil
}

// load reads an object again. The result keeps the groups of old unless the object holds valid new ones that take at
// most room bytes, so that a bucket error or a bad edit does not resolve alerts.
func (s *Store) load(ctx context.Context, key string, old *entry, modified time.Time, room int64) *entry {
	e := &entry{
		key: key, groups: old.groups, stored: old.stored, parseErr: old.parseErr, needs: old.needs,
		modified: modified, loadedAt: time.Now(),
	}
	// loadedAt is the first read with this modification time. A read confirmAfter later has seen any second write with
	// the same time, so Sync can skip the object from then on.
	if old.modified.Equal(modified) && !old.loadedAt.IsZero() {
		e.loadedAt = old.loadedAt
		e.confirmed = time.Since(old.loadedAt) > confirmAfter
	}
	stored, err := s.readGroup(ctx, key)
	e.confirmed = e.confirmed && err == nil
	switch {
	case bucket.IsDeletedSinceListing(ctx, s.opts.Bucket, groupsPrefix+key, err):
	case err != nil:
		e.readErr = fmt.Errorf("read stored rule group %s: %w", groupsPrefix+key, err)
	case stored != old.stored:
		e.stored = stored
		e.parseErr, e.needs = nil, 0
		if groups, err := gpu.Parse(stored.Namespace, []byte(stored.File), s.opts.Defaults); err == nil {
			e.groups = groups
		} else {
			e.parseErr = fmt.Errorf("load stored rule group %s: %w", groupsPrefix+key, err)
		}
		if e.memory() > room {
			e.unload(old)
		}
	}
	e.err = cmp.Or(e.readErr, e.parseErr)
	return e
}

func (s *Store) readGroup(ctx context.Context, key string) (stored storedGroup, err error) {
	data, err := host.ReadObject(ctx, s.opts.Bucket, groupsPrefix+key, maxObjectBytes)
	if err != nil {
		return stored, err
	}
	err = format.Unmarshal(data, &stored)
	if errors.Is(err, format.ErrNewer) {
		return stored, err
	}
	if err != nil {
		return stored, series.Errorf(series.Corrupt, "%w", err)
	}
	if key != ID(path.Dir(key), stored.Namespace, stored.Name) {
		return stored, series.Errorf(series.Corrupt, "object name does not match its group")
	}
	return stored, nil
}

// Tenants returns the tenants that have groups, and a number that changes whenever any group does.
func (s *Store) Tenants() (names []string, version int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key := range s.files {
		names = append(names, path.Dir(key))
	}
	for key := range s.objects {
		names = append(names, path.Dir(key))
	}
	return names, s.version
}

// entries returns a tenant's files and its stored groups, each in a stable order.
func (s *Store) entries(tenant string) (files, objects []*entry) {
	s.mu.Lock()
	defer s.mu.Unlock()
	of := func(entries map[string]*entry) (found []*entry) {
		for key, e := range entries {
			if path.Dir(key) == tenant {
				found = append(found, e)
			}
		}
		slices.SortFunc(found, func(a, b *entry) int { return strings.Compare(a.key, b.key) })
		return found
	}
	return of(s.files), of(s.objects)
}

// Groups returns a tenant's groups, and the errors of loading them. A file hides a stored group of the same name.
func (s *Store) Groups(tenant string) (groups []*rules.Group, errs []error) {
	type groupKey struct{ file, name string }
	seen := map[groupKey]bool{}
	files, objects := s.entries(tenant)
	for _, e := range slices.Concat(files, objects) {
		if e.err != nil {
			errs = append(errs, e.err)
		}
		for _, g := range e.groups {
			key := groupKey{file: g.File, name: g.Name}
			if seen[key] {
				errs = append(errs, fmt.Errorf("stored group %q is hidden by that in the file %s", g.Name, g.File))
				continue
			}
			seen[key] = true
			groups = append(groups, g)
		}
	}
	return groups, errs
}

// Exporters returns a tenant's files that describe exporters.
func (s *Store) Exporters(tenant string) (contents [][]byte) {
	files, _ := s.entries(tenant)
	for _, e := range files {
		if e.exporter != nil {
			contents = append(contents, e.exporter)
		}
	}
	return contents
}
