package ruler

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/relabel"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/series"
)

// ModelMetrics knows the names of the metrics that each tenant's GPU model reads or writes. Writes depend on it, so it
// goes by the rules directory alone, and needs neither a Ruler nor the bucket. It is safe for concurrent use.
type ModelMetrics struct {
	model   *gpu.Model
	source  *source
	builtin tenantMetrics
	custom  atomic.Pointer[map[string]tenantMetrics] // For the tenants that have files.
}

type tenantMetrics struct {
	spec      *gpu.Spec
	names     map[string]bool // Apart from those that start with series.ModelPrefix.
	gpuLabels []string
}

// NewModelMetrics returns the metrics of the built-in model.
func NewModelMetrics(cfg gpu.Config) (*ModelMetrics, error) {
	gpuModel, err := gpu.New(cfg)
	if err != nil {
		return nil, err
	}
	m := &ModelMetrics{model: gpuModel, source: &source{defaults: cfg.Defaults}}
	m.builtin = newTenantMetrics(gpuModel.Spec(nil, nil))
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

// LoadDir is like Ruler.LoadDir. Its calls must not overlap.
func (m *ModelMetrics) LoadDir(content []byte) error {
	err := m.source.loadDir(content)
	tenants, _ := m.source.tenants()
	slices.Sort(tenants)
	custom := map[string]tenantMetrics{}
	for _, tenant := range slices.Compact(tenants) {
		groups, _ := m.source.groups(tenant) // err has the same errors.
		_, overrides := splitOverrides(groups)
		custom[tenant] = newTenantMetrics(m.model.Spec(overrides, m.source.exporters(tenant)))
	}
	m.custom.Store(&custom)
	return err
}

// GPULabels returns the labels that identify a GPU in a tenant's metrics. The caller must not modify the result.
func (m *ModelMetrics) GPULabels(tenant string) []string { return m.of(tenant).gpuLabels }

func (m *ModelMetrics) of(tenant string) tenantMetrics {
	if t, ok := (*m.custom.Load())[tenant]; ok {
		return t
	}
	return m.builtin
}

// Tenants returns the tenants that have files.
func (m *ModelMetrics) Tenants() []string { return slices.Collect(maps.Keys(*m.custom.Load())) }

// Has reports whether the tenant's model or its alerts read or write a metric.
func (m *ModelMetrics) Has(tenant, metric string) bool {
	return series.IsModelMetric(metric) || m.of(tenant).names[metric]
}

// CheckRelabeling warns of the metrics that a tenant's relabeling rules would take from its model.
func (m *ModelMetrics) CheckRelabeling(tenant string, rules []*relabel.Config) (warnings []string) {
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

// lossesTimeout limits how long an unreachable distributor can delay the alerts.
const lossesTimeout = time.Second

// lostMetrics returns, by reason, the metrics of a tenant's model that distributors have recently failed to store.
func (r *Ruler) lostMetrics(ctx context.Context, tenant string) map[series.Reason][]string {
	if r.opts.Ingestion == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, lossesTimeout)
	defer cancel()
	statuses, err := r.opts.Ingestion(ctx, tenant)
	if err != nil { // Senders move to the other distributors, which then report the same.
		r.opts.Logger.Debug("failed to ask some distributors for lost metrics", "tenant", tenant, "err", err)
	}
	byReason := map[series.Reason][]string{}
	for _, status := range statuses {
		for _, lost := range status.Lost {
			reason := series.Reason(lost.Reason)
			byReason[reason] = append(byReason[reason], lost.Name)
		}
	}
	return byReason
}
