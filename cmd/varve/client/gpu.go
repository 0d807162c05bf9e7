package client

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/secret"
	"github.com/varvedb/varve/pkg/series"
)

type gpuCmd struct {
	Doctor   gpuDoctorCmd   `cmd:"" help:"Report the exporters and GPUs found, the alerts that cannot fire, and wrong units."`
	Suspects gpuSuspectsCmd `cmd:"" help:"Rank nodes by their faults in the last 28 days, with the evidence for each."`
	Retire   gpuRetireCmd   `cmd:"" help:"Remove missing GPUs from the GPU inventory."`

	Verdict  gpuVerdictCmd  `cmd:"" help:"State that an outage or a stall was a failure, or that a failure was none."`
	Verdicts gpuVerdictsCmd `cmd:"" help:"List all verdicts, oldest first, and who gave or withdrew them."`

	Clear gpuClearCmd `cmd:"" help:"Mark GPUs as healthy again after an XID error, if no reset has been detected."`
	Rules gpuRulesCmd `cmd:"" help:"List or print the built-in rule and source files."`

	Metrics gpuMetricsCmd `cmd:"" help:"List the metrics that the GPU features need, or print a rule that keeps only those."`

	RemoteWrite remoteWriteCmd `cmd:"" help:"Print Prometheus' remote_write settings, with a separate queue for GPU metrics."`
}

type gpuDoctorCmd struct {
	Time cliutil.TimeFlag `placeholder:"TIME" help:"Time to examine: an RFC 3339 timestamp, a date, Unix seconds, or a duration relative to now such as -30d. Defaults to now."`

	formatFlag
	serverFlags
}

func (*gpuDoctorCmd) Help() string {
	return `The server evaluates its built-in rules, without a tenant's changes to them, and the tenant's sources.
This works even if the model is not recorded. It needs an unrestricted token, and fails if no GPU is reporting.`
}

func (c *gpuDoctorCmd) Run(e cli.Env) error {
	d := &gpu.Diagnosis{}
	err := c.fetch(e.Ctx, "gpu/doctor", url.Values{"time": {string(c.Time)}}, d)
	if errors.Is(err, errNoEndpoint) {
		return fmt.Errorf("%s is not a Varve server with the querier role, or is too old: %w", secret.Scrub(c.URL), err)
	}
	if err != nil {
		return err
	}

	if c.wantsJSON() {
		err = json.NewEncoder(e.Stdout).Encode(d)
	} else {
		err = printDiagnosis(e.Stdout, d)
	}
	if err != nil {
		return err
	}
	if d.Silent() {
		return errors.New("no GPU is reporting")
	}
	return nil
}

func describeModelState(d *gpu.Diagnosis) string {
	last := d.LastRecorded.Format(time.RFC3339)
	switch {
	case d.ModelRunning:
		return "running, last recorded for " + last
	case d.LastRecorded.IsZero():
		return "not recorded yet (if it is on, it starts about three minutes after the first samples)"
	default:
		return "not running, last recorded for " + last
	}
}

func printDiagnosis(out io.Writer, d *gpu.Diagnosis) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "Time:\t%s\nModel:\t%s\n", d.Time.Format(time.RFC3339), describeModelState(d))
	for _, e := range d.Exporters {
		facts := append([]string{e.Name, cliutil.Plural(e.GPUs, "GPU")}, e.Conventions...)
		fmt.Fprintf(w, "Exporter:\t%s\n", strings.Join(facts, ", "))
	}
	c := d.GPUs
	fmt.Fprintf(w, "GPUs:\t%d reporting (%d allocated, %d free, %d unknown), %d missing\n",
		c.Reporting, c.Allocated, c.Free, c.AllocationUnknown, c.Missing)

	if len(d.Alerts) > 0 {
		fmt.Fprint(w, "\nThese alerts lack some input.\nALERT\tSTATUS\tGPUS\tLACKS\n")
	}
	for _, a := range d.Alerts {
		fmt.Fprintf(w, "%s\t%s\t%d\t%s\n", a.Alert, a.Status, a.GPUs, strings.Join(a.Lacks, ",\n\t\t\t"))
	}
	for _, p := range slices.Concat(d.Problems, d.Runs) {
		fmt.Fprintf(w, "\n%s\n  %s\n", p.Summary, strings.ReplaceAll(p.Fix, "\n", "\n  "))
	}
	return w.Flush()
}

// gpuActionFlags select the GPUs of an action.
type gpuActionFlags struct {
	UUIDs    []string `arg:"" name:"uuid" optional:"" help:"GPUs, as in their uuid label."`
	Node     string   `help:"Select the GPUs of a node."`
	Rack     string   `help:"Select the GPUs of a rack."`
	Cluster  string   `help:"Select the GPUs of a cluster."`
	DryRun   bool     `help:"List the GPUs without changing anything."`
	WriteURL string   `placeholder:"URL" help:"Address of a server with the distributor role. Defaults to --url."`

	serverFlags
}

type gpuRetireCmd struct{ gpuActionFlags }

func (*gpuRetireCmd) Help() string {
	return `A GPU that stops reporting stays in the inventory as missing, and its alert keeps firing, until it is replaced,
retired, or expires after --gpu.expiry. A retired GPU that reports again is added back. This needs the read, write
and admin scopes.

Examples:

	varve gpu retire --node=gpu-node-17
	varve gpu retire GPU-22dbdd79-f55a-92a8-aa39-322198e72ed6`
}

