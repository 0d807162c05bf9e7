package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/simulator/fleet"
)

// measureHead takes a store through the life of a head: it fills it, restarts it twice, and has it cut.
func (r *runner) measureHead(ctx context.Context, stride int) error {
	steps := []func(context.Context) error{r.measureWrites}
	if stride > 1 {
		steps = append(steps, func(ctx context.Context) error { return r.fastForward(ctx, stride) })
	}
	steps = append(steps, r.fillHead, r.checkStored, r.measureQueries)
	if r.stream.site != nil {
		steps = append(steps, r.checkReplica)
	}
	steps = append(steps, r.measureFullHead, r.measureRestarts)
	if r.Load.Duration == blockDue {
		steps = append(steps, r.measureCut)
	}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return r.finish()
}

// measureOnlyQueries fills a head and queries it. It counts no samples, so the store may keep only one replica.
func (r *runner) measureOnlyQueries(ctx context.Context) error {
	if err := r.stream.sendUntil(ctx, r.stream.rounds(r.Load.Duration)); err != nil {
		return err
	}
	if r.store.Kind == victoriaMetricsKind {
		if err := r.store.flush(ctx); err != nil {
			return err
		}
	}
	if err := r.waitForBackground(ctx); err != nil {
		return err
	}
	return r.measureQueries(ctx)
}

// restartRounds is the number of rounds that measureRestarts sends.
const restartRounds = 3

// With a stride, only the ends of a head are sent scrape by scrape: enough of its start to measure the CPU time per
// sample, and of its end to fill the WAL that a restart replays.
const beforeStrides, afterStrides = 2 * time.Minute, 15 * time.Minute

// fastForward sends most of a head with several scrapes in each request, which spares both sides the work on labels.
func (r *runner) fastForward(ctx context.Context, stride int) error {
	r.stream.stride = stride
	defer func() { r.stream.stride = 1 }()
	start := time.Now()
	_, err := r.writeAndQuery(ctx, r.Load.Duration-afterStrides, false)
	r.record("Fast-forward, minutes", time.Since(start).Minutes())
	return err
}

// fillHead sends samples beside the dashboards' queries, and stops so that no block is due during the restarts.
func (r *runner) fillHead(ctx context.Context) error {
	first := r.stream.round
	cpu, err := r.writeAndQuery(ctx, r.Load.Duration-restartRounds*r.Load.Interval, false)
	if err != nil {
		return err
	}
	r.record("Active series", float64(r.stream.series()))
	if samples := r.stream.series() * (r.stream.round - first); samples > 0 {
		r.record("CPU per sample with queries, µs", 1e6*cpu.Seconds()/float64(samples))
		r.record("Failed queries while the head fills", float64(r.panels.failed))
	}
	return nil
}

// waitForBackground waits for work such as a head checkpoint, which lags behind the samples in compressed time.
func (r *runner) waitForBackground(ctx context.Context) error {
	return r.store.waitIdle(ctx, max(r.Settle, 100*time.Millisecond))
}

// measureFullHead records what the store holds before any restart or cut.
func (r *runner) measureFullHead(ctx context.Context) error {
	if r.store.Kind == victoriaMetricsKind {
		if err := r.store.waitOnDisk(ctx); err != nil {
			return err
		}
	}
	if err := r.waitForBackground(ctx); err != nil {
		return err
	}
	disk, err := diskUsage(r.store.dataDir())
	if err != nil {
		return err
	}
	r.record("Disk per sample before the cut, B", float64(disk)/float64(r.stream.series()*r.stream.round))
	r.recordMemory("Peak anonymous memory before the restarts", r.store.memory.peak())
	if distributors := r.store.processesOf("distributor"); len(distributors) > 0 {
		heap, err := distributors[0].liveHeap(ctx) // The first one receives all writes.
		if err != nil {
			return err
		}
		r.recordMemory("Distributor's live heap", heap)
	}
	return nil
}

// measureRestarts stops the store right after it has acknowledged a round, with SIGKILL and then with SIGTERM.
func (r *runner) measureRestarts(ctx context.Context) error {
	if err := r.stream.sendUntil(ctx, r.stream.round+1); err != nil {
		return err
	}
	if err := r.measureRestart(ctx, "SIGKILL", r.kill); err != nil {
		return err
	}
	return r.measureRestart(ctx, "SIGTERM", r.store.stop)
}

