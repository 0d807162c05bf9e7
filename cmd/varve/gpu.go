package main

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

type gpuCmd struct {
	Retire gpuRetireCmd `cmd:"" help:"Remove missing GPUs from the inventory."`
	Clear  gpuClearCmd  `cmd:"" help:"Mark GPUs as healthy again after an XID error, if no reset has been detected."`
	Rules  gpuRulesCmd  `cmd:"" help:"List or print the built-in rule files."`
}

// gpuActionFlags select the GPUs of an action.
type gpuActionFlags struct {
	UUIDs    []string `arg:"" name:"uuid" optional:"" help:"GPUs, as in their uuid label."`
	Node     string   `help:"Select the GPUs of a node."`
	Rack     string   `help:"Select the GPUs of a rack."`
	Cluster  string   `help:"Select the GPUs of a cluster."`
	DryRun   bool     `help:"List the GPUs without changing anything."`
	WriteURL *url.URL `placeholder:"URL" help:"Address of a server with the distributor role. Defaults to --url."`

	serverFlags
}

type gpuRetireCmd struct{ gpuActionFlags }

func (*gpuRetireCmd) Help() string {
	return `A GPU that stops reporting stays in the inventory as missing, and its alert keeps firing, until it is replaced,
retired, or expires after --gpu.expiry. A retired GPU that reports again is added back. This needs the read and write
scopes.

Examples:

	varve gpu retire --node=gpu-node-17
	varve gpu retire GPU-22dbdd79-f55a-92a8-aa39-322198e72ed6`
}

func (c *gpuRetireCmd) Run(e env) error { return c.act(e, gpu.ActionRetire, "missing", "is missing") }

type gpuClearCmd struct{ gpuActionFlags }

func (c *gpuClearCmd) Run(e env) error { return c.act(e, gpu.ActionClear, "xid", "has an XID fault") }

// act records an action for the selected GPUs that have a fault with the given reason.
func (c *gpuActionFlags) act(e env, action, reason, condition string) error {
	matchers := []string{fmt.Sprintf("reason=%q", reason)}
	for name, value := range map[string]string{"node": c.Node, "rack": c.Rack, "cluster": c.Cluster} {
		if value != "" {
			matchers = append(matchers, fmt.Sprintf("%s=%q", name, value))
		}
	}
	if len(c.UUIDs) == 0 && len(matchers) == 1 {
		return errors.New("expected UUIDs, --node, --rack or --cluster")
	}
	// The model is not recorded while no GPU reports, so read its last step.
	last, err := c.vector(e.ctx, "max(last_over_time(varve:gpu_model_timestamp_seconds[7d]))", nil)
	if err != nil || len(last) == 0 {
		return cmp.Or(err, errors.New("the tenant has no GPU model; see varve gpu doctor"))
	}
	faults, err := c.vector(e.ctx, "varve:gpu_fault_timestamp_seconds{"+strings.Join(matchers, ",")+"}",
		url.Values{"time": {last[0].Value.String()}})
	if err != nil {
		return err
	}
	if faults, err = c.selectUUIDs(faults); err != nil || len(faults) == 0 {
		return fmt.Errorf("%w %s", cmp.Or(err, errors.New("no selected GPU")), condition)
	}
	encoder, now := remotewrite.NewEncoder(remotewrite.Protocol1), e.now().UnixMilli()
	for _, s := range faults {
		m := s.Metric
		fmt.Fprintf(e.stdout, "%s: node %s, GPU %s, %s\n", action, m["node"], m["gpu"], m["uuid"])
		encoder.Series(series.AppendLabels(nil, labels.FromStrings(model.MetricNameLabel, gpu.ActionMetric,
			"action", action, "cluster", string(m["cluster"]), "node", string(m["node"]), "uuid", string(m["uuid"]))))
		encoder.Sample(0, now, float64(now)/1000)
	}
	if c.DryRun {
		return nil
	}
	writer, header := c.serverFlags, http.Header{}
	writer.URL = cmp.Or(c.WriteURL, c.URL)
	remotewrite.SetRequestHeaders(header, remotewrite.Protocol1)
	body, err := writer.call(e.ctx, "write", nil, header, encoder.Snappy())
	if err != nil {
		return err
	}
	fmt.Fprintln(e.stdout, "The model applies this within two evaluations.")
	return body.Close()
}

func (c *gpuActionFlags) selectUUIDs(faults model.Vector) (selected model.Vector, err error) {
	if len(c.UUIDs) == 0 {
		return faults, nil
	}
	for _, id := range c.UUIDs {
		i := slices.IndexFunc(faults, func(s *model.Sample) bool { return string(s.Metric["uuid"]) == gpu.NormalizeID(id) })
		if i < 0 {
			return nil, fmt.Errorf("no GPU with the UUID %s", id)
		}
		selected = append(selected, faults[i])
	}
	return selected, nil
}

type gpuRulesCmd struct {
	File string `arg:"" optional:"" help:"File to print, such as alerts.yml."`
}

func (*gpuRulesCmd) Help() string {
	return `To change a built-in rule, put a rule with the same name into a group with the same name, in --rules.dir or
through the API. To add a vendor or an alert, use a new group whose name starts with "varve.gpu.".`
}

func (c *gpuRulesCmd) Run(e env) error {
	names, _ := fs.Glob(gpu.Files(), "*")
	content := []byte(strings.Join(names, "\n") + "\n")
	if c.File != "" {
		var err error
		if content, err = fs.ReadFile(gpu.Files(), c.File); err != nil {
			return fmt.Errorf("no built-in file %q: expected one of %s", c.File, strings.Join(names, ", "))
		}
	}
	_, err := e.stdout.Write(content)
	return err
}
