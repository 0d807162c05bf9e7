// Command fleetgen simulates a GPU fleet. It serves exporter endpoints for Prometheus to scrape and generates live or
// historical remote write load.
package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/alecthomas/kong"

	"github.com/varvedb/varve/simulator/fleet"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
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
	Demo  demoCommand  `cmd:"" help:"Run Varve with a simulated fleet, its incidents and its history."`
}

func run(ctx context.Context, args []string, stdout io.Writer) error {
	printedHelp := false
	var c commands
	parser := kong.Must(&c,
		kong.Name("fleetgen"),
		kong.Description("Simulate the metrics of a GPU fleet. "+
			"Samples depend only on the seed and flags, not on the start time."),
		kong.Vars{"failures": strings.Join(fleet.FailureKinds(), ", ")},
		kong.Writers(stdout, os.Stderr),
		// Kong calls this after printing help. Parsing then continues, and may return an error that must be ignored.
		kong.Exit(func(int) { printedHelp = true }),
		kong.ConfigureHelp(kong.HelpOptions{Compact: true}),
		kong.WithHyphenPrefixedParameters(true), // For --from -14d.
		kong.BindTo(ctx, (*context.Context)(nil)),
		kong.BindTo(stdout, (*io.Writer)(nil)),
	)
	if len(args) == 0 {
		args = []string{"--help"}
	}
	kctx, err := parser.Parse(args)
	if printedHelp {
		return nil
	}
	if err != nil {
		return err
	}
	return kctx.Run()
}
