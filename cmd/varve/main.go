// Command varve is a long-term metrics store for GPU fleets.
//
// This package holds the command tree, the server's flags and the wiring of its components. It contains no storage or
// cluster logic. Package client implements the other commands.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/alecthomas/kong"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/cmd/varve/client"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/secret"
)

// commands is the command tree. Each command is a struct of flags with a Run method.
type commands struct {
	Serve serveCmd `cmd:"" default:"withargs" help:"Run the server (default)."`
	client.Commands
	Config struct {
		Check configCheckCmd `cmd:"" help:"Validate a configuration file."`
	} `cmd:"" help:"Work with configuration files."`
	KubernetesZone kubernetesZoneCmd `cmd:"" help:"Write the zone of a Kubernetes node to a file, for --node.zone-file."`

	Version    versionCmd    `cmd:"" help:"Print the version."`
	Completion completionCmd `cmd:"" help:"Print a shell completion script."`
	Help       helpCmd       `cmd:"" help:"Describe a command."`

	VersionFlag kong.VersionFlag `name:"version" help:"Print the version and exit."`
}

const description = `Varve is a long-term metrics store for GPU fleets.

Without arguments, it runs a complete store on 127.0.0.1:9433 and keeps its data in ./data. Run "varve help serve"
for the server's flags.`

type helpCmd struct {
	Command []string `arg:"" optional:"" help:"The command, such as bucket ls."`
}

func (c *helpCmd) Run(e cli.Env) error { return run(e, append(c.Command, "--help")) }

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	env := cli.Env{Ctx: ctx, Stdout: cliutil.GuardTerminal(os.Stdout), Stderr: os.Stderr, Now: time.Now}
	if err := run(env, os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "varve:", cliutil.PrintableLines(err.Error()))
		os.Exit(1)
	}
}

func run(e cli.Env, args []string) error {
	if done, err := completeCommandLine(e.Stdout); done || err != nil {
		return err
	}
	err := parseAndRun(e, args)
	if errors.Is(err, errExit) {
		return nil
	}
	// Even without known secrets, a Redactor masks the credentials in URLs.
	return secret.NewRedactor(nil).Redact(err)
}

func parseAndRun(e cli.Env, args []string) error {
	_, parsed, err := parse(args, e.Stdout, e.Stderr)
	if err != nil {
		return err
	}
	return parsed.Run(e)
}

// errExit is returned by parse after it has handled --help or --version.
var errExit = errors.New("exit requested")

// parse parses a command line together with the configuration file that it names, and validates the server's flags.
func parse(args []string, stdout, stderr io.Writer) (*commands, *kong.Context, error) {
	path, err := configFileArg(args)
	if err != nil {
		return nil, nil, err
	}
	file, err := readConfigFile(path)
	if err != nil {
		return nil, nil, err
	}

	var c commands
	exited := false // Kong would otherwise end the process after --help or --version.
	parser := newParser(&c, kong.Writers(stdout, stderr), kong.Exit(func(int) { exited = true }), kong.Resolvers(file))
	parsed, err := parser.Parse(args)
	if exited {
		return nil, nil, errExit
	}
	if parseErr, ok := errors.AsType[*kong.ParseError](err); ok {
		err = withSuggestion(parseErr)
	}
	if err != nil {
		return &c, parsed, file.annotate(err)
	}

	if parsed.Command() == "serve" {
		err = c.Serve.complete(parsed.Flags(), file)
	}
	return &c, parsed, file.annotate(err)
}

func newParser(c *commands, options ...kong.Option) *kong.Kong {
	options = append(options, valueMappers()...)
	return kong.Must(c, append(options,
		kong.Name("varve"),
		kong.Description(description),
		kong.ConfigureHelp(kong.HelpOptions{Compact: true, WrapUpperBound: 120, FlagsLast: true}),
		kong.ValueFormatter(flagHelp),
		kong.Vars{"version": versionText()},
	)...)
}

// flagHelp appends the default value to the help of a flag that has a placeholder. Kong omits it for such flags.
func flagHelp(v *kong.Value) string {
	if v.Flag != nil && v.Flag.PlaceHolder != "" && v.HasDefault {
		return v.Help + " Default: " + v.Default
	}
	return v.Help
}