// measureRestart includes the first round after the start, which finds all caches empty.
func (r *runner) measureRestart(ctx context.Context, signal string, stop func() error) error {
	if err := r.keepingSamples(ctx, signal, func() error { return r.restart(ctx, signal, stop) }); err != nil {
		return err
	}
	u, err := r.store.during(func() error { return r.stream.sendUntil(ctx, r.stream.round+1) })
	if err != nil {
		return err
	}
	r.recordPerMillion("Restart after "+signal+", s", r.downtime)
	r.recordPerMillion("First scrape after "+signal+", CPU s", u.cpu)
	return nil
}

// measureCut sends the round that makes a block due. Scrapes and queries then go on in real time until Varve has
// uploaded the block, because they add to the peak of memory. Their usual CPU time is subtracted.
func (r *runner) measureCut(ctx context.Context) error {
	if err := r.waitForBackground(ctx); err != nil {
		return err
	}
	r.panels = attempts{}
	first := r.stream.round
	cutsBlock := r.store.Kind == varveKind
	var cpu time.Duration
	err := r.keepingSamples(ctx, "the cut", func() (err error) {
		cpu, err = r.writeAndQuery(ctx, blockDue+r.Load.Interval, cutsBlock)
		return err
	})
	if err != nil {
		return err
	}
	if cutsBlock {
		rounds, refreshes := r.stream.round-first, len(r.panels.latencies)/len(r.queries)
		usual := time.Duration(rounds)*r.roundCPU + time.Duration(refreshes)*r.queryCPU
		r.record("Cut and upload with scrapes and queries, CPU s", cpu.Seconds())
		r.recordPerMillion("Cut and upload, CPU s", cpu-usual)
		r.record("Failed queries during the cut", float64(r.panels.failed))
	}
	return r.checkStored(ctx)
}

func (r *runner) recordPerMillion(title string, d time.Duration) {
	r.record(title+" per million active series", 1e6*d.Seconds()/float64(r.stream.series()))
}

// sampleQueries read values and timestamps, whereas stream.missing only counts samples. They select each replica by its
// label, because Varve would otherwise deduplicate the pair.
func sampleQueries() (queries []query) {
	for _, replica := range haPair {
		matcher := fmt.Sprintf("%s=%q", fleet.ReplicaLabel, replica)
		oneGPU := fmt.Sprintf(`{__name__=~"DCGM_FI_.+", Hostname="$node", gpu="0", %s}[$__range]`, matcher)
		allGPUs := fmt.Sprintf("sum(sum_over_time(%s{%s}[$__range]))", checkedMetric, matcher)
		queries = append(queries,
			query{Name: "all samples of a GPU from " + replica, Kind: "stat", Query: oneGPU},
			query{Name: "sum of all temperatures from " + replica, Kind: "stat", Query: allGPUs})
	}
	return queries
}

// keepingSamples runs a step, and checks that the store returns the same samples after it as before. A loss or a change
// is an error in Varve. Other stores promise less, so the report only notes how they differ.
func (r *runner) keepingSamples(ctx context.Context, event string, step func() error) error {
	d := r.stream.dashboard(r.stream.round)
	d.length = d.end.Sub(time.UnixMilli(r.stream.start))
	answers := map[string]*checker{}
	before, err := r.compareSamples(ctx, d, answers)
	if err != nil {
		return err
	}
	if err := step(); err != nil {
		return err
	}
	after, err := r.compareSamples(ctx, d, answers)
	if err != nil {
		return err
	}

	differences := strings.Join(slices.Concat(before, after), "; ")
	switch isVarve := r.store.Kind == varveKind; {
	case isVarve && r.lost != 0:
		return fmt.Errorf("after %s, the store lacks %d acknowledged samples of %s", event, r.lost, checkedMetric)
	case isVarve && differences != "":
		return fmt.Errorf("after %s, %s", event, differences)
	case differences != "":
		r.report.notes = append(r.report.notes, fmt.Sprintf("After %s, %s", event, differences))
	}
	return nil
}

// compareSamples describes how the results of sampleQueries differ from the first answers, which it keeps by name.
func (r *runner) compareSamples(ctx context.Context, d dashboard, answers map[string]*checker) ([]string, error) {
	var differences []string
	for _, q := range sampleQueries() {
		body, err := r.store.query(ctx, q.bind(d))
		if err != nil {
			return nil, fmt.Errorf("query %q: %w", q.Name, err)
		}
		if answers[q.Name] == nil {
			answers[q.Name] = &checker{}
		}
		notes, err := answers[q.Name].check(r.store.target, body)
		if err != nil {
			return nil, fmt.Errorf("query %q: %w", q.Name, err)
		}
		for _, note := range notes {
			differences = append(differences, q.Name+": "+note)
		}
	}
	return differences, nil
}
