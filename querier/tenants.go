package querier

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/exec"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// A request for several tenants reads each of them as a request for that tenant alone would, and adds tenant.Label to
// its series. Each lower layer handles one tenant, and fails on a context with more.

func hasSeveralTenants(ctx context.Context) bool { return len(tenant.AllFromContext(ctx)) > 1 }

// originalPrefix renames a stored label that would collide with tenant.Label, as in Mimir. It also renames a stored
// label that would collide with such a new name.
const originalPrefix = "original_"

// exposedName returns the name that a stored label has in a request for several tenants.
func exposedName(name string) string {
	// The names that collide are tenant.Label with any number of prefixes, including none. Each gets one more.
	prefixes, ok := strings.CutSuffix(name, tenant.Label)
	if ok && strings.ReplaceAll(prefixes, originalPrefix, "") == "" {
		return originalPrefix + name
	}
	return name
}

// storedName is the inverse of exposedName.
func storedName(name string) string {
	if rest, ok := strings.CutPrefix(name, originalPrefix); ok && exposedName(rest) == name {
		return rest
	}
	return name
}

// addTenant adds tenant.Label to the sorted labels of a stored series, and renames those that collide, in place.
func addTenant(list []labels.Label, tenantID string) []labels.Label {
	renamed := false
	for i, l := range list {
		list[i].Name = exposedName(l.Name)
		renamed = renamed || list[i].Name != l.Name
	}
	if renamed {
		slices.SortFunc(list, func(a, b labels.Label) int { return strings.Compare(a.Name, b.Name) })
	}
	return stream.Set(list, labels.Label{Name: tenant.Label, Value: tenantID})
}

// tenantSelector is the part of a selector that concerns one tenant.
type tenantSelector struct {
	ctx      context.Context   // with only this tenant
	tenant   string            // empty unless the request has several
	matchers []*labels.Matcher // on stored labels
}

// selectTenants returns a selector for each of the request's tenants that matchers do not exclude.
func selectTenants(ctx context.Context, matchers []*labels.Matcher) (selectors []tenantSelector) {
	if !hasSeveralTenants(ctx) {
		return []tenantSelector{{ctx: ctx, matchers: matchers}}
	}
	for _, tenantID := range tenant.AllFromContext(ctx) {
		s := tenantSelector{ctx: tenant.NewContext(ctx, tenantID), tenant: tenantID}
		matches := true
		for _, m := range matchers {
			if m.Name == tenant.Label {
				matches = matches && m.Matches(tenantID)
				continue
			}
			clone := *m
			clone.Name = storedName(m.Name)
			s.matchers = append(s.matchers, &clone)
		}
		if matches {
			selectors = append(selectors, s)
		}
	}
	return selectors
}

// expose modifies the sorted labels of a stored series into those that the request sees.
func (s tenantSelector) expose(list []labels.Label) []labels.Label {
	if s.tenant == "" {
		return list
	}
	return addTenant(list, s.tenant)
}

// exposeNames is like expose for label names. The result is not sorted.
func (s tenantSelector) exposeNames(names []string) []string {
	if s.tenant == "" || len(names) == 0 {
		return names
	}
	for i, name := range names {
		names[i] = exposedName(name)
	}
	return append(names, tenant.Label)
}

// storedName returns the stored name of a label that the request sees.
func (s tenantSelector) storedName(name string) string {
	if s.tenant == "" {
		return name
	}
	return storedName(name)
}

// tenantScan is the part of a scan that reads one tenant.
type tenantScan struct {
	*plan.Scan
	ctx    context.Context // with only this tenant
	tenant string          // empty unless the request has several
}

