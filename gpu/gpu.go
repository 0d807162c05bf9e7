// Package gpu turns the metrics of GPU exporters into one vendor-neutral model, and defines alerts on that model.
//
// The files in the sources directory map the metrics and labels of exporters to the model's fields. The files in the
// rules directory are Prometheus rule files, which read the model's series. See docs/reference/gpu-model.md.
//
// A built-in alert is a rule in rules/alerts.yml, or in rules/signals.yml for ports, coolant and training. Give a new
// one an entry in docs/guides/gpu-alerts.md, a test in testdata/alerts_test.yml, and its inputs in coverage.go, from
// which the doctor tells whether the alert can fire.
//
// The model is computed in steps, one for each evaluation interval. A Recorder drives each step through these stages.
// Each is a package with its own state and its own part of the model checkpoint, and imports only the stages above it.
//
//	source      What do the metrics say at this step?
//	inventory   Which GPUs exist, what do they read, and which faults do they have?
//	allocation  Who holds what, and which nodes are in service?
//	signal      What do ports, coolant loops and workloads report?
//	progress    Which workloads get anywhere, by their own account?
//	activity    Which GPUs and jobs work, idle or hang?
//	failure     Which failures are open?
//	ledger      Which state is each GPU in, and who pays?
//	run         When do runs start and end, and how much of their time is progress?
//
// What the stages learn about earlier steps goes through package finding.
//
// The model checkpoint is the state of the stages after a step, which is stored as series. The GPU inventory is the set
// of GPUs that are expected to report. In this package, "checkpoint" and "inventory" mean nothing else.
package gpu

