package client

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/url"
	"strings"
	"time"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/gpu/verdict"
	"github.com/varvedb/varve/pkg/cliutil"
)

type gpuVerdictCmd struct {
	Node      string  `placeholder:"NAME" help:"The node that the verdict is about."`
	Workload  string  `placeholder:"NAME" help:"The workload that the verdict is about, as in its workload label."`
	Namespace *string `placeholder:"NAME" help:"Namespace of the workload, if its name is ambiguous."`
	Cluster   *string `placeholder:"NAME" help:"Cluster of the node or workload, if its name is ambiguous."`

	Start cliutil.TimeFlag `required:"" placeholder:"TIME" help:"Start of the range: an RFC 3339 timestamp, a date, Unix seconds, or a duration relative to now such as -3h."`
	End   cliutil.TimeFlag `required:"" placeholder:"TIME" help:"End of the range, exclusive. It must not be later than now."`

	Verdict  string `required:"" xor:"verdict" placeholder:"VERDICT" help:"What really happened: failure or no-failure."`
	Withdraw bool   `required:"" xor:"verdict" help:"Instead of giving a verdict, withdraw the verdicts of the node or workload that lie within the range."`
	Reason   string `placeholder:"TEXT" help:"Why you give or withdraw the verdict. A verdict needs a reason. The teams that it concerns can read it."`

	serverFlags
}

func (*gpuVerdictCmd) Help() string {
	return `The ledger and the failures of the range are computed again. Where verdicts overlap, the latest counts.
Time in which a GPU worked is billed even during a failure. This needs the admin scope.

Examples:

	varve gpu verdict --node=gpu-node-17 --start=2026-11-03 --end=2026-11-04 --verdict=no-failure --reason="BIOS update"
	varve gpu verdict --node=gpu-node-17 --start=2026-11-03 --end=2026-11-04 --withdraw`
}

func (c *gpuVerdictCmd) Run(e cli.Env) error {
	params := url.Values{
		"node": {c.Node}, "workload": {c.Workload}, "start": {string(c.Start)}, "end": {string(c.End)},
		"verdict": {c.Verdict}, "reason": {c.Reason},
	}
	if c.Withdraw {
		params.Set("verdict", string(verdict.Withdrawn))
	}
	if c.Cluster != nil {
		params.Set("cluster", *c.Cluster)
	}
	if c.Namespace != nil {
		params.Set("namespace", *c.Namespace)
	}
	response, err := decode[verdict.Verdict](c.call(e.Ctx, "admin/gpu/verdict", params, nil, nil))
	if err != nil {
		return err
	}
	fmt.Fprintln(e.Stdout, describeVerdict(response.Data))
	if len(response.Warnings) > 0 {
		fmt.Fprintln(e.Stdout, strings.Join(response.Warnings, "\n"))
		return errors.New("the change is stored, but is pending: it needs a backfill to take effect")
	}
	fmt.Fprintln(e.Stdout, "The range is queued for recomputation. Until that is done, reports call it provisional.")
	return nil
}

// describeVerdict returns a line with the flags that an operator needs to withdraw v.
func describeVerdict(v verdict.Verdict) string {
	return strings.TrimSpace(fmt.Sprintf("%s  %s  %-10s  %s --start=%s --end=%s  %s",
		v.Decided.Format(time.RFC3339), v.Signature(), v.Kind, v.Target,
		v.Start.Format(time.RFC3339), v.End.Format(time.RFC3339), v.Reason))
}

type gpuVerdictsCmd struct {
	formatFlag
	serverFlags
}

func (c *gpuVerdictsCmd) Run(e cli.Env) error {
	var list []verdict.Listed
	if err := c.fetch(e.Ctx, "gpu/verdicts", nil, &list); err != nil {
		return err
	}
	if c.wantsJSON() {
		return json.NewEncoder(e.Stdout).Encode(list)
	}
	if len(list) == 0 {
		fmt.Fprintln(e.Stderr, "No verdict has been given.")
	}
	for _, v := range list {
		fmt.Fprintln(e.Stdout, describeVerdict(v.Verdict))
		printPending(e.Stdout, v.Verdict)
		if end := v.EndedBy; end != nil {
			text := fmt.Sprintf("no longer in force since %s: %s  %s",
				end.Decided.Format(time.RFC3339), end.Signature(), end.Reason)
			fmt.Fprintln(e.Stdout, "    "+strings.TrimSpace(text))
			printPending(e.Stdout, *end)
		}
	}
	return nil
}

func printPending(out io.Writer, v verdict.Verdict) {
	if v.Pending != "" {
		fmt.Fprintf(out, "    %s is pending until this backfill, which bills those whole days by today's rules:\n    %s\n",
			v.Signature(), v.Pending)
	}
}
