// Package gpumodel runs each tenant's GPU model, and corrects its past.
//
// Package gpu has all of the model's logic and state, and the files in gpu/rules its built-in alerts. This package
// assembles the model from a tenant's [Files]. It is the model's live.Driver (live.go) and its recompute.Subject
// (correct.go), applies verdicts (verdict.go), records each hour's spend (spend.go), and tells the doctor and the
// reports what the rulers know (doctor.go, notes.go).
package gpumodel

import (
	"context"
	"errors"
	"sync"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/verdict"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/lru"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler/groups"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/live"
	"github.com/varvedb/varve/ruler/quarantine"
	"github.com/varvedb/varve/ruler/recompute"
)

// Config configures the GPU model. The doctor uses its settings even if it is not enabled.
type Config struct {
	gpu.Config
	// Enabled is set if the model is recorded, and its alerts are evaluated.
	Enabled bool
	// InCluster is set if queries go to other processes. ruler.New sets it.
	InCluster bool
}

// Options holds the dependencies of the GPU model and its doctor.
type Options struct {
	// MetricNames returns at least the metrics that the tenant of ctx has from mint to maxt, in Unix milliseconds.
	MetricNames func(ctx context.Context, mint, maxt int64) ([]string, error)
	// OtherTenants returns the other active tenants that the credential of ctx may read, for diagnoses.
	OtherTenants func(ctx context.Context, tenant string) []string
	// ResourceLabels returns the labels that OTLP series can get from their resource, for diagnoses.
	ResourceLabels func(tenant string) []string
	// Ingestion returns the status of each distributor. The result may be valid in spite of an error.
	Ingestion func(ctx context.Context, tenant string) ([]*clusterpb.IngestionStatusResponse, error)
	// Settings and Reload are those of billing.Source. Without Settings, no spend is recorded.
	Settings func() *billing.Settings
	Reload   func() error
}

// Model is the GPU model of all tenants. It is safe for concurrent use.
type Model struct {
	cfg        Config
	opts       Options
	host       *host.Host
	groups     *groups.Store
	guard      *quarantine.Guard
	recomputer *recompute.Recomputer
	verdicts   *verdict.Store
	needs      *lru.Cache[string, rules.Needs] // By expression; see pruner.
	// builtIn parses the built-in rules on the first call. recorded is its result, or nil if the model is disabled.
	builtIn  func() (*gpu.Model, error)
	recorded *gpu.Model
	// diagnoses limits the runs of the doctor, each of which holds a whole fleet outside the budget of queries.
	diagnoses *fair.Gate
	// senderChecks limits the calls of SenderProblems. The Status page makes one while it runs the doctor.
	senderChecks *fair.Gate
	// spendReads limits the hourly reads of spend, which all tenants start at the same time.
	spendReads *fair.Gate
}

// New returns a Model.
func New(
	h *host.Host, store *groups.Store, guard *quarantine.Guard, recomputer *recompute.Recomputer, cfg Config, opts Options,
) (m *Model, err error) {
	m = &Model{
		cfg: cfg, opts: opts, host: h, groups: store, guard: guard, recomputer: recomputer,
		verdicts: verdict.NewStore(h.Bucket), needs: lru.New[string, rules.Needs](needsCacheBytes),
		builtIn:   sync.OnceValues(func() (*gpu.Model, error) { return gpu.New(cfg.Config) }),
		diagnoses: fair.NewGate(2, host.OnePerTenant), senderChecks: fair.NewGate(2, host.OnePerTenant),
		spendReads: fair.NewGate(2, nil),
	}
	if cfg.Enabled {
		m.recorded, err = m.builtIn()
	}
	return m, err
}

// ID returns the groups.ID of a tenant's model.
func ID(tenant string) string { return groups.ID(tenant, gpu.File, gpu.GroupName) }

// Enabled reports whether the model is recorded.
func (m *Model) Enabled() bool { return m.cfg.Enabled }

var errDisabled = host.Invalid("the GPU model is disabled by --no-gpu.model")