func (c *gpuRetireCmd) Run(e cli.Env) error {
	return c.act(e, inventory.ActionRetire, "missing", "is missing")
}

type gpuClearCmd struct{ gpuActionFlags }

func (c *gpuClearCmd) Run(e cli.Env) error {
	return c.act(e, inventory.ActionClear, "xid", "has an XID fault")
}

// queryFaults returns the faults with the given reason of the GPUs that --node, --rack and --cluster select.
func (c *gpuActionFlags) queryFaults(e cli.Env, reason string) (model.Vector, error) {
	matchers := []string{fmt.Sprintf("reason=%q", reason)}
	matchIfSet := func(name, value string) {
		if value != "" {
			matchers = append(matchers, fmt.Sprintf("%s=%q", name, value))
		}
	}
	matchIfSet("node", c.Node)
	matchIfSet("rack", c.Rack)
	matchIfSet("cluster", c.Cluster)

	// The model is not recorded while no GPU reports, so read its last step.
	// The value of this metric is the time of the step, so it serves as the time of the second query.
	// The comparison drops values in the future. The range of 7d equals the default of --gpu.expiry.
	lastStep, err := c.vector(e.Ctx, "max(last_over_time(varve:gpu_model_timestamp_seconds[7d]) <= time())", nil)
	if err != nil {
		return nil, err
	}
	if len(lastStep) == 0 {
		return nil, errors.New("the tenant has no GPU model; see varve gpu doctor")
	}
	query := "varve:gpu_fault_timestamp_seconds{" + strings.Join(matchers, ",") + "}"
	return c.vector(e.Ctx, query, url.Values{"time": {lastStep[0].Value.String()}})
}

// act records an action for the selected GPUs that have a fault with the given reason. It does so by writing a sample
// of gpu.ActionMetric for each. condition describes the fault in errors, as in "no selected GPU is missing".
func (c *gpuActionFlags) act(e cli.Env, action, reason, condition string) error {
	if len(c.UUIDs) == 0 && c.Node == "" && c.Rack == "" && c.Cluster == "" {
		return errors.New("expected UUIDs, --node, --rack or --cluster")
	}
	faults, err := c.queryFaults(e, reason)
	if err != nil {
		return err
	}
	faults, err = c.selectUUIDs(faults)
	if err != nil {
		return fmt.Errorf("%w %s", err, condition)
	}
	if len(faults) == 0 {
		return fmt.Errorf("no selected GPU %s", condition)
	}

	encoder := remotewrite.NewEncoder(remotewrite.Protocol1)
	now := e.Now().UnixMilli()
	for _, s := range faults {
		m := s.Metric
		line := fmt.Sprintf("%s: node %s, GPU %s, %s", action, m["node"], m["gpu"], m["uuid"])
		fmt.Fprintln(e.Stdout, cliutil.Printable(line))
		encoder.Series(series.AppendLabels(nil, labels.FromStrings(model.MetricNameLabel, gpu.ActionMetric,
			"action", action, "cluster", string(m["cluster"]), "node", string(m["node"]), "uuid", string(m["uuid"]))))
		// The model reads the time of the action from the value, in Unix seconds.
		encoder.Sample(0, now, float64(now)/1000)
	}
	if c.DryRun {
		return nil
	}

	writer := c.serverFlags
	header := http.Header{}
	writer.URL = cmp.Or(c.WriteURL, c.URL)
	remotewrite.SetRequestHeaders(header, remotewrite.Protocol1)
	body, err := writer.call(e.Ctx, "write", nil, header, encoder.Snappy())
	if err != nil {
		return err
	}
	fmt.Fprintln(e.Stdout, "The model applies this within two evaluations.")
	return body.Close()
}

// selectUUIDs narrows faults to the GPUs in the arguments, if any. Its error is half a sentence, which act completes.
func (c *gpuActionFlags) selectUUIDs(faults model.Vector) (selected model.Vector, err error) {
	if len(c.UUIDs) == 0 {
		return faults, nil
	}
	for _, id := range c.UUIDs {
		uuid := model.LabelValue(source.NormalizeID(id))
		i := slices.IndexFunc(faults, func(s *model.Sample) bool { return s.Metric["uuid"] == uuid })
		if i < 0 {
			return nil, fmt.Errorf("no GPU with the UUID %s", id)
		}
		selected = append(selected, faults[i])
	}
	return selected, nil
}

type gpuRulesCmd struct {
	File string `arg:"" optional:"" help:"File to print, such as rules/alerts.yml."`
}

func (*gpuRulesCmd) Help() string {
	return `To change a built-in rule, put a rule with the same name into the group varve.gpu, in --rules.dir or
through the API. Other rules in that group are added to the model. Through the API, this needs the admin scope. To add a
vendor, put a source file into --rules.dir. One with the name of a built-in source replaces only the keys, labels and
fields that it lists.`
}

func (c *gpuRulesCmd) Run(e cli.Env) error {
	names, _ := fs.Glob(gpu.Files(), "*/*")
	if c.File == "" {
		_, err := fmt.Fprintln(e.Stdout, strings.Join(names, "\n"))
		return err
	}
	content, err := fs.ReadFile(gpu.Files(), c.File)
	if err != nil {
		return fmt.Errorf("no built-in file %q: expected one of %s", c.File, strings.Join(names, ", "))
	}
	_, err = e.Stdout.Write(content)
	return err
}
