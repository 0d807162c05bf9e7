package client

import (
	"errors"
	"fmt"
	"time"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/auth"
)

type tokenCreateCmd struct {
	File       string        `required:"" type:"path" placeholder:"FILE" help:"Credentials file to append to. It is created if necessary."`
	Name       string        `required:"" placeholder:"NAME" help:"Name of the credential in the audit log, and its user name for basic authentication. Several tokens may share a name."`
	Tenant     []string      `required:"" placeholder:"NAME" help:"Tenants that the token may access, or * for all."`
	Scope      []auth.Scope  `required:"" placeholder:"SCOPE" help:"What the token may do: any of read, write, rules, silence, admin and metrics."`
	Matchers   *string       `placeholder:"SELECTOR" help:"Series selector, such as '{namespace=\"team-a\"}', that restricts what a token with only the read scope can see."`
	Department *string       `placeholder:"NAME" help:"Department of the organization file. The token then gives only that department's reports and jobs, and can have only the read scope."`
	ExpiresIn  time.Duration `placeholder:"DURATION" help:"Lifetime of the token, such as 90d. By default, it does not expire."`
}

func (*tokenCreateCmd) Help() string {
	return `Prints a new token and adds its hash to the credentials file. The token cannot be recovered later. Servers
with --auth.credentials-file accept it within seconds. To revoke it, remove its entry from the file.

Examples:

	varve token create --file=credentials.yaml --name=prometheus --tenant=fleet --scope=write > prometheus.token
	varve token create --file=credentials.yaml --name=ops --tenant='*' --scope=read,admin --expires-in=30d`
}

func (c *tokenCreateCmd) Run(e cli.Env) error {
	credential := auth.Credential{Name: c.Name, Tenants: c.Tenant, Scopes: c.Scope}
	if c.Matchers != nil {
		credential.Matchers = *c.Matchers
		if *c.Matchers == "" { // Probably an unset shell variable.
			return errors.New("--matchers is empty")
		}
	}
	if c.Department != nil {
		credential.Department = *c.Department
		if *c.Department == "" {
			return errors.New("--department is empty")
		}
	}
	if c.ExpiresIn < 0 {
		return errors.New("--expires-in is negative")
	}
	if c.ExpiresIn > 0 {
		credential.Expires.Time = e.Now().Add(c.ExpiresIn).UTC().Truncate(time.Second)
	}
	if err := credential.Validate(); err != nil {
		return err
	}

	token, hash := auth.NewToken()
	credential.TokenSHA256 = hash
	if err := auth.AppendCredential(c.File, credential); err != nil {
		return fmt.Errorf("add credential to %s: %w", c.File, err)
	}
	_, err := fmt.Fprintln(e.Stdout, token)
	return err
}
