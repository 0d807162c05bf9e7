package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/loop"
)

type ageCommand struct {
	Dir         string `required:"" type:"path" help:"Directory for the histories, which are reused. They have the format of the first store that has used it."`
	Days        int    `default:"1095" help:"Days of history before today."`
	Corrections int    `default:"288" help:"Corrections of the GPU model in a day."`

	Site siteSize `embed:""`

	Steps []string      `enum:"status,labels,busy,present,day,year" default:"status,labels,busy,present,day,year" help:"Requests to measure after the start, always in this order: ${enum}."`
	Idle  time.Duration `default:"12m" help:"How long to measure the stores without requests, after the steps. Queriers release old days after about 11m. 0 skips this."`

	GenerateOnly bool `help:"Only create the history."`
}

// minSiteMetrics is the number of metrics of a GPU, which the model and presentQuery need.
const minSiteMetrics = 25

// Validate is called by the flag parser.
func (c *ageCommand) Validate() error {
	if c.Days < 1 {
		return errors.New("--days must be positive")
	}
	if c.Site.Metrics < minSiteMetrics {
		return fmt.Errorf("--metrics must be at least %d", minSiteMetrics)
	}
	shards := c.Site.Shards
	if isPowerOfTwo := shards > 0 && shards&(shards-1) == 0; !isPowerOfTwo || shards > encoding.MaxShards {
		return fmt.Errorf("--shards must be a power of two from 1 to %d", encoding.MaxShards)
	}
	const rangesPerDay = int(dayLength / ingesterBlockDuration)
	const minutesPerDay = int(dayLength / time.Minute)
	fitsRanges := c.Corrections > 0 && c.Corrections%rangesPerDay == 0 && minutesPerDay%c.Corrections == 0
	if c.Corrections != 0 && !fitsRanges {
		return fmt.Errorf("--corrections must be 0, or a multiple of %d that divides %d", rangesPerDay, minutesPerDay)
	}
	if c.Idle < 0 {
		return errors.New("--idle must not be negative")
	}
	return nil
}

// Run starts each store on the same history and measures its steps. Then all stores are idle together.
func (c *ageCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	h, err := c.open(ctx, targets[0])
	if err != nil {
		return fmt.Errorf("generate history: %w", err)
	}
	fmt.Fprintf(stdout, "\n%d days of %d metrics in %d shards, with %d corrections a day: %d manifests of %.0f MiB, "+
		"%d commits, %d objects.\n", c.Days, c.Site.Metrics, c.Site.Shards, c.Corrections, h.Manifests,
		mebibytes(h.ManifestBytes), h.Version.Number, len(h.Objects))
	if c.GenerateOnly {
		return nil
	}

	results := newTable("Store", "Process", "Step", "Live heap, MiB", "Peak RSS, MiB", "CPU, s", "Wall, s",
		"Manifest GETs", "Other GETs", "LISTs", "Received, MiB", "Block writes")
	defer func() { results.write(stdout) }() // Keep what was measured before a failure.
	return withTempDir(func(dir string) error {
		var runs []*ageRun
		for i, t := range targets {
			bucket, err := startHistoryBucket(h)
			if err != nil {
				return err
			}
			defer bucket.server.Close()
			r := &ageRun{ageCommand: c, bucket: bucket, results: &results, skew: time.Until(present())}
			if err := r.start(ctx, t, filepath.Join(dir, fmt.Sprint(i))); err != nil {
				return err
			}
			defer r.kill()
			if err := r.measureSteps(ctx); err != nil {
				return fmt.Errorf("%s: %w", t.name, err)
			}
			runs = append(runs, r)
		}
		if err := c.measureIdle(ctx, runs); err != nil {
			return err
		}
		for _, r := range runs {
			if err := r.checkLogs(); err != nil {
				return err
			}
		}
		return nil
	})
}

func (c *ageCommand) open(ctx context.Context, t *target) (*repeatedHistory, error) {
	if err := os.MkdirAll(c.Dir, 0o777); err != nil {
		return nil, err
	}
	name := filepath.Join(c.Dir, fmt.Sprintf("%d-metrics-%d-shards", c.Site.Metrics, c.Site.Shards))
	s, err := openSeed(ctx, t, name+"-seed", c.Site)
	if err != nil {
		return nil, err
	}
	dir := fmt.Sprintf("%s-%d-days-%d-corrections", name, c.Days, c.Corrections)
	return openHistory(ctx, s, dir, c.Days, c.Corrections)
}

