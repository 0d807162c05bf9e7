package client

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

type gpuMetricsCmd struct {
	Files []string `arg:"" name:"file" optional:"" type:"existingfile" help:"The tenant's own source and rule files."`

	Inputs        bool     `help:"List only the inputs of the model and its alerts, which should have a remote_write of their own."`
	Format        string   `enum:"text,regex,prometheus,varve" default:"text" help:"Output: text for one name per line, regex for one pattern, prometheus for a rule in remote_write, or varve for a rule in a tenant's section of --limits.file."`
	MetricAliases []string `name:"query.metric-aliases" default:"dcgm" placeholder:"NEW=OLD*FACTOR" help:"The server's metric aliases. Each metric is listed under all of its names."`
}

func (*gpuMetricsCmd) Help() string {
	return `The list covers the model, its alerts, the doctor, the reports, the web UI, the Grafana dashboards, and the
expressions in the given files, but not the queries in their templates. It asks no server, so pass all of the tenant's
files. Generate it again when you change them or upgrade Varve.

Examples:

	varve gpu metrics --format=prometheus rules/fleet/*.yml
	varve gpu metrics --inputs --format=regex`
}

func (c *gpuMetricsCmd) Run(e cli.Env) error {
	if c.Inputs && c.Format == "varve" {
		return errors.New("--inputs is for a sender's queue; with --format=varve, it would drop the series of alerts")
	}
	names, files, err := c.names()
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(e.Stdout, c.render(names, files))
	return err
}

// names returns the metrics to list, and the contents of c.Files.
func (c *gpuMetricsCmd) names() ([]string, *tenantFiles, error) {
	model, err := modelWithAliases(c.MetricAliases)
	if err != nil {
		return nil, nil, err
	}
	files, err := readTenantFiles(c.Files)
	if err != nil {
		return nil, nil, err
	}

	spec := model.Spec(files.overrides, files.sources)
	names := spec.InputMetrics()
	open := gpu.OpenSelectors(spec.Group)
	if !c.Inputs {
		names = spec.NeededMetrics(files.otherGroups...)
		open = append(open, gpu.OpenSelectors(files.otherGroups...)...)
	}
	// A list with a gap would silently starve a rule.
	if len(open) > 0 {
		return nil, nil, fmt.Errorf("cannot list the metrics of %v; name them in the rules, as in {__name__=~\"a|b\"}, "+
			"or leave out their files and add the metrics by hand", open)
	}
	return names, files, nil
}

func (c *gpuMetricsCmd) render(names []string, files *tenantFiles) string {
	const keepRule = "%s:\n  - {action: keep, source_labels: [__name__], regex: %q}"
	switch c.Format {
	case "regex":
		return series.AnyOf(names)
	case "prometheus":
		return fmt.Sprintf(keepRule, "write_relabel_configs", series.AnyOf(names))
	case "varve":
		// Varve also relabels what the tenant's rules record.
		named := series.AnyOf(slices.Concat(names, files.recordedMetrics()))
		return fmt.Sprintf(keepRule, "metric_relabel_configs", named)
	default:
		return strings.Join(names, "\n")
	}
}

// modelWithAliases returns the built-in model, given the values of --query.metric-aliases.
func modelWithAliases(values []string) (*gpu.Model, error) {
	flags := cli.RetentionFlags{MetricAliases: values}
	pairs, err := flags.ParseAliases()
	if err != nil {
		return nil, err
	}
	cfg := gpu.DefaultConfig()
	cfg.Aliases = alias.NewTable(pairs)
	return gpu.New(cfg)
}

// tenantFiles holds the contents of a tenant's source and rule files.
type tenantFiles struct {
	sources     [][]byte
	overrides   []*rules.Group // They extend the GPU model.
	otherGroups []*rules.Group
}

func readTenantFiles(names []string) (*tenantFiles, error) {
	files := &tenantFiles{}
	for _, name := range names {
		content, groups, err := readRuleFile(name)
		if err != nil {
			return nil, err
		}
		if gpu.IsSource(content) {
			files.sources = append(files.sources, content)
		}
		for _, g := range groups {
			if gpu.Extends(g) {
				files.overrides = append(files.overrides, g)
			} else {
				files.otherGroups = append(files.otherGroups, g)
			}
		}
	}
	return files, nil
}

// recordedMetrics returns the names of the recording rules that are not part of the GPU model.
func (f *tenantFiles) recordedMetrics() (names []string) {
	for _, g := range f.otherGroups {
		for _, r := range g.Recording().Rules {
			names = append(names, r.Name)
		}
	}
	return names
}
