package main

import (
	"fmt"
	"io"
	"os"

	"github.com/posener/complete"
	"github.com/willabides/kongplete"

	"github.com/varvedb/varve/cmd/varve/cli"
)

type completionCmd struct {
	Shell string `arg:"" enum:"bash,zsh,fish" help:"One of: ${enum}."`
}

func (*completionCmd) Help() string {
	return `The script expects varve on the PATH. Add one of these lines to the shell's startup file:

	source <(varve completion bash)
	source <(varve completion zsh)
	varve completion fish | source`
}

func (c *completionCmd) Run(e cli.Env) error {
	const bash = "complete -o default -C varve varve"
	script := map[string]string{
		"bash": bash,
		"zsh":  "autoload -U +X bashcompinit && bashcompinit\n" + bash,
		"fish": `complete -c varve -a '(COMP_LINE=(commandline -cp) varve)'`,
	}
	_, err := fmt.Fprintln(e.Stdout, script[c.Shell])
	return err
}

// completeCommandLine prints the completions for $COMP_LINE, which the shell sets when the user presses Tab. It
// returns false if the variable is not set.
func completeCommandLine(stdout io.Writer) (bool, error) {
	if os.Getenv("COMP_LINE") == "" {
		return false, nil
	}
	cmd, err := kongplete.Command(newParser(&commands{}))
	if err != nil {
		return false, err
	}
	cmd.Flags = cmd.Sub["serve"].GlobalFlags // Offer the server's flags even if "serve" is omitted.
	completer := complete.New("varve", cmd)
	completer.Out = stdout
	return completer.Complete(), nil
}
