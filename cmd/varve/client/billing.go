package client

import (
	"fmt"
	"net/url"
	"strconv"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
)

type billingCmd struct {
	Close  billingCloseCmd  `cmd:"" help:"Store a month's statement, so that its bill never changes."`
	Reopen billingReopenCmd `cmd:"" help:"Withdraw the statement of the last closed month."`
}

type monthFlags struct {
	Month string `arg:"" help:"The month, such as 2026-11."`

	serverFlags
}

type billingCloseCmd struct {
	Force bool `help:"Go ahead although allocated time has no owner, or parts of the month's ledger were deleted, have expired or are still being computed."`
	monthFlags
}

func (c *billingCloseCmd) Run(e cli.Env) error {
	command := cliutil.Command("varve", "capacity", "--all", "--range="+c.Month) + c.tenantFlag() + c.connectionFlags()
	return c.change(e, "close", c.Force, fmt.Sprintf("Closed %s. For its bill, run: %s", c.Month, command))
}

type billingReopenCmd struct {
	Force bool `help:"Go ahead although parts of the ledger that were billed in the month were deleted or have expired, so that a new statement would lack them."`
	monthFlags
}

func (c *billingReopenCmd) Run(e cli.Env) error {
	return c.change(e, "reopen", c.Force, "Reopened "+c.Month+". It follows the ledger and the prices again.")
}

// change asks the server to close or reopen the month, and prints outcome if it has.
func (f *monthFlags) change(e cli.Env, action string, force bool, outcome string) error {
	params := url.Values{"month": {f.Month}, "force": {strconv.FormatBool(force)}}
	response, err := decode[struct{ Notes []string }](f.call(e.Ctx, "admin/billing/"+action, params, nil, nil))
	if err != nil {
		return err
	}
	for _, note := range response.Data.Notes {
		fmt.Fprintln(e.Stderr, note)
	}
	fmt.Fprintln(e.Stdout, outcome)
	return nil
}
