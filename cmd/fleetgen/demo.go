package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/cmd/fleetgen/model"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/simulator/demo"
	"github.com/varvedb/varve/simulator/fleet"
)

type demoCommand struct {
	Listen  string   `default:"127.0.0.1:9433" env:"LISTEN" placeholder:"HOST:PORT" help:"Address at which Varve listens. Default: ${default}."`
	History bool     `default:"true" negatable:"" help:"Fill in the time since the start of last month, behind the live fleet."`
	Args    []string `arg:"" optional:"" help:"Further flags for Varve, after --."`
}

const demoTenant = "anonymous"

// demoRun is one run of the demo. Each starts over in a temporary directory, so that its incidents are current.
type demoRun struct {
	*demoCommand
	demo.Scenario
	out    io.Writer
	varve  string // The path of the binary.
	url    string
	dir    string
	bucket *bucket.Client
}

// Run serves the demo until ctx is canceled.
func (c *demoCommand) Run(ctx context.Context, stdout io.Writer) (err error) {
	d := &demoRun{demoCommand: c, Scenario: demo.Scenario{Start: time.Now()}, out: stdout, url: "http://" + c.Listen}
	if d.varve, err = findVarve(); err != nil {
		return err
	}
	if err := checkFree(c.Listen); err != nil {
		return err
	}
	if d.dir, err = os.MkdirTemp("", "varve-demo-"); err != nil {
		return err
	}
	defer os.RemoveAll(d.dir)
	// Varve finds its bucket here, because serve passes d.dir as --storage.path.
	if d.bucket, err = bucket.OpenDir(filepath.Join(d.dir, "bucket")); err != nil {
		return err
	}

	if err := os.WriteFile(d.organizationFile(), demo.Organization(), 0o600); err != nil {
		return err
	}

	debug.SetGCPercent(400) // The simulation allocates much and keeps little.
	err = d.run(ctx)
	if ctx.Err() != nil {
		return nil // Ctrl-C is the normal way to end the demo.
	}
	return err
}

func (d *demoRun) organizationFile() string { return filepath.Join(d.dir, "organization.yml") }

func findVarve() (string, error) {
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	path, err := exec.LookPath(filepath.Join(filepath.Dir(self), "varve"))
	if err != nil {
		return "", fmt.Errorf("the demo needs varve in the same directory as fleetgen: %w", err)
	}
	return path, nil
}

// checkFree keeps the demo from sending its samples to another Varve.
func checkFree(address string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return fmt.Errorf("%w; to use another address, set --listen or LISTEN, for example to 127.0.0.1:9533", err)
	}
	return listener.Close()
}

func (d *demoRun) run(ctx context.Context) error {
	fmt.Fprintln(d.out, "Simulating the last three hours of 128 GPUs...")
	if err := d.writeRecent(ctx); err != nil {
		return err
	}
	// Run has checked the address, but another process may have taken it during the simulation.
	if err := checkFree(d.Listen); err != nil {
		return err
	}

	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return d.serve(ctx) })
	if d.awaitReady(ctx) {
		fmt.Fprintf(d.out, demoWelcome, d.url, time.Since(d.Start).Seconds(), d.dir)
		group.Go(func() error { return d.sendLive(ctx) })
		group.Go(func() error { return d.monitor(ctx) })
		group.Go(func() error { return d.writeHistory(ctx) })
	}
	return group.Wait()
}

const demoWelcome = `
Varve is running at %s (after %.0f s). Some things to find out:

  Why did diffusion-xl-pretrain-tgjh7 slow down in the last two hours?
  Which job hangs, and which rack is overheating?
  Why did ada's last run of protein-finetune take longer than the one before?

Alerts go to a stand-in for Alertmanager, which keeps only silences. The data and varve.log are in %s,
which is deleted at the end. Press Ctrl-C to stop.

`

const demoComplete = `
The history is complete (after %.0f s). Now you can also find out:

  What did last week's failures cost, and which node should be drained?
  What does the team robotics owe for last month?
  Which team overspends its budget?

Open Capacity, or run: %s
`

// writeRecent writes the hours with the current incidents. If that was slow, it adds the samples since, because Varve
// would otherwise find all GPUs missing before the live samples have caught up.
func (d *demoRun) writeRecent(ctx context.Context) error {
	p := d.Recent()
	if err := demo.Write(ctx, d.bucket, demoTenant, p, model.Recorder(d.bucket, demoTenant)); err != nil {
		return err
	}
	// Round(0) selects the wall clock, because the monotonic clock stops while a laptop sleeps.
	for time.Since(p.To.Round(0)) > time.Minute {
		p.From = p.To
		p.To = time.Now()
		// Without a recorder, only the samples are written, and no results of the GPU model.
		if err := demo.Write(ctx, d.bucket, demoTenant, p, nil); err != nil {
			return err
		}
	}
	return nil
}

