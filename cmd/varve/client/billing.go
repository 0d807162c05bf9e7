package client

import (
	"fmt"
	"net/url"

	"github.com/varvedb/varve/cmd/varve/cli"
)

type billingCmd struct {
	Close  billingCloseCmd  `cmd:"" help:"Store a month's statement, so that its bill never changes."`
	Reopen billingReopenCmd `cmd:"" help:"Withdraw the statement of the last closed month."`
}

type monthFlags struct {
	Month string `arg:"" help:"The month, such as 2026-11."`

	serverFlags
}

type billingCloseCmd struct{ monthFlags }

func (c *billingCloseCmd) Run(e cli.Env) error {
	return c.change(e, "close", "Closed %s. For its bill, run varve capacity --range=%[1]s.\n")
}

type billingReopenCmd struct{ monthFlags }

func (c *billingReopenCmd) Run(e cli.Env) error {
	return c.change(e, "reopen", "Reopened %s. It follows the ledger and the prices again.\n")
}

func (f *monthFlags) change(e cli.Env, action, outcome string) error {
	body, err := f.call(e.Ctx, "admin/billing/"+action, url.Values{"month": {f.Month}}, nil, nil)
	if err != nil {
		return err
	}
	fmt.Fprintf(e.Stdout, outcome, f.Month)
	return body.Close()
}
