// Command fleetgen simulates a GPU fleet. It serves exporter endpoints for Prometheus to scrape and generates live or
// historical remote write load.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/alecthomas/kong"

	"github.com/varvedb/varve/benchmarks/fleet"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	slog.SetDefault(slog.New(slog.NewTextHandler(os.Stderr, nil)))
	if err := run(ctx, os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "fleetgen:", err)
		os.Exit(1)
	}
}

type commands struct {
	Serve serveCommand `cmd:"" help:"Serve all exporter endpoints and service discovery on one port."`
	Load  loadCommand  `cmd:"" help:"Send historical or live samples by remote write."`
	Demo  demoCommand  `cmd:"" help:"Generate the data of 'make demo'."`
}

// errHelp is the panic value that makes run return, rather than exit the process, after kong prints the help text.
var errHelp = errors.New("help was printed")

func run(ctx context.Context, args []string, stdout io.Writer) (err error) {
	defer func() {
		if p := recover(); p != nil {
			if p != errHelp { //nolint:errorlint // The panic value is never wrapped.
				panic(p)
			}
			err = nil
		}
	}()
	var c commands
	parser, err := kong.New(&c,
		kong.Name("fleetgen"),
		kong.Description("Simulate the metrics of a GPU fleet. "+
			"Samples depend only on the seed and flags, not on the start time."),
		kong.Vars{"failures": strings.Join(fleet.FailureKinds(), ", ")},
		kong.Writers(stdout, os.Stderr),
		kong.Exit(func(int) { panic(errHelp) }),
		kong.ConfigureHelp(kong.HelpOptions{Compact: true}),
		kong.BindTo(ctx, (*context.Context)(nil)),
		kong.BindTo(stdout, (*io.Writer)(nil)),
	)
	if err != nil {
		return fmt.Errorf("create flag parser: %w", err)
	}
	if len(args) == 0 {
		args = []string{"--help"}
	}
	kctx, err := parser.Parse(joinTimeFlags(args))
	if err != nil {
		return err
	}
	return kctx.Run()
}

// joinTimeFlags rewrites "--from -14d" as "--from=-14d", because kong would parse -14d as a flag.
func joinTimeFlags(args []string) []string {
	var out []string
	for i := 0; i < len(args); i++ {
		switch a := args[i]; {
		case (a == "--from" || a == "--to") && i+1 < len(args):
			out = append(out, a+"="+args[i+1])
			i++
		default:
			out = append(out, a)
		}
	}
	return out
}
