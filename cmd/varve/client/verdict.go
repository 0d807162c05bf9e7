package client

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"strings"
	"time"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/ruler"
)

type gpuCorrectCmd struct {
	Node      string  `placeholder:"NAME" help:"The node to correct."`
	Workload  string  `placeholder:"NAME" help:"The workload to correct, as in its workload label."`
	Namespace *string `placeholder:"NAME" help:"Namespace of the workload, if its name is ambiguous."`
	Cluster   *string `placeholder:"NAME" help:"Cluster of the node or workload, if its name is ambiguous."`

	Start cliutil.TimeFlag `required:"" placeholder:"TIME" help:"Start of the range: an RFC 3339 timestamp, a date, Unix seconds, or a duration relative to now such as -3h."`
	End   cliutil.TimeFlag `required:"" placeholder:"TIME" help:"End of the range, exclusive. It must not be later than now."`

	Verdict  string `required:"" xor:"verdict" placeholder:"VERDICT" help:"What really happened: failure or no-failure."`
	Withdraw bool   `required:"" xor:"verdict" help:"Instead of giving a verdict, withdraw the corrections of the node or workload that lie within the range."`
	Reason   string `placeholder:"TEXT" help:"The reason for the verdict, which needs one."`

	serverFlags
}

func (*gpuCorrectCmd) Help() string {
	return `The ledger and the failures of the range are computed again. Where corrections overlap, the latest counts.
Time in which a GPU worked is billed even during a failure. This needs the admin scope.

Examples:

	varve gpu correct --node=gpu-node-17 --start=2026-11-03 --end=2026-11-04 --verdict=no-failure --reason="BIOS update"
	varve gpu correct --node=gpu-node-17 --start=2026-11-03 --end=2026-11-04 --withdraw`
}

func (c *gpuCorrectCmd) Run(e cli.Env) error {
	params := url.Values{
		"node": {c.Node}, "workload": {c.Workload}, "start": {string(c.Start)}, "end": {string(c.End)},
		"verdict": {c.Verdict}, "reason": {c.Reason},
	}
	if c.Withdraw {
		params.Set("verdict", string(ruler.Withdrawn))
	}
	if c.Cluster != nil {
		params.Set("cluster", *c.Cluster)
	}
	if c.Namespace != nil {
		params.Set("namespace", *c.Namespace)
	}
	body, err := c.call(e.Ctx, "admin/gpu/correct", params, nil, nil)
	if err != nil {
		return err
	}
	defer body.Close()
	var response struct {
		Data     ruler.Decision
		Warnings []string
	}
	if err := json.NewDecoder(body).Decode(&response); err != nil {
		return fmt.Errorf("read the response: %w", err)
	}
	fmt.Fprintln(e.Stdout, describeDecision(response.Data))
	if len(response.Warnings) > 0 {
		fmt.Fprintln(e.Stdout, strings.Join(response.Warnings, "\n"))
		return errors.New("the change is stored, but needs a backfill to take effect")
	}
	fmt.Fprintln(e.Stdout, "The range is queued for recomputation. Until that is done, reports call it provisional.")
	return nil
}

// describeDecision returns a line with the flags that an operator needs to withdraw d.
func describeDecision(d ruler.Decision) string {
	return strings.TrimSpace(fmt.Sprintf("%s  %-10s  %s --start=%s --end=%s  %s", d.Decided.Format(time.DateOnly),
		d.Verdict, d.Target, d.Start.Format(time.RFC3339), d.End.Format(time.RFC3339), d.Reason))
}

type gpuCorrectionsCmd struct {
	formatFlag
	serverFlags
}

func (c *gpuCorrectionsCmd) Run(e cli.Env) error {
	var list []ruler.Decision
	if err := c.fetch(e.Ctx, "gpu/corrections", nil, &list); err != nil {
		return err
	}
	if c.wantsJSON() {
		return json.NewEncoder(e.Stdout).Encode(list)
	}
	if len(list) == 0 {
		fmt.Fprintln(e.Stderr, "No correction is in force.")
	}
	for _, d := range list {
		fmt.Fprintln(e.Stdout, describeDecision(d))
	}
	return nil
}
