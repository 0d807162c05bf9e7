// Package gpu turns the metrics of GPU exporters into one vendor-neutral model, and defines alerts on that model.
//
// The files in the rules directory are Prometheus rule files. Recording rules named source:gpu_* convert one exporter's
// metrics to base units. Their results are not stored. A tracker combines them with its inventory of GPUs, and records
// the series named varve:gpu_*. All other rules read those. See docs/reference/gpu-model.md.
package gpu

import (
	"context"
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

//go:embed rules/*.yml
var files embed.FS

// Files returns the built-in rule files.
func Files() fs.FS {
	sub, _ := fs.Sub(files, "rules") // Fails only for an invalid name.
	return sub
}

const (
	// GroupName names the group in which the model and its alerts are evaluated. The groups of the rule files, whose
	// names continue with a dot, are merged into it.
	GroupName = "varve.gpu"
	// File is the file name under which the rules API lists that group.
	File = "built-in"

	sourcePrefix   = "source:gpu_"
	reservedPrefix = "varve:"
	modelPrefix    = reservedPrefix + "gpu_"
)

// Config configures the model.
type Config struct {
	// Each list names the labels that may hold a property. The first one that a series has is used.
	ClusterLabels, NodeLabels, RackLabels, TeamLabels []string
	// Expiry is how long a missing GPU stays in the inventory.
	Expiry time.Duration
	// Defaults set the interval and offset of the group.
	rules.Defaults
}

// DefaultConfig returns the default configuration.
func DefaultConfig() Config {
	return Config{
		ClusterLabels: []string{"cluster", "cluster_name"},
		NodeLabels:    []string{"node", "kubernetes_node", "Hostname", "hostname"},
		RackLabels:    []string{"rack", "label_rack"},
		TeamLabels:    []string{"team", "label_team", "account", "exported_namespace", "namespace"},
		Expiry:        7 * 24 * time.Hour,
		Defaults:      rules.Defaults{Interval: time.Minute, Offset: time.Minute},
	}
}

// Model creates the rule groups of the model.
type Model struct {
	cfg     Config
	builtin []*rules.Group
}

// New parses the built-in rules.
func New(cfg Config) (*Model, error) {
	m := &Model{cfg: cfg}
	return m, fs.WalkDir(Files(), ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		content, err := fs.ReadFile(Files(), name)
		if err != nil {
			return err
		}
		groups, err := rules.Parse(name, content, cfg.Defaults)
		for _, g := range groups {
			for _, r := range g.Rules {
				r.BuiltIn = true
			}
		}
		m.builtin = append(m.builtin, groups...)
		return err
	})
}

// Reserved reports whether only the model may record a metric.
func Reserved(name string) bool { return strings.HasPrefix(name, reservedPrefix) }

// Parse is like rules.Parse, but also checks the names of recording rules. Only the groups that extend the model may
// use reserved names. The automatic backfill replaces their series, so they must not have the names of other metrics.
func Parse(file string, content []byte, defaults rules.Defaults) ([]*rules.Group, error) {
	groups, err := rules.Parse(file, content, defaults)
	for _, g := range groups {
		for _, r := range g.Recording().Rules {
			switch {
			case !Extends(g) && Reserved(r.Name):
				return nil, series.Errorf(series.Invalid, "%s: group %q, rule %q: %w", file, g.Name, r.Name, ErrReserved)
			case Extends(g) && !Reserved(r.Name) && !strings.HasPrefix(r.Name, sourcePrefix):
				return nil, series.Errorf(series.Invalid, "%s: group %q extends the GPU model, so the name of its rule %q "+
					"must start with %s or %s", file, g.Name, r.Name, reservedPrefix, sourcePrefix)
			}
		}
	}
	return groups, err
}

// Errors that say why a client may not write a metric.
var (
	ErrReserved = errors.New("metric names that start with " + reservedPrefix + " are reserved for the GPU model")
	ErrAction   = errors.New("retiring or clearing GPUs needs the admin scope")
)

// NeedsAdmin returns the reason why only an administrator may store or delete a group, or nil. Even an alert that is
// part of the model can replace a built-in one, or delay the ledger.
func NeedsAdmin(g *rules.Group) error {
	if Extends(g) {
		return fmt.Errorf("group %q: names that start with %q are reserved for the GPU model, and changing the model "+
			"needs the admin scope", g.Name, GroupName+".")
	}
	for _, r := range g.Recording().Rules {
		if r.Name == ActionMetric {
			return fmt.Errorf("group %q, rule %q: %w", g.Name, r.Name, ErrAction)
		}
	}
	return nil
}

// Extends reports whether a tenant's group is part of the model rather than a group of its own.
func Extends(g *rules.Group) bool { return strings.HasPrefix(g.Name, GroupName+".") }

// Group returns the model and its alerts as one group. Each rule in overrides replaces the built-in rules that have its
// kind, its name and its group's name, or is added if there are none.
func (m *Model) Group(overrides []*rules.Group) *rules.Group {
	var sources []source
	var recording, alerting []*rules.Rule
	for _, g := range override(m.builtin, overrides) {
		var s source
		for _, r := range g.Rules {
			switch {
			case r.Alerting:
				alerting = append(alerting, r)
			case r.Name == sourcePrefix+signalInfo:
				s.info = append(s.info, r)
			case strings.HasPrefix(r.Name, sourcePrefix):
				s.signals = append(s.signals, r)
			default:
				recording = append(recording, r)
			}
		}
		sources = append(sources, s)
	}
	return &rules.Group{
		File: File, Name: GroupName, Interval: m.cfg.Interval, Offset: m.cfg.Offset,
		Rules: slices.Concat([]*rules.Rule{m.trackerRule(sources)}, recording, alerting),
	}
}

