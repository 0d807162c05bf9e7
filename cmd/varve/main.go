// Command varve is a long-term metrics store for GPU fleets.
//
// This package holds the command tree, the flags and the wiring of components. It contains no storage or cluster logic.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"reflect"
	"syscall"
	"time"

	"github.com/alecthomas/kong"
	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/secret"
)

// cli is the command tree. Each command is a struct of flags with a Run method.
type cli struct {
	Serve    serveCmd    `cmd:"" default:"withargs" help:"Run the server (default)."`
	Query    queryCmd    `cmd:"" help:"Run a PromQL query on a server, or show its plan."`
	Capacity capacityCmd `cmd:"" help:"Report on the use, waste, cost, failures and future of a GPU fleet."`
	Import   importCmd   `cmd:"" help:"Import TSDB blocks from Prometheus, Thanos, Mimir or Cortex."`
	Export   exportCmd   `cmd:"" help:"Export samples as TSDB blocks, OpenMetrics text, or a Parquet or CSV table."`
	Bucket   bucketCmd   `cmd:"" help:"Examine the bucket."`
	Rules    rulesCmd    `cmd:"" help:"Check rules, and evaluate them over the past."`
	GPU      gpuCmd      `cmd:"" name:"gpu" help:"Examine and manage the GPU model."`
	Token    struct {
		Create tokenCreateCmd `cmd:"" help:"Create a token and add it to a credentials file."`
	} `cmd:"" help:"Manage access tokens."`
	Config struct {
		Check configCheckCmd `cmd:"" help:"Validate a configuration file."`
	} `cmd:"" help:"Work with configuration files."`
	Version    versionCmd    `cmd:"" help:"Print the version."`
	Completion completionCmd `cmd:"" help:"Print a shell completion script."`

	VersionFlag kong.VersionFlag `name:"version" help:"Print the version and exit."`
}

const description = `Varve is a long-term metrics store for GPU fleets.

Without arguments, it runs a complete store on 127.0.0.1:9433 and keeps its data in ./data. Run "varve serve --help"
for the server's flags.`

// env holds the context, output streams and clock that are passed to a command's Run method.
type env struct {
	ctx            context.Context
	stdout, stderr io.Writer
	now            func() time.Time
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(env{ctx, os.Stdout, os.Stderr, time.Now}, os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "varve:", err)
		os.Exit(1)
	}
}

func run(e env, args []string) error {
	if done, err := completeCommandLine(e.stdout); done || err != nil {
		return err
	}
	_, parsed, err := parse(args, e.stdout, e.stderr)
	if err == nil {
		err = parsed.Run(e)
	}
	if errors.Is(err, errExit) {
		return nil
	}
	return secret.NewRedactor(nil).Redact(err)
}

// errExit is returned by parse after it has handled --help or --version.
var errExit = errors.New("exit requested")

// parse parses a command line together with the configuration file that it names, and validates the server's flags.
func parse(args []string, stdout, stderr io.Writer) (*cli, *kong.Context, error) {
	var c cli
	exited := false
	options := []kong.Option{kong.Writers(stdout, stderr), kong.Exit(func(int) { exited = true })}
	file, err := readConfigFile(configFileArg(args))
	if err != nil {
		return nil, nil, err
	}
	parsed, err := newParser(&c, append(options, kong.Resolvers(file))...).Parse(args)
	if exited {
		return nil, nil, errExit
	}
	if err == nil && parsed.Command() == "serve" {
		err = c.Serve.complete(parsed.Flags(), file)
	}
	return &c, parsed, file.annotate(err)
}

func newParser(c *cli, options ...kong.Option) *kong.Kong {
	return kong.Must(c, append(options,
		kong.Name("varve"),
		kong.Description(description),
		kong.ConfigureHelp(kong.HelpOptions{Compact: true, WrapUpperBound: 120, FlagsLast: true}),
		kong.ValueFormatter(flagHelp),
		kong.Vars{"version": versionText()},
		kong.TypeMapper(reflect.TypeFor[time.Duration](), kong.MapperFunc(decodeDuration)),
	)...)
}

// flagHelp appends the default value to the help of a flag that has a placeholder. Kong omits it for such flags.
func flagHelp(v *kong.Value) string {
	if v.Flag != nil && v.Flag.PlaceHolder != "" && v.HasDefault {
		return v.Help + " Default: " + v.Default
	}
	return v.Help
}

func decodeDuration(ctx *kong.DecodeContext, target reflect.Value) error {
	var text string
	if err := ctx.Scan.PopValueInto("duration", &text); err != nil {
		return err
	}
	d, err := parseDuration(text)
	target.SetInt(int64(d))
	return err
}

// parseDuration accepts durations in Go's format and in Prometheus', which adds days, weeks and years.
func parseDuration(text string) (time.Duration, error) {
	if d, err := time.ParseDuration(text); err == nil {
		return d, nil
	}
	d, err := model.ParseDuration(text)
	if err != nil {
		return 0, fmt.Errorf("invalid duration %q: expected a value such as 90s, 2h or 1d", text)
	}
	return time.Duration(d), nil
}
