package gpumodel

import (
	"fmt"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/relabel"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/usage"
	"github.com/varvedb/varve/ruler/groups"
)

// Metrics knows the names of the metrics that each tenant's GPU model reads or writes. Writes depend on it, so it
// goes by the rules directory alone, and needs neither a Model nor the bucket. It is safe for concurrent use.
type Metrics struct {
	model   *gpu.Model
	groups  *groups.Store
	builtin tenantMetrics
	custom  atomic.Pointer[map[string]tenantMetrics] // For the tenants that have files.
}

type tenantMetrics struct {
	spec      *gpu.Spec
	names     map[string]bool // Apart from those that start with series.ModelPrefix.
	gpuLabels []string
}

// NewMetrics returns the metrics of the built-in model.
func NewMetrics(cfg gpu.Config) (*Metrics, error) {
	gpuModel, err := gpu.New(cfg)
	if err != nil {
		return nil, err
	}
	m := &Metrics{model: gpuModel, groups: groups.NewStore(groups.Options{Defaults: cfg.Defaults})}
	m.builtin = newTenantMetrics(Files{}.spec(gpuModel))
	m.custom.Store(&map[string]tenantMetrics{})
	return m, nil
}

func newTenantMetrics(spec *gpu.Spec) tenantMetrics {
	// The sentinels of a failing GPU are stored under another name. Refusing them would block the queue of the inputs.
	names := map[string]bool{outofrange.MetricName: true}
	for _, name := range slices.Concat(spec.InputMetrics(), gpu.AlertMetrics()) {
		names[name] = true
	}
	return tenantMetrics{spec: spec, names: names, gpuLabels: spec.GPULabels()}
}

// LoadDir is like that of a groups.Store. Its calls must not overlap.
func (m *Metrics) LoadDir(content []byte) error {
	err := m.groups.LoadDir(content)
	tenants, _ := m.groups.Tenants()
	slices.Sort(tenants)
	custom := map[string]tenantMetrics{}
	for _, tenant := range slices.Compact(tenants) {
		custom[tenant] = newTenantMetrics(filesOf(m.groups, tenant).spec(m.model)) // err has the files' errors.
	}
	m.custom.Store(&custom)
	return err
}

// GPULabels returns the labels that identify a GPU in a tenant's metrics. The caller must not modify the result.
func (m *Metrics) GPULabels(tenant string) []string { return m.of(tenant).gpuLabels }

func (m *Metrics) of(tenant string) tenantMetrics {
	if t, ok := (*m.custom.Load())[tenant]; ok {
		return t
	}
	return m.builtin
}

// Tenants returns the tenants that have files.
func (m *Metrics) Tenants() []string { return slices.Collect(maps.Keys(*m.custom.Load())) }

// Has reports whether the tenant's model or its alerts read or write a metric.
func (m *Metrics) Has(tenant, metric string) bool {
	return series.IsModelMetric(metric) || m.of(tenant).names[metric]
}

// CheckRelabeling warns of the metrics that a tenant's relabeling rules would take from its model.
func (m *Metrics) CheckRelabeling(tenant string, rules []*relabel.Config) (warnings []string) {
	t := m.of(tenant)
	var lost []string
	for name := range t.names {
		if stored := relabelName(rules, name); !t.names[stored] {
			lost = append(lost, name)
		}
	}
	for _, l := range t.spec.Losses(map[series.Reason][]string{series.ReasonRelabeled: lost}) {
		warnings = append(warnings, fmt.Sprintf("metric_relabel_configs drop %s, which the GPU model's source %s reads. %s",
			l.Examples(), l.Source, l.Effect()))
	}

	for _, name := range gpu.AlertMetrics() {
		// The built-in alerts have no labels of a scrape target, so a rule that requires one drops them too.
		b := labels.NewBuilder(labels.FromStrings(model.MetricNameLabel, name))
		if !relabel.ProcessBuilder(b, rules...) {
			warnings = append(warnings, fmt.Sprintf("metric_relabel_configs can drop %s, which Varve's pages read.", name))
		}
	}
	return warnings
}

// relabelName returns the name that the rules give a metric whatever its other labels are, or "" if they drop it.
// What depends on other labels, such as keeping only some scrape jobs, shows once samples arrive.
func relabelName(rules []*relabel.Config, name string) string {
	b := labels.NewBuilder(labels.FromStrings(model.MetricNameLabel, name))
	for _, rule := range rules {
		isOtherLabel := func(l model.LabelName) bool { return l != model.MetricNameLabel }
		comparesLabels := rule.Action == relabel.KeepEqual || rule.Action == relabel.DropEqual
		if comparesLabels || slices.ContainsFunc(rule.SourceLabels, isOtherLabel) {
			continue
		}
		if !relabel.ProcessBuilder(b, rule) {
			return ""
		}
	}
	return b.Get(model.MetricNameLabel)
}

// Needs returns what Varve's pages and a tenant's model read or write, apart from the tenant's own rules in it. Each of
// sources is the live.Status.Sources of some ruler.
func (m *Model) Needs(tenant string, sources []string) (needs []usage.Need, _ error) {
	builtIn, err := m.builtIn()
	if err != nil {
		return nil, err
	}
	variants := []Files{{}, {Sources: m.Files(tenant).Sources}}
	for _, joined := range sources {
		if joined != "" {
			variants = append(variants, Files{Sources: gpu.SplitSources(joined)})
		}
	}
	var previous *gpu.Spec
	for _, files := range variants {
		if spec := files.spec(builtIn); spec != previous {
			for _, name := range spec.InputMetrics() {
				needs = append(needs, usage.Need{By: "model", Selector: rules.Named(name)})
			}
			previous = spec
		}
	}
	results := labels.MustNewMatcher(labels.MatchRegexp, model.MetricNameLabel, series.ModelPrefix+".*")
	needs = append(needs, usage.Need{By: "model", Selector: rules.Selector{results}})
	for _, name := range gpu.PageMetrics() {
		needs = append(needs, usage.Need{By: "pages", Selector: rules.Named(name)})
	}
	return needs, nil
}