// byTenant divides a scan among the tenants that it can match. It always returns the same result for the same scan.
// That matters because scanOpener keys its state, such as leaves, by the address of a scan.
func (o *scanOpener) byTenant(sc *plan.Scan) []tenantScan {
	if !hasSeveralTenants(o.ctx) {
		return []tenantScan{{Scan: sc, ctx: o.ctx}}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.divided[sc] == nil {
		for _, s := range selectTenants(o.ctx, sc.Matchers) {
			part := sc.WithSelector(s.matchers, o.q.stores.replicaLabels(s.ctx))
			o.divided[sc] = append(o.divided[sc], tenantScan{Scan: part, ctx: s.ctx, tenant: s.tenant})
		}
	}
	return o.divided[sc]
}

// tenantsLeaf implements exec.Leaf by reading one tenant after the other.
type tenantsLeaf struct {
	whole      *plan.Scan
	scans      []tenantScan
	leaves     []exec.Leaf // parallel to scans
	copyParams sync.Once
}

// Schema has no IDScheme, because series IDs do not include the tenant.
func (t *tenantsLeaf) Schema() (s stream.Schema) {
	s.MixedMetadata = t.whole.Metric == ""
	for _, l := range t.leaves {
		s.MixedMetadata = s.MixedMetadata || l.Schema().MixedMetadata
		s.Histograms = s.Histograms || l.Schema().Histograms
	}
	s.Has = func(name string) bool {
		return name == tenant.Label ||
			slices.ContainsFunc(t.leaves, func(l exec.Leaf) bool { return l.Schema().Has(storedName(name)) })
	}
	return s
}

func (t *tenantsLeaf) Size() (rows int64) {
	for _, l := range t.leaves {
		rows += l.Size()
	}
	return rows
}

func (t *tenantsLeaf) RowsRead() (rows int64) {
	for _, l := range t.leaves {
		rows += l.RowsRead()
	}
	return rows
}

// Err returns the first error. It still asks every leaf, because leaf.Err also records how a retry of the query can
// avoid the error; see retryHints in scans.go.
func (t *tenantsLeaf) Err() (first error) {
	for _, l := range t.leaves {
		first = cmp.Or(first, l.Err())
	}
	return first
}

func (t *tenantsLeaf) Annotations() (annos annotations.Annotations) {
	for _, l := range t.leaves {
		annos.Merge(l.Annotations())
	}
	return annos
}

// Split balances the largest tenant. Any boundaries are correct for the others, because Read reads the same range of
// IDs from each.
func (t *tenantsLeaf) Split(n int) []encoding.ID {
	if len(t.leaves) == 0 {
		return nil
	}
	largest := slices.MaxFunc(t.leaves, func(a, b exec.Leaf) int { return cmp.Compare(a.Size(), b.Size()) })
	return largest.Split(n)
}

func (t *tenantsLeaf) Read(ctx context.Context, from, to *encoding.ID, keep func(*stream.Labels) bool) stream.Iterator {
	t.copyParams.Do(func() { // The executor sets StepParams only after it has opened the scan.
		for _, s := range t.scans {
			s.StepParams = t.whole.StepParams
		}
	})

	i := 0                   // The index of the tenant being read.
	var next stream.Iterator // That tenant's series, or nil before the first is read.
	expose := func(ls stream.Labels) stream.Labels {
		ls.Table = tenantLabels{stored: ls.Table, tenant: t.scans[i].tenant}
		return ls
	}
	var keepStored func(*stream.Labels) bool
	if keep != nil {
		keepStored = func(ls *stream.Labels) bool { return keep(new(expose(*ls))) }
	}
	return func() (*stream.Series, error) {
		for i < len(t.leaves) {
			if next == nil {
				next = t.leaves[i].Read(tenant.NewContext(ctx, t.scans[i].tenant), from, to, keepStored)
			}
			s, err := next()
			if s != nil {
				s.Labels = expose(s.Labels)
			}
			if s != nil || err != nil {
				return s, err
			}
			i++
			next = nil
		}
		return nil, nil
	}
}

// tenantLabels is the stream.LabelTable of a tenant's series in a request for several tenants.
type tenantLabels struct {
	stored stream.LabelTable
	tenant string
}

func (t tenantLabels) Get(row uint32, name string) string {
	if name == tenant.Label {
		return t.tenant
	}
	return t.stored.Get(row, storedName(name))
}

func (t tenantLabels) Append(dst []labels.Label, row uint32) []labels.Label {
	// Use the spare capacity of dst, so that addTenant sees only the labels of this row.
	stored := t.stored.Append(dst[len(dst):], row)
	return append(dst, addTenant(stored, t.tenant)...)
}
