package groups

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"math"
	"path"
	"slices"

	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/host"
)

// Every ruler holds the stored groups of all tenants, within Options.MaxBytes. An upload is accepted only while its
// tenant stays within a quarter of what the other tenants leave, so one tenant can never take the room of the next.
//
// Loading is more lenient, so that it takes whatever was accepted, and groups keep running if they were stored under a
// higher limit. It stops only at the limit itself, or when one tenant has three quarters of it. A group that does not
// fit stays in the bucket, is reported as an error, and is loaded as soon as there is room.

// The approximate memory of a running group and of each of its rules, apart from their text and their results. A tenant
// with a group also has a runner for the GPU model.
const (
	tenantOverhead = 64 << 10
	groupOverhead  = 32 << 10
	ruleOverhead   = 2 << 10
)

// memory returns the approximate bytes that an object's entry keeps alive.
func (e *entry) memory() int64 {
	bytes := int64(len(e.stored.File))
	for _, g := range e.groups {
		bytes += groupOverhead + ruleOverhead*int64(len(g.Rules)) + g.Bytes
	}
	return bytes
}

// groupMemory is the memory of stored groups, in bytes.
type groupMemory struct {
	limit, total int64
	byTenant     map[string]int64
}

// newGroupMemory counts objects, which are indexed as Store.objects. A limit of zero is disabled.
func newGroupMemory(limit int64, objects map[string]*entry) *groupMemory {
	m := &groupMemory{limit: cmp.Or(limit, math.MaxInt64), byTenant: map[string]int64{}}
	for key, e := range objects {
		m.add(path.Dir(key), e.memory())
	}
	return m
}

func (m *groupMemory) add(tenant string, bytes int64) {
	if _, known := m.byTenant[tenant]; !known {
		bytes += tenantOverhead
	}
	m.byTenant[tenant] += bytes
	m.total += bytes
}

// uploadLimit returns how far uploads may increase the memory of a tenant's groups.
func (m *groupMemory) uploadLimit(tenant string) int64 {
	others := m.total - m.byTenant[tenant]
	return min((m.limit-others)/4, 2*rules.MaxBytes)
}

// checkUpload returns an error unless the tenant may store e in place of old. A group may always shrink.
func (m *groupMemory) checkUpload(tenant string, old, e *entry) error {
	needed := cmp.Or(m.byTenant[tenant], tenantOverhead) - old.memory() + e.memory()
	grows := e.memory() > max(old.memory(), old.needs)
	if limit := m.uploadLimit(tenant); grows && needed > limit {
		return errGroupMemory(needed, limit)
	}
	return nil
}

// checkExpressions rejects a group whose expressions alone exceed any tenant's limit, before they take that memory.
func checkExpressions(spec groupSpec, groupMemory int64) error {
	limit := newGroupMemory(groupMemory, nil).uploadLimit("")
	var limiter promparser.Limiter
	for _, rule := range spec.Rules {
		if limiter.Check(string(rule.Expr)) != nil {
			return nil // Parsing reports this, and names the rule.
		}
		if limiter.Bytes() > limit {
			return errGroupMemory(limiter.Bytes(), limit)
		}
	}
	return nil
}

func errGroupMemory(needed, limit int64) error {
	return host.Invalid("the tenant's stored rule groups would take %s of memory, but their limit is %s (a share of "+
		"--memory.limit); delete groups, shorten their expressions, labels or annotations, or raise --memory.limit",
		cliutil.Bytes(needed), cliutil.Bytes(limit))
}

// roomToLoad returns the bytes that a group of the tenant may take if it is loaded in place of old.
func (m *groupMemory) roomToLoad(tenant string, old *entry) int64 {
	return old.memory() + min(m.limit-m.total, m.limit/4*3-m.byTenant[tenant])
}

// unload drops the version that e has just read, for which there is no room. The groups of old keep running.
func (e *entry) unload(old *entry) {
	e.needs = e.memory()
	e.groups = old.groups
	e.stored.File = ""
	e.parseErr = fmt.Errorf("stored rule group %q in %q is not loaded: it needs %s, and the share of --memory.limit for "+
		"rule groups is used up; delete groups, or raise --memory.limit", e.stored.Name, e.stored.Namespace,
		cliutil.Bytes(e.needs))
}

// inTurns yields the keys of objects, each time the next one of the tenant that has the least memory by then. If not
// all groups fit, only the largest tenants thus lack some.
func (m *groupMemory) inTurns(keys []string) iter.Seq[string] {
	queues := map[string][]string{}
	for _, key := range keys {
		queues[path.Dir(key)] = append(queues[path.Dir(key)], key)
	}
	byMemory := func(a, b string) int { return cmp.Or(cmp.Compare(m.byTenant[a], m.byTenant[b]), cmp.Compare(a, b)) }
	return func(yield func(string) bool) {
		for len(queues) > 0 {
			tenant := slices.MinFunc(slices.Collect(maps.Keys(queues)), byMemory)
			if !yield(queues[tenant][0]) {
				return
			}
			if queues[tenant] = queues[tenant][1:]; len(queues[tenant]) == 0 {
				delete(queues, tenant)
			}
		}
	}
}