// ageRun is a store on its own view of a history.
type ageRun struct {
	*ageCommand
	*store
	bucket  *historyBucket
	skew    time.Duration // Of the store's clock.
	results *table
}

// start starts the store, with an access key for each process.
func (r *ageRun) start(ctx context.Context, t *target, dir string) (err error) {
	configured := *t
	configured.Files = map[string]string{}
	maps.Copy(configured.Files, t.Files)
	for _, spec := range t.Processes {
		for i := range max(1, spec.Replicas) {
			name := fmt.Sprint(spec.Name, "-", i+1)
			configured.Files[name+".s3.yaml"] = r.bucket.config(name)
		}
	}
	r.store, err = startStore(ctx, &configured, dir, "--objstore.config-file={{dir}}/{{name}}.s3.yaml",
		fmt.Sprint("--clock-skew=", r.skew), retentionFlag, "--gpu.model=true", "--shutdown-delay=0s")
	return err
}

// withRole returns the first process that has only the given role, or else the one that serves queries.
func (r *ageRun) withRole(role string) *process {
	i := slices.IndexFunc(r.processes, func(p *process) bool { return p.spec.Name == role })
	if i < 0 {
		i = slices.IndexFunc(r.processes, func(p *process) bool { return p.url == r.queryURL })
	}
	return r.processes[i]
}

// ageStep is a request to the process with a role.
type ageStep struct {
	name, title string
	role        string
	// restart is set if the step would load what the next ones are to load, so the process is restarted after it.
	// The step is skipped if the process has other roles, whose start would be measured instead.
	restart bool
	send    func(context.Context, *process) error // Nil for busy; see measureStep.
}

func (r *ageRun) measureSteps(ctx context.Context) error {
	if err := r.measureStart(ctx); err != nil {
		return fmt.Errorf("start: %w", err)
	}
	for _, step := range []ageStep{
		{name: "status", title: "Status page", role: "querier", restart: true, send: r.loadStatusPage},
		{name: "labels", title: "Metric names, no times", role: "querier", restart: true, send: r.listMetrics},
		{name: "busy", title: "Present, while a year loads", role: "querier", restart: true},
		{name: "present", title: "Present", role: "querier", send: r.queryPresent},
		{name: "present", title: "Present, by a rule", role: "ruler", send: r.evaluateRule},
		{name: "day", title: "An old day", role: "querier", send: r.queryOldDay},
		{name: "year", title: "A year", role: "querier", send: r.queryYear},
	} {
		p := r.withRole(step.role)
		if !slices.Contains(r.Steps, step.name) || (step.restart && p.spec.Name != step.role) {
			continue
		}
		slog.Info("measuring", "store", r.name, "step", step.title)
		if err := r.measureStep(ctx, step, p); err != nil {
			return fmt.Errorf("%s: %w", step.title, err)
		}
	}
	return nil
}

func (r *ageRun) measureStep(ctx context.Context, step ageStep, p *process) error {
	before, err := r.begin()
	if err != nil {
		return err
	}
	record := func() error { return r.record(ctx, step.title, before, p) }
	if step.name == "busy" {
		err = r.queryPresentWhileLoading(ctx, p, record)
	} else if err = step.send(ctx, p); err == nil {
		err = record()
	}
	if err != nil || !step.restart {
		return err
	}
	if err := r.checkLogs(); err != nil { // The successor overwrites the log.
		return err
	}
	if err := r.restartSome(ctx, func(other *process) bool { return other == p }); err != nil {
		return err
	}
	return r.waitIdle(ctx, 200*time.Millisecond)
}

// measureStart measures all processes from their launch until the compactor has made its first pass.
func (r *ageRun) measureStart(ctx context.Context) error {
	compactor := r.withRole("compactor")
	// The pass has ended once the compactor has read all manifests and listed all objects.
	history := r.bucket.history
	err := poll(ctx, 200*time.Millisecond, func() (bool, error) {
		n := r.bucket.requestsOf(compactor.name)
		hasReadAll := n.manifestGets >= history.Manifests && n.lists > len(history.Objects)/pageSize
		return hasReadAll, errors.Join(compactor.checkAlive(), r.checkLogs())
	})
	if err != nil {
		return err
	}
	if err := r.waitIdle(ctx, time.Second); err != nil {
		return err
	}
	launch := reading{time: present().Add(-r.skew)}
	if err := r.record(ctx, "Start", launch, r.processes...); err != nil {
		return err
	}
	if r.bucket.requestsOf(compactor.name).blockWrites > 0 {
		return fmt.Errorf("the compactor has found work in the history\n%s", compactor.tail())
	}
	return nil
}