// Clashes warns of the alerts in g that run beside a built-in one of the same name.
func (m *Model) Clashes(g *rules.Group) []string { return m.recorded.Clashes(g) }

// Files holds what a tenant has in the rules directory and in the bucket. Its model is assembled from nothing else.
type Files struct {
	Tenant    string
	Own       []*rules.Group // The groups that run on their own.
	Overrides []*rules.Group // The groups that extend the model, and run as part of its group.
	Sources   [][]byte       // The files that describe exporters.
	Errs      []error        // Of what has failed to load. The model runs without that.
}

// Files returns a tenant's files as they were last loaded.
func (m *Model) Files(tenant string) Files { return filesOf(m.groups, tenant) }

func filesOf(store *groups.Store, tenant string) Files {
	all, errs := store.Groups(tenant)
	f := Files{Tenant: tenant, Sources: store.Exporters(tenant), Errs: errs}
	f.add(all)
	return f
}

func (f *Files) add(all []*rules.Group) {
	for _, g := range all {
		if gpu.Extends(g) {
			f.Overrides = append(f.Overrides, g)
		} else {
			f.Own = append(f.Own, g)
		}
	}
}

// spec assembles the tenant's model.
func (f Files) spec(builtIn *gpu.Model) *gpu.Spec { return builtIn.Spec(f.Overrides, f.Sources) }

// BuiltInGroups is a groups.BuiltIn.
func (m *Model) BuiltInGroups(tenant string) []*rules.Group {
	if !m.Enabled() {
		return nil
	}
	files := Files{Overrides: m.Files(tenant).Overrides} // Sources are costly to parse, and change no rule.
	return []*rules.Group{files.spec(m.recorded).Group}
}

// Rules is a recompute.Source.
func (m *Model) Rules(ctx context.Context, tenant string) (recompute.Rules, error) {
	if !m.host.Evaluates { // On a querier, no poll keeps the stored groups current.
		if err := m.groups.Sync(ctx, tenant); err != nil {
			return recompute.Rules{}, err
		}
	}
	files := m.Files(tenant)
	current := recompute.Rules{Groups: map[string]*rules.Group{}, LoadErr: errors.Join(files.Errs...)}
	current.Evaluated = func(ctx context.Context, id string) (map[string]block.TimeRange, error) {
		return live.EvaluatedRanges(ctx, m.host.Bucket, id)
	}
	for _, g := range files.Own {
		current.Groups[groups.ID(tenant, g.File, g.Name)] = g
	}
	if m.Enabled() {
		current.Model = m.Past(tenant, files.spec(m.recorded))
		current.Groups[ID(tenant)] = current.Model.Group
	}
	return current, nil
}

// ParseReplay parses the file of a backtest or a backfill. It returns the groups that run on their own, and the
// tenant's model as the file extends it. That is nil unless the file does so, or withModel is set.
func (m *Model) ParseReplay(
	ctx context.Context, tenantID, name string, content []byte, withModel bool,
) (own []*rules.Group, _ *gpu.Spec, _ error) {
	parsed, err := gpu.Parse(name, content, m.host.Defaults)
	if err != nil {
		return nil, nil, err
	}
	var file Files
	file.add(parsed)
	if gpu.IsSource(content) {
		file.Sources = [][]byte{content}
	}
	if !withModel && len(file.Overrides)+len(file.Sources) == 0 {
		return file.Own, nil, nil
	}
	if !m.Enabled() {
		return nil, nil, errDisabled
	}
	// A restricted client may not list the tenant's extensions of the model, and results would reveal their names.
	if !tenant.RestrictionFromContext(ctx).Applies() {
		if err := m.groups.Sync(ctx, tenantID); err != nil {
			return nil, nil, err
		}
		stored := m.Files(tenantID)
		file.Overrides = append(stored.Overrides, file.Overrides...)
		file.Sources = append(stored.Sources, file.Sources...)
	}
	return file.Own, file.spec(m.recorded), nil
}