import (
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

//go:embed rules/*.yml sources/*.yml
var files embed.FS

// Files returns the built-in files, in the directories rules and sources.
func Files() fs.FS { return files }

const (
	// GroupName names the group of the rules and alerts that read the model. The groups of the rule files, whose
	// names continue with a dot, are merged into it.
	GroupName = "varve.gpu"
	// File is the file name under which the rules API lists that group.
	File = "built-in"

	// runbook is where the web UI shows docs/guides/gpu-alerts.md.
	runbook = "{{ $externalURL }}/runbook#"
)

// Config configures the model.
type Config = source.Config

// DefaultConfig returns the default configuration.
func DefaultConfig() Config {
	return Config{
		ClusterLabels: []string{"cluster", "k8s_cluster_name", "cluster_name"},
		NodeLabels:    []string{"node", "kubernetes_node", "k8s_node_name", "Hostname", "hostname"},
		RackLabels:    []string{"rack", "label_rack"},
		TeamLabels:    []string{"label_team", "team", "account", "exported_namespace", "namespace"},
		UserLabels:    []string{"label_user"},
		Expiry:        7 * 24 * time.Hour,
		Aliases:       alias.NewTable(alias.DCGM()),
		Defaults:      rules.Defaults{Interval: time.Minute, Offset: time.Minute},
	}
}

// Model holds what the models of all tenants have in common. It is immutable.
type Model struct {
	cfg            Config
	builtin        []member
	builtinReaders []source.Reader
	plain          *Spec // Shared by all tenants that have neither overrides nor source files.
}

// New parses the built-in rules.
func New(cfg Config) (*Model, error) {
	m := &Model{cfg: cfg}
	names, _ := fs.Glob(files, "rules/*") // It fails only for an invalid pattern.
	for _, name := range names {
		content, _ := files.ReadFile(name) // It is embedded.
		groups, err := rules.Parse(name, content, cfg.Defaults)
		if err != nil {
			return nil, err
		}
		for _, g := range groups {
			for _, r := range g.Rules {
				r.BuiltIn = true
				if r.Alerting {
					url := runbook + strings.ToLower(r.Name)
					r.Annotations = rules.WithLabel(r.Annotations, "runbook_url", url)
				}
				// The model's series have a sample at every step, so they need no lookback. With a lookback, a series that
				// has ended without a stale marker would still count.
				if !slices.ContainsFunc(r.Inputs, isRaw) {
					r.Lookback = time.Millisecond
				}
				m.builtin = append(m.builtin, member{r, g})
			}
		}
	}
	sources, err := loadSources()
	if err != nil {
		return nil, err
	}
	m.builtinReaders = source.Readers(sources, cfg)
	m.plain = m.newSpec(nil, nil)
	return m, nil
}

// isRaw reports whether a selector reads series that the model has not recorded at each of its steps.
func isRaw(s rules.Selector) bool {
	isReserved := func(m *labels.Matcher) bool {
		return m.Name == model.MetricNameLabel && series.IsModelMetric(m.Value)
	}
	return !slices.ContainsFunc(s, isReserved)
}

// loadSources returns the built-in sources, followed by the tenant's own. A custom file that has the name of an earlier
// source changes that source instead of adding one.
func loadSources(custom ...[]byte) (sources []*source.Source, _ error) {
	var builtin []string
	entries, _ := files.ReadDir("sources") // It is embedded.
	for _, e := range entries {
		s := &source.Source{}
		content, _ := files.ReadFile("sources/" + e.Name())
		if err := source.Parse(s, content); err != nil {
			return nil, fmt.Errorf("%s: %w", e.Name(), err)
		}
		sources = append(sources, s)
		builtin = append(builtin, s.Name)
	}

	var errs error
	for _, content := range custom {
		name := source.NameOf(content)
		i := slices.IndexFunc(sources, func(s *source.Source) bool { return s.Name == name })
		if i < 0 {
			i = len(sources)
			sources = append(sources, &source.Source{})
		}
		err := source.Parse(sources[i], content)
		if err != nil && i >= len(builtin) {
			err = fmt.Errorf("%w (%q is a new source; the built-in ones are %s)", err, name, strings.Join(builtin, ", "))
		}
		errs = errors.Join(errs, err)
	}

	// Partition sizes and rated power depend on the hardware, not on its exporter. A source that lacks them takes them
	// from the first source of the same vendor.
	for _, s := range sources {
		first := sources[slices.IndexFunc(sources, func(o *source.Source) bool { return o.Vendor == s.Vendor })]
		if s.Partitions == nil {
			s.Partitions = first.Partitions
		}
		if s.RatedPower == nil {
			s.RatedPower = first.RatedPower
		}
	}
	return sources, errs
}

// Parse is like rules.Parse, but also checks the names of recording rules. Only the groups that extend the model may
// use reserved names. Recomputation replaces the series of those groups, so their rules must not have the names of
// other metrics.
//
// A source file is only checked, and has no groups; see IsSource.
func Parse(file string, content []byte, defaults rules.Defaults) ([]*rules.Group, error) {
	if IsSource(content) {
		if _, err := loadSources(content); err != nil {
			return nil, series.Errorf(series.Invalid, "%s: %w", file, err)
		}
		return nil, nil
	}
	groups, err := rules.Parse(file, content, defaults)
	if err != nil && sourceKeys.Match(content) {
		return nil, fmt.Errorf("%w; a source file is one YAML document with a name such as \"source: acme\"", err)
	}
	for _, g := range groups {
		for _, r := range g.Recording().Rules {
			switch {
			case !Extends(g) && series.IsModelMetric(r.Name):
				return nil, series.Errorf(series.Invalid, "%s: group %q, rule %q: %w", g.File, g.Name, r.Name, ErrReserved)
			case slices.Contains(SpendMetrics, r.Name):
				return nil, series.Errorf(series.Invalid, "%s: group %q, rule %q: the ruler itself records that metric each "+
					"hour; choose another name", g.File, g.Name, r.Name)
			case Extends(g) && !series.IsModelMetric(r.Name):
				return nil, series.Errorf(series.Invalid, "%s: group %q extends the GPU model, so the name of its rule %q "+
					"must start with %s", g.File, g.Name, r.Name, source.ReservedPrefix)
			}
		}
	}
	return groups, err
}

// sourceKeys matches the keys by which a faulty source file differs from a faulty rule file.
var sourceKeys = regexp.MustCompile(`(?m)^(fields|presence):`)

// IsSource reports whether a file describes an exporter, instead of holding rules.
func IsSource(content []byte) bool { return source.NameOf(content) != "" }

// Errors that say why a client may not write a metric.
var (
	ErrReserved = errors.New("metric names that start with " + source.ReservedPrefix + " are reserved for the GPU model")
	ErrAction   = errors.New("retiring or clearing GPUs needs the admin scope")
)

// NeedsAdmin returns the reason why only an administrator may store or delete a group, or nil. Even an alert that is
// part of the model can replace a built-in one, or delay the ledger.
func NeedsAdmin(g *rules.Group) error {
	if Extends(g) {
		return fmt.Errorf("group %q: the names %s and %[2]s.* are reserved for the GPU model, and changing the model "+
			"needs the admin scope", g.Name, GroupName)
	}
	for _, r := range g.Recording().Rules {
		if r.Name == ActionMetric {
			return fmt.Errorf("group %q, rule %q: %w", g.Name, r.Name, ErrAction)
		}
	}
	return nil
}

// Extends reports whether a tenant's group is part of the model rather than a group of its own.
// That holds for the names varve.gpu and varve.gpu.*, but not for varve.gpus.
func Extends(g *rules.Group) bool { return strings.HasPrefix(g.Name+".", GroupName+".") }

// group merges the rules into one group. A rule in overrides that replaces no other rule is added.
func (m *Model) group(overrides []*rules.Group) *rules.Group {
	members := slices.Clone(m.builtin)
	for _, g := range overrides {
		members = override(members, g)
	}
	var recording, alerting []*rules.Rule
	for _, r := range members {
		if r.Alerting {
			alerting = append(alerting, r.Rule)
		} else {
			recording = append(recording, r.Rule)
		}
	}
	return &rules.Group{
		File: File, Name: GroupName, Interval: m.cfg.Interval, Offset: m.cfg.Offset,
		Exclusive: true, Rules: slices.Concat(recording, alerting),
	}
}

// member is a rule of the model, with the group that defines it.
type member struct {
	*rules.Rule
	group *rules.Group
}

// replaces reports whether m overrides old. A recording rule must name old's group or the whole model, because each
// scheduler has a group that records the same metrics.
func (m member) replaces(old member) bool {
	// Rules of one group never replace each other, so override does not delete those that it has just inserted.
	if m.Name != old.Name || m.Alerting != old.Alerting || m.group == old.group {
		return false
	}
	inAnyGroup := m.Alerting || m.group.Name == GroupName
	return m.group.Name == old.group.Name || (old.BuiltIn && inAnyGroup)
}

// override applies the rules of g. A replacement takes the position of the old rule, because later rules may read its
// results.
func override(members []member, g *rules.Group) []member {
	// Insert all rules before deleting any, so that several rules of one name all find the old rule's position.
	for _, r := range g.Rules {
		i := slices.IndexFunc(members, member{r, g}.replaces)
		if i < 0 {
			i = len(members)
		}
		members = slices.Insert(members, i, member{r, g})
	}
	for _, r := range g.Rules {
		members = slices.DeleteFunc(members, member{r, g}.replaces)
	}
	return members
}

// Clashes warns of the alerts that have the name of a built-in one, but do not replace it. m may be nil.
func (m *Model) Clashes(groups ...*rules.Group) (warnings []string) {
	for _, g := range groups {
		if m == nil || Extends(g) {
			continue
		}
		for _, r := range g.Rules {
			if r.Alerting && slices.ContainsFunc(m.builtin, member{r, g}.replaces) {
				warnings = append(warnings, fmt.Sprintf("%s: group %q: alert %s runs in addition to the built-in alert of that "+
					"name; rename it, or move it to the group %s to replace that alert", g.File, g.Name, r.Name, GroupName))
			}
		}
	}
	return warnings
}

// ActionMetric records an operator's action on a GPU. Its value is the time of the action in Unix seconds, its "action"
// label is inventory.ActionRetire or inventory.ActionClear, and its "uuid" label names the GPU. As a stored series, it
// also takes effect when the model is computed again.
const ActionMetric = "varve_gpu_action_timestamp_seconds"