// measureIdle sends no requests but the scrapes of one node, which keep the GPU model running.
func (c *ageCommand) measureIdle(ctx context.Context, runs []*ageRun) error {
	if c.Idle == 0 {
		return nil
	}
	slog.Info("measuring", "step", "Idle")
	before := make([]reading, len(runs))
	group, groupCtx := errgroup.WithContext(ctx)
	for i, r := range runs {
		group.Go(func() (err error) {
			if before[i], err = r.begin(); err != nil {
				return err
			}
			return r.sendScrapes(groupCtx)
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	for i, r := range runs {
		if err := r.record(ctx, fmt.Sprint("Idle for ", c.Idle), before[i], r.processes...); err != nil {
			return err
		}
	}
	return nil
}

// sendScrapes sends the GPU metrics of a node in real time, for as long as the store is to be idle.
func (r *ageRun) sendScrapes(ctx context.Context) error {
	start := time.Now().Add(r.skew)
	node, err := scrape(plainFleet(1, scrapeInterval), 0, start.UnixMilli(), start.Add(r.Idle).UnixMilli())
	if err != nil {
		return err
	}
	for elapsed := time.Duration(0); elapsed < r.Idle; elapsed += scrapeInterval {
		if err := loop.Sleep(ctx, min(scrapeInterval, r.Idle-elapsed)); err != nil {
			return err
		}
		from := start.Add(elapsed)
		scraped := realdata.Between(node, from.UnixMilli(), from.Add(scrapeInterval).UnixMilli())
		if err := r.writeSeries(ctx, scraped); err != nil {
			return err
		}
	}
	return nil
}

// reading is what the processes of a store had used at some time, by their names.
type reading struct {
	time     time.Time
	usage    map[string]processUsage
	requests map[string]bucketRequests
}

func (r *ageRun) read() (reading, error) {
	now := reading{time: time.Now(), usage: map[string]processUsage{}, requests: map[string]bucketRequests{}}
	u, err := r.usage()
	if err != nil {
		return now, err
	}
	for i, p := range r.processes {
		now.usage[p.name] = u.byProcess[i]
		now.requests[p.name] = r.bucket.requestsOf(p.name)
	}
	return now, nil
}

// begin starts a measurement, which record ends.
func (r *ageRun) begin() (reading, error) {
	if err := r.resetPeakRSS(); err != nil {
		return reading{}, err
	}
	return r.read()
}

// record adds a row for each process, with what it has used since before and what it holds now.
func (r *ageRun) record(ctx context.Context, title string, before reading, processes ...*process) error {
	after, err := r.read()
	if err != nil {
		return err
	}
	for _, p := range processes {
		heap, err := p.liveHeap(ctx)
		if err != nil {
			return err
		}
		cpu := after.usage[p.name].cpu - before.usage[p.name].cpu
		n := after.requests[p.name].minus(before.requests[p.name])
		r.results.add(r.name, p.spec.Name, title, mebibytes(heap), mebibytes(after.usage[p.name].peakRSS),
			cpu.Seconds(), after.time.Sub(before.time).Seconds(),
			n.manifestGets, n.otherGets, n.lists, mebibytes(n.bytes), n.blockWrites)
	}
	return nil
}

func mebibytes(bytes int64) float64 { return float64(bytes) / (1 << 20) }

var heapAlloc = regexp.MustCompile(`\n# HeapAlloc = (\d+)`)

// liveHeap returns the size of the heap of a Varve process after garbage collection.
func (p *process) liveHeap(ctx context.Context) (int64, error) {
	var profile []byte
	for range 2 { // A sync.Pool keeps its contents through one collection.
		var err error
		if profile, err = get(ctx, p.url+"/debug/pprof/heap?gc=1&debug=1"); err != nil {
			return 0, err
		}
	}
	match := heapAlloc.FindSubmatch(profile)
	if match == nil {
		return 0, fmt.Errorf("the heap profile of %s has no HeapAlloc", p.name)
	}
	return strconv.ParseInt(string(match[1]), 10, 64)
}

// checkLogs fails if a process has logged an error, because it may then have skipped work.
func (r *ageRun) checkLogs() error {
	for _, p := range r.processes {
		log, err := os.ReadFile(p.logPath)
		if err != nil {
			return err
		}
		for line := range strings.Lines(string(log)) {
			if strings.Contains(line, "level=ERROR") {
				return fmt.Errorf("%s has logged an error: %s", p.name, line)
			}
		}
	}
	return nil
}
