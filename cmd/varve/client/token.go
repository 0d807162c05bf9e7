package client

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/auth"
)

type tokenCreateCmd struct {
	File      string        `required:"" type:"path" placeholder:"FILE" help:"Credentials file to append to. It is created if necessary."`
	Name      string        `required:"" placeholder:"NAME" help:"Name of the credential in the audit log, and its user name for basic authentication. Several tokens may share a name."`
	Tenant    []string      `required:"" placeholder:"NAME" help:"Tenants that the token may access, or * for all."`
	Scope     []auth.Scope  `required:"" placeholder:"SCOPE" help:"What the token may do: any of read, write, rules, silence, admin and metrics."`
	Matchers  *string       `placeholder:"SELECTOR" help:"Series selector, such as '{namespace=\"team-a\"}', that restricts what a token with only the read scope can see."`
	ExpiresIn time.Duration `placeholder:"DURATION" help:"Lifetime of the token, such as 90d. By default, it does not expire."`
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
	if err := appendCredential(c.File, credential); err != nil {
		return fmt.Errorf("add credential to %s: %w", c.File, err)
	}
	_, err := fmt.Fprintln(e.Stdout, token)
	return err
}

// appendCredential extends the file with a single write, which preserves its comments, owner and mode, and is safe for
// concurrent use. It leaves the file unchanged if the result would be invalid.
func appendCredential(path string, c auth.Credential) error {
	// The file is a top-level YAML list, so appending a list of one element extends it.
	entry, err := yaml.Marshal([]auth.Credential{c})
	if err != nil {
		return err
	}
	content, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if !utf8.Valid(content) { // The entry would have another encoding than the rest.
		return errors.New("save the file as UTF-8 first")
	}
	if len(content) > 0 && content[len(content)-1] != '\n' {
		entry = append([]byte("\n"), entry...)
	}
	if err := auth.ValidateCredentials(append(content, entry...)); err != nil {
		return err
	}

	f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o644) // Hashes of random tokens are not secret.
	if err != nil {
		return err
	}
	_, err = f.Write(entry)
	return errors.Join(err, f.Sync(), f.Close())
}
