package main

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/groups"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

type rulerFlags struct {
	Rules struct {
		Dir                string        `type:"path" placeholder:"DIR" help:"Directory of Prometheus rule files or PrometheusRule objects, as DIR/<tenant>/*.yml, *.yaml, *.json or *.rules. It is reloaded when it changes, and must be the same on all rulers. Distributors and ingesters read it for the names of the GPU model's inputs."`
		EvaluationInterval time.Duration `default:"1m" help:"Interval of the GPU model, and of the groups that do not set one."`
		QueryOffset        time.Duration `default:"1m" help:"How long to wait for samples before evaluating rules at their time. A group's query_offset overrides it."`
		MaxConcurrent      int           `default:"8" help:"Maximum number of queries that rules run at once in one process. The GPU models have as many slots of their own."`
		PollInterval       time.Duration `default:"10s" hidden:"" help:"Interval between listings of stored groups, late samples and tenants. For tests."`
	} `embed:"" prefix:"rules." group:"Rules"`
	Alertmanager struct {
		URL            []string `sep:"none" placeholder:"URL" help:"Alertmanager to send all alerts to, such as http://alertmanager:9093. Repeat the flag for each member of a cluster, or prefix the URL with dns+ or dnssrv+ to look them up. Queriers need it too, for silences."`
		ExternalURL    *url.URL `placeholder:"URL" help:"URL under which users reach Alertmanager, for the links beside Prometheus' alerts. Defaults to the first --alertmanager.url."`
		HTTPConfigFile string   `name:"http-config-file" type:"path" placeholder:"FILE" help:"Authentication and TLS settings for Alertmanagers, in the format of Prometheus' http_config."`
	} `embed:"" prefix:"alertmanager." group:"Rules"`
	GPU struct {
		Model      bool          `default:"true" negatable:"" help:"Record the GPU model and evaluate the built-in alerts for tenants that send GPU metrics."`
		TeamLabels []string      `default:"label_team,team,account,exported_namespace,namespace" placeholder:"LABEL" help:"Labels that name the team of a workload; the first one present is used."`
		UserLabels []string      `default:"label_user" placeholder:"LABEL" help:"Labels of kube_pod_labels or of a GPU's series that name the user of a pod; the first one present is used."`
		RackLabels []string      `default:"rack,label_rack" placeholder:"LABEL" help:"Labels that name the rack of a GPU or of its node; the first one present is used."`
		Expiry     time.Duration `default:"168h" help:"How long a missing GPU stays in the GPU inventory unless it is replaced or retired."`
	} `embed:"" prefix:"gpu." group:"Rules"`
}

func (f *rulerFlags) ruleDefaults() rules.Defaults {
	return rules.Defaults{Interval: f.Rules.EvaluationInterval, Offset: f.Rules.QueryOffset}
}

func (f *rulerFlags) validateRulesDir(dir string, warnings io.Writer) error {
	loaded, err := groups.CheckDir(dir, f.ruleDefaults())
	if err != nil || !f.GPU.Model {
		return err
	}
	// After an error, model is nil, which Clashes accepts.
	model, err := gpu.New(gpu.DefaultConfig())
	for _, warning := range model.Clashes(loaded...) {
		fmt.Fprintln(warnings, "Warning:", warning)
	}
	return err
}

// checkRelabeling warns of relabeling rules that take metrics from the GPU model.
func (f *serveCmd) checkRelabeling(warnings io.Writer) error {
	if !f.GPU.Model {
		return nil
	}
	metrics, err := f.newModelMetrics()
	if err != nil {
		return err
	}
	if content, err := groups.ReadDir(f.Rules.Dir); err == nil {
		_ = metrics.LoadDir(content) // validateRulesDir reports the errors of both.
	}
	tenants := append(slices.Collect(maps.Keys(f.limits.Tenants)), f.Tenant.Default)
	tenants = append(tenants, metrics.Tenants()...)
	slices.Sort(tenants)
	for _, name := range slices.Compact(tenants) {
		for _, warning := range metrics.CheckRelabeling(name, f.limits.For(name).Relabeling.Rules) {
			fmt.Fprintf(warnings, "Warning: tenant %s: %s\n", name, warning)
		}
	}
	return nil
}

func (f *serveCmd) newModelMetrics() (*gpumodel.Metrics, error) {
	return gpumodel.NewMetrics(f.rulerConfig("").GPU.Config)
}

// initPriority gives the metrics of the GPU model priority over others.
func (s *server) initPriority() error {
	metrics, err := s.flags.newModelMetrics()
	if err != nil {
		return err
	}
	s.priority = metrics.Has
	s.gpuLabels = metrics.GPULabels
	// A mistake in a rule file must not keep an ingester from starting. The other files still apply.
	if err := s.reloader.WatchWith("sources", s.flags.Rules.Dir, groups.ReadDir, metrics.LoadDir); err != nil {
		s.log.Warn("failed to load --rules.dir, the metrics of its sources may lack priority", "err", err)
	}
	return nil
}