// source holds the source rules of one group. If it has info rules and they find no GPU, its signals are not evaluated.
type source struct{ info, signals []*rules.Rule }

func override(builtin, overrides []*rules.Group) []*rules.Group {
	groups := slices.Clone(builtin)
	for _, o := range overrides {
		i := slices.IndexFunc(groups, func(g *rules.Group) bool { return g.Name == o.Name })
		if i < 0 {
			groups = append(groups, o)
			continue
		}
		merged, added := &rules.Group{Name: o.Name}, slices.Clone(o.Rules)
		for _, r := range groups[i].Rules { // A replacement keeps its position, because later rules may read it.
			sameName := func(c *rules.Rule) bool { return c.Name == r.Name && c.Alerting == r.Alerting }
			if !slices.ContainsFunc(o.Rules, sameName) {
				merged.Rules = append(merged.Rules, r)
			}
			for _, c := range added {
				if sameName(c) {
					merged.Rules = append(merged.Rules, c)
				}
			}
			added = slices.DeleteFunc(added, sameName)
		}
		merged.Rules = append(merged.Rules, added...)
		groups[i] = merged
	}
	return groups
}

func (m *Model) trackerRule(sources []source) *rules.Rule {
	r := &rules.Rule{
		Name: modelPrefix + signalInfo, Expr: &parser.VectorSelector{Name: sourcePrefix + signalInfo},
		Labels: labels.EmptyLabels(), Annotations: labels.EmptyLabels(),
	}
	definition, names := fmt.Sprint(m.cfg), append(trackedMetrics(), ledgerMetrics()...)
	var essential []rules.Selector
	for _, s := range sources {
		for _, rule := range s.info {
			essential = append(essential, rule.Inputs...)
		}
		for _, rule := range slices.Concat(s.info, s.signals) {
			definition += fmt.Sprint(rule.Name, rule.Labels, rule.Text())
			r.Inputs = append(r.Inputs, rule.Inputs...)
			if signal := signalOf(rule); isReading(signal) {
				names = append(names, modelPrefix+signal)
			}
		}
	}
	slices.Sort(names)
	r.Output = rules.Named(slices.Compact(names)...)
	r.Custom = &rules.Custom{
		New: func(linger time.Duration) rules.Recorder {
			return &recorder{cfg: m.cfg, sources: sources, linger: linger}
		},
		Outdated: func(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (bool, error) {
			if incomplete, err := ledgerIsIncomplete(ctx, query, steps); incomplete || err != nil {
				return incomplete, err
			}
			return hasLateSamples(ctx, sources, query, steps)
		},
		Essential: essential,
		Heartbeat: rules.Named(metricHeartbeat), StepLength: rules.Named(LedgerRecordedSeconds),
		Observed: rules.Named(metricReporting), Source: definition,
	}
	return r
}

func signalOf(r *rules.Rule) string { return strings.TrimPrefix(r.Name, sourcePrefix) }

// Signals, the names of source rules without their prefix, that have a meaning to the tracker.
const (
	signalInfo         = "info"
	signalOwner        = "owner"
	signalXID          = "xid"
	signalUnhealthy    = "unhealthy"
	signalPartition    = "partition_utilization_ratio"
	signalNodeInfo     = "node_info"
	signalNodeAlias    = "node_alias"
	signalWorkloadInfo = "workload_info"

	signalUtilization = "utilization_ratio"
	signalPower       = "power_watts"
	signalEnergy      = "energy_joules_total"
	signalTemperature = "temperature_celsius"
	signalRemapFailed = "row_remap_failed"
)

// isReading reports whether a signal is a value per GPU, which the model records under the GPU's labels.
func isReading(signal string) bool {
	switch signal {
	case signalInfo, signalOwner, signalXID, signalUnhealthy, signalPartition, signalNodeInfo, signalNodeAlias,
		signalWorkloadInfo:
		return false
	}
	return true
}

// Metrics that the tracker computes.
const (
	metricInfo          = modelPrefix + "info"
	metricHealthy       = modelPrefix + "healthy"
	metricFault         = modelPrefix + "fault_timestamp_seconds"
	metricXID           = modelPrefix + "xid_timestamp_seconds"
	metricAllocated     = modelPrefix + "allocated"
	metricShare         = modelPrefix + "workload_share_ratio"
	metricWorkloadBusy  = modelPrefix + "workload_busy_ratio"
	metricWorkloadPower = modelPrefix + "workload_power_watts"
	metricUtilization   = modelPrefix + signalUtilization
	metricEnergy        = modelPrefix + signalEnergy
	metricReporting     = modelPrefix + "model_reporting_gpus"
	metricHeartbeat     = modelPrefix + "model_timestamp_seconds"
)

func trackedMetrics() []string {
	return []string{
		metricInfo, metricHealthy, metricFault, metricXID, metricAllocated, metricShare, metricWorkloadBusy,
		metricWorkloadPower, metricUtilization, metricEnergy, metricReporting, metricHeartbeat,
	}
}

// ActionMetric records an operator's decision. Its value is the time of the decision in Unix seconds, its "action"
// label is ActionRetire or ActionClear, and its "uuid" label names the GPU. As a stored series, it also takes effect
// when the model is computed again.
const ActionMetric = "varve_gpu_action_timestamp_seconds"

// Values of ActionMetric's "action" label.
const (
	ActionRetire = "retire" // Removes a missing GPU from the inventory.
	ActionClear  = "clear"  // Ends a latched XID fault.
)
