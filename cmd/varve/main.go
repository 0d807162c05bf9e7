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
)

// cli is the command tree. Each command is a struct of flags with a Run method.
type cli struct {
	Serve  serveCmd  `cmd:"" default:"withargs" help:"Run the server (default)."`
	Import importCmd `cmd:"" help:"Import TSDB blocks from Prometheus, Thanos, Mimir or Cortex."`
	Export exportCmd `cmd:"" help:"Export samples as TSDB blocks or OpenMetrics text."`
	Bucket bucketCmd `cmd:"" help:"Examine the bucket."`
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

// env holds the context and output streams that are passed to a command's Run method.
type env struct {
	ctx            context.Context
	stdout, stderr io.Writer
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx, os.Args[1:], os.Stdout, os.Stderr); err != nil {
		fmt.Fprintln(os.Stderr, "varve:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	if done, err := completeCommandLine(stdout); done || err != nil {
		return err
	}
	_, parsed, err := parse(args, stdout, stderr)
	if err == nil {
		err = parsed.Run(env{ctx, stdout, stderr})
	}
	if errors.Is(err, errExit) {
		return nil
	}
	return err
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

// decodeDuration accepts durations in Go's format and in Prometheus', which adds days, weeks and years.
func decodeDuration(ctx *kong.DecodeContext, target reflect.Value) error {
	var text string
	if err := ctx.Scan.PopValueInto("duration", &text); err != nil {
		return err
	}
	d, err := time.ParseDuration(text)
	if err != nil {
		promDuration, err := model.ParseDuration(text)
		if err != nil {
			return fmt.Errorf("invalid duration %q: expected a value such as 90s, 2h or 1d", text)
		}
		d = time.Duration(promDuration)
	}
	target.SetInt(int64(d))
	return nil
}