// rulerConfig returns the configuration of a ruler that listens on the given address.
func (f *serveCmd) rulerConfig(address string) ruler.Config {
	c := ruler.Config{
		Config: host.Config{
			Defaults:      f.ruleDefaults(),
			Evaluates:     f.roles.Has(gossip.Ruler),
			MaxConcurrent: f.Rules.MaxConcurrent,
			PollInterval:  f.Rules.PollInterval,
			ExternalURL:   &url.URL{Scheme: f.webScheme(), Host: address},
			DefaultTenant: f.Tenant.Default,
			Aliases:       alias.NewTable(f.aliases),
		},
		GroupMemory: f.memory.ruleGroups,
		Alertmanager: alertmanager.Config{
			URLs: f.Alertmanager.URL, ExternalURL: f.Alertmanager.ExternalURL, HTTPConfigFile: f.Alertmanager.HTTPConfigFile,
		},
		Backfill: recompute.Config{
			EnableAdminAPI: f.Web.EnableAdminAPI,
			Dir:            filepath.Join(f.StoragePath, "ruler"),
			MinFreeDisk:    f.diskReserve(),
			BlockRanges:    block.Ranges(f.Ingester.BlockDuration.Milliseconds()),
		},
	}
	if u := f.Web.ExternalURL; u != nil {
		c.ExternalURL = &url.URL{Scheme: u.Scheme, Host: u.Host, Path: strings.TrimSuffix(u.Path, "/")}
	}

	model := gpu.DefaultConfig()
	model.Defaults = c.Defaults
	model.Aliases = c.Aliases
	model.Expiry = f.GPU.Expiry
	model.MaxSharers = maxSharers(int64(f.MemoryLimit), f.roles)
	model.MaxReadBytes = maxReadBytes(int64(f.MemoryLimit), f.roles)
	model.TeamLabels = f.GPU.TeamLabels
	model.UserLabels = f.GPU.UserLabels
	model.RackLabels = f.GPU.RackLabels
	model.ClusterLabels = withCustom(f.Slots.ClusterLabels, model.ClusterLabels)
	model.NodeLabels = withCustom(f.Slots.NodeLabels, model.NodeLabels)
	model.QuerySettings = gpu.QuerySettings(f.aliases, f.ReplicaLabels, f.TenantReplicaLabels, f.Query.LookbackDelta)
	c.GPU = gpumodel.Config{Config: model, Enabled: f.GPU.Model}
	return c
}

// withCustom puts the configured labels that are not among the defaults in front of them.
func withCustom(configured, defaults []string) []string {
	isDefault := func(name string) bool { return slices.Contains(defaults, name) }
	custom := slices.DeleteFunc(slices.Clone(configured), isDefault)
	return append(custom, defaults...)
}

func (s *server) initRuler() (err error) {
	writes := s.flags.distributorConfig()
	writes.Limits = s.limits
	options := ruler.Options{
		Options: host.Options{
			Bucket:        s.bucket,
			Catalog:       s.catalog,
			Query:         s.evaluateRule,
			ReplicaLabels: s.flags.ReplicaLabelsOf,
			Limits:        s.limits,
			Memory:        budget.MemoryUsage,
			Logger:        s.log.With("component", "ruler"),
			Registerer:    s.registry,
			Now:           s.flags.now,
		},
		Ready:    s.ready,
		Tenants:  s.activeTenants,
		Backfill: recompute.Options{Blocks: s.bucketStore, Reload: s.reloadTombstonesEverywhere},
		GPU: gpumodel.Options{
			MetricNames: s.querier.MetricNames, OtherTenants: s.otherTenants, Ingestion: s.ingestionStatuses,
			ResourceLabels: writes.ResourceLabels, Settings: s.reportSettings.Load, Reload: s.reloadCapacityFiles,
		},
	}
	if s.distributor != nil {
		options.Write = s.writeRuleResults
	}
	if c := s.cluster; c != nil {
		options.Owns = c.OwnsRuleGroup
		options.Peers = c.RuleStates
	}
	if s.ruler, err = ruler.New(s.flags.rulerConfig(s.listener.Addr().String()), options); err != nil {
		return err
	}
	return s.reloader.WatchWith("rules", s.flags.Rules.Dir, groups.ReadDir, s.ruler.Groups.LoadDir)
}

// reportLateSamples has the distributor tell the rulers, through a queue in the bucket, about samples that arrived
// after --rules.query-offset, which rules may have missed. It runs until ctx is canceled. While the cluster has no
// ruler, the reports stay in the distributor's memory, where they do not pile up, and one claim covers them.
func (s *server) reportLateSamples(ctx context.Context) {
	for loop.Sleep(ctx, s.flags.Rules.PollInterval/2) == nil {
		if s.cluster == nil || s.cluster.HasRulers() {
			s.distributor.ReportLate(ctx)
		}
	}
}