// serve runs Varve and a receiver of its alerts. It never returns nil, so the end of Varve ends the demo.
func (d *demoRun) serve(ctx context.Context) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	receiver := &http.Server{Handler: demo.NewAlertmanager(time.Now), ReadHeaderTimeout: time.Minute}
	defer receiver.Close()
	go func() { _ = receiver.Serve(listener) }()

	log, err := os.Create(filepath.Join(d.dir, "varve.log"))
	if err != nil {
		return err
	}
	defer log.Close()

	args := []string{
		"--storage.path=" + d.dir, "--web.listen-address=" + d.Listen,
		"--capacity.price=2.50", "--capacity.energy-price=0.12", "--capacity.organization-file=" + d.organizationFile(),
		"--query.lookback-delta=" + demo.Lookback.String(),
		"--rules.poll-interval=2s",
		"--bucket-store.sync-interval=2s",
	}
	namesAlertmanager := func(arg string) bool { return strings.HasPrefix(arg, "--alertmanager.url") }
	if !slices.ContainsFunc(d.Args, namesAlertmanager) {
		args = append(args, "--alertmanager.url=http://"+listener.Addr().String())
	}
	args = append(args, d.Args...)

	cmd := exec.CommandContext(ctx, d.varve, args...)
	cmd.Stderr = log
	if err := cmd.Start(); err != nil {
		return err
	}
	_ = cmd.Wait() // The state says how it ended.
	text, _ := os.ReadFile(log.Name())
	logTail := text[max(0, len(text)-2000):]
	return fmt.Errorf("varve has stopped (%s); its log ends with:\n%s", cmd.ProcessState, logTail)
}

// awaitReady returns false if ctx is canceled first.
func (d *demoRun) awaitReady(ctx context.Context) bool {
	for loop.Sleep(ctx, 100*time.Millisecond) == nil {
		if demo.IsReady(ctx, d.url) {
			return true
		}
	}
	return false
}

func (d *demoRun) sendLive(ctx context.Context) error {
	f, err := fleet.New(d.Config())
	if err != nil {
		return err
	}
	l := &load{
		cmd:   &loadCommand{URL: d.url + "/api/v1/write", Concurrency: 1, SamplesPerSend: 2000},
		fleet: f,
		mint:  d.Start.UnixMilli(),
		maxt:  math.MaxInt64,
		quiet: true,
	}
	if err := l.connect(); err != nil {
		return err
	}
	l.run(ctx)
	return nil
}

// monitor stores Varve's own metrics, for its Grafana dashboard.
func (d *demoRun) monitor(ctx context.Context) error {
	for loop.Sleep(ctx, 15*time.Second) == nil {
		if err := demo.Monitor(ctx, d.url, time.Now()); err != nil && ctx.Err() == nil {
			slog.Warn("failed to scrape Varve", "err", err)
		}
	}
	return nil
}

// writeHistory adds the time before the recent hours.
func (d *demoRun) writeHistory(ctx context.Context) error {
	if !d.History {
		return nil
	}
	debug.SetGCPercent(200) // All series of the history are in memory at once.
	if err := demo.WriteAll(ctx, d.bucket, demoTenant, d.Past(), d.recordWithProgress); err != nil {
		return err
	}
	if err := d.setBudgets(ctx); err != nil {
		slog.Warn("failed to set the budgets", "err", err) // For example, further flags may require a token.
	}
	// The recent hours were recorded as if nothing had come before. As after an import, Varve must compute them again,
	// or the first verdict would do so, and change bills that it has nothing to do with.
	seam := d.Recent().From
	samples := late.Samples{
		MinTime: seam.Add(-demo.Lookback).UnixMilli(), MaxTime: seam.UnixMilli(), Stored: time.Now().UnixMilli(),
	}
	if _, err := late.Add(ctx, d.bucket, demoTenant, late.Entries{Samples: []late.Samples{samples}}); err != nil {
		return err
	}
	fmt.Fprintf(d.out, demoComplete, time.Since(d.Start).Seconds(),
		cliutil.Command(d.varve, "capacity", "--range=last-week", "--url="+d.url))
	return nil
}

// setBudgets adds budgets to the organization file, once Varve has found the history in its bucket.
func (d *demoRun) setBudgets(ctx context.Context) error {
	for attemptsLeft := 30; ; attemptsLeft-- {
		if err := loop.Sleep(ctx, 3*time.Second); err != nil { // Longer than --bucket-store.sync-interval.
			return err
		}
		file, err := d.OrganizationWithBudgets(ctx, d.url)
		if err == nil {
			return os.WriteFile(d.organizationFile(), file, 0o600)
		}
		if attemptsLeft == 0 {
			return err
		}
	}
}

// recordWithProgress is model.Record, and shows how far into the period the stored results have advanced.
func (d *demoRun) recordWithProgress(ctx context.Context, p demo.Phase, in storage.Queryable, store demo.Store) error {
	fmt.Fprintf(d.out, "Filling in the history from %s...\n", cliutil.Day(p.From.UnixMilli()))
	progress := cliutil.NewProgress(d.out, time.Now)
	defer progress.End()
	done := int64(0)
	total := p.To.Sub(p.From).Milliseconds()
	return model.Record(ctx, p, in, func(ctx context.Context, m promql.Matrix) error {
		if len(m) > 0 && len(m[0].Floats) > 0 {
			done = max(done, m[0].Floats[0].T-p.From.UnixMilli())
			progress.Show(fmt.Sprintf("  %d%%", 100*done/total))
		}
		return store(ctx, m)
	})
}
