package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/rulefmt"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/tenant"
)

type rulesFlags struct {
	Target      string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Varve target file."`
	Peer        string            `name:"peer" default:"benchmarks/targets/victoria-metrics.yaml" help:"VictoriaMetrics target file."`
	Bin         map[string]string `name:"bin" help:"Override a target's binary: name=path. The name vmalert is also accepted."`
	Stores      []string          `name:"stores" enum:"varve,vmalert" default:"varve,vmalert" help:"What to measure: ${enum}."`
	GPUs        int               `name:"gpus" default:"10000" help:"GPUs, rounded up to a multiple of 80."`
	Evaluations int               `name:"evaluations" default:"3" help:"Evaluations to measure."`
	Interval    time.Duration     `name:"interval" default:"1m" help:"Time between evaluations. Results are converted to one evaluation a minute."`
	CPUProfile  string            `name:"cpu-profile" help:"File in which to save a CPU profile of Varve's evaluations."`
}

// The samples are written in advance, so that the measured period contains nothing but evaluations. The history covers
// the longest range of a rule, and the run must end within the future.
const rulesHistory, rulesFuture = 25 * time.Minute, 20 * time.Minute

// rulesClusters is the number of clusters. They are copies of one, because simulating all would dominate the run.
const rulesClusters = 10

// rulesSystem is a store and whatever evaluates its rules.
type rulesSystem struct {
	store      *instance
	processes  []*process
	metricsURL string
	warmUp     int // Evaluations to discard.
	// These name the counters of finished evaluations and of failures.
	evaluations string
	failures    []string
}

// benchmarkRules measures the CPU time of the GPU model and its alerts.
func benchmarkRules(ctx context.Context, f rulesFlags, stdout io.Writer) error {
	m := machine()
	fmt.Fprintf(stdout, "%d × %s. %d GPUs, %d evaluations.\n\n", m.CPUs, m.CPU, f.gpus(), f.Evaluations)
	fmt.Fprintf(stdout, "| | CPU per evaluation, s | Cores at 1m | Peak RSS, MB | Series per GPU | Active alerts |\n")
	fmt.Fprintf(stdout, "| --- |%s\n", strings.Repeat(" ---: |", 5))
	for _, name := range f.Stores {
		err := withTempDir(func(dir string) (err error) {
			s, start := &rulesSystem{}, f.startVarve
			if name == "vmalert" {
				start = f.startVMAlert
			}
			defer func() {
				for _, p := range slices.Backward(s.processes) {
					p.kill() // The data is not needed.
				}
			}()
			end := time.Now().Add(rulesFuture)
			if err := start(ctx, s, dir, end); err != nil {
				return err
			}
			return f.measure(ctx, s, name, end, stdout)
		})
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func (f *rulesFlags) gpus() int { return 8 * rulesClusters * f.clusterNodes() }

func (f *rulesFlags) clusterNodes() int { return (f.GPUs + 8*rulesClusters - 1) / (8 * rulesClusters) }

func (f *rulesFlags) startVarve(ctx context.Context, s *rulesSystem, dir string, end time.Time) (err error) {
	// The ruler does not poll for tenants, so it neither evaluates during the writes nor backfills the history.
	own := filepath.Join(dir, "rules", tenant.Default)
	if err := os.MkdirAll(own, 0o777); err != nil {
		return err
	}
	s.store, err = startInDir(ctx, yearFlags{Target: f.Target, Bin: f.Bin, Dir: dir}, "--gpu.model",
		"--rules.dir="+filepath.Dir(own), "--rules.poll-interval=1h", "--limits.creation-grace-period=1h",
		fmt.Sprint("--rules.evaluation-interval=", f.Interval))
	if err != nil {
		return err
	}
	s.processes, s.metricsURL, s.warmUp = []*process{s.store.process}, s.store.target.History.MetricsURL, 1
	s.evaluations, s.failures = "varve_ruler_evaluations_total", []string{"varve_ruler_rule_failures_total"}
	if err := f.writeFleet(ctx, s.store, end); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(own, "none.yml"), nil, 0o666) // This makes the tenant known.
}

func (f *rulesFlags) startVMAlert(ctx context.Context, s *rulesSystem, dir string, end time.Time) (err error) {
	if s.store, err = startInDir(ctx, yearFlags{Target: f.Peer, Bin: f.Bin, Dir: dir}); err != nil {
		return err
	}
	s.processes = []*process{s.store.process}
	if err := f.writeFleet(ctx, s.store, end); err != nil {
		return err
	}
	// Finish the merges that the burst of samples has caused, so that they do not count as evaluation.
	if err := mergePeer(ctx, corpusFlags{IdlePeriod: 2 * time.Second}, s.store); err != nil {
		return err
	}
	content, err := plainRules()
	ports, err2 := freePorts()
	dir = filepath.Join(dir, "vmalert")
	err = errors.Join(err, err2, os.Mkdir(dir, 0o777), os.WriteFile(filepath.Join(dir, "rules.yml"), content, 0o666))
	if err != nil {
		return err
	}
	address, store := fmt.Sprint("127.0.0.1:", ports[0]), s.store.target.QueryURL
	t := &target{Name: "vmalert", Binary: "vmalert", ReadyURL: "http://" + address + "/health", Args: []string{
		"--httpListenAddr=" + address, "--rule=rules.yml", "--datasource.url=" + store, "--remoteWrite.url=" + store,
		"--remoteWrite.maxQueueSize=1000000", "--notifier.blackhole", "--group.maxStartDelay=1s",
		fmt.Sprint("--evaluationInterval=", f.Interval),
	}}
	if binary := f.Bin[t.Name]; binary != "" {
		if t.Binary, err = filepath.Abs(binary); err != nil {
			return err
		}
	}
	p, err := startProcess(ctx, t, dir, "", time.Minute)
	if err != nil {
		return err
	}
	s.processes, s.metricsURL = append(s.processes, p), "http://"+address+"/metrics"
	s.warmUp = 4 // A rule may see the result of another only in the next evaluation.
	s.evaluations = "vmalert_iteration_duration_seconds_count"
	s.failures = []string{"vmalert_execution_errors_total", "vmalert_remotewrite_dropped_rows_total"}
	return nil
}

// writeFleet sends the default fields of dcgm-exporter under the GPU Operator, up to the given time.
func (f *rulesFlags) writeFleet(ctx context.Context, p *instance, end time.Time) error {
	cfg := fleet.DefaultConfig()
	cfg.Nodes, cfg.Convention = f.clusterNodes(), fleet.Operator
	cfg.ScrapeInterval, cfg.Cooling, cfg.Training, cfg.VLLM = scrapeInterval, false, false, false
	fl, err := fleet.New(cfg)
	if err != nil {
		return err
	}
	set := scrape(fl, end.Add(-rulesFuture-rulesHistory).UnixMilli(), end.UnixMilli())
	for i := range rulesClusters {
		clones := slices.Clone(set)
		for k, s := range set {
			clones[k].Labels = labels.NewBuilder(cloneLabels(s.Labels, i)).Set("cluster", fmt.Sprint("c", i)).Labels()
		}
		if err := sendSeries(ctx, p, clones); err != nil {
			return err
		}
	}
	return nil
}

// plainRules returns the built-in rules for dcgm-exporter as one group that needs no Go code. The source rules keep the
// GPU's labels and record the model's series directly. Nothing tracks the inventory or the health of GPUs.
func plainRules() ([]byte, error) {
	const ids = "cluster, rack, node, gpu, UUID"
	share := `label_replace(group by (` + ids + `, namespace, pod) (varve:gpu_owner{pod!=""}),
		"workload", "$1", "pod", "(.+?)(?:-worker)?(?:-\\d+)?")`
	workloads := []rulefmt.Rule{
		{Record: "varve:gpu_workload_share_ratio", Expr: share},
		{Record: "varve:gpu_workload_busy_ratio", Expr: "varve:gpu_utilization_ratio"},
		{Record: "varve:gpu_workload_power_watts", Expr: "varve:gpu_power_watts"},
	}
	for i := range workloads[1:] {
		workloads[i+1].Expr = workloads[0].Record + " * on (" + ids + ") group_left () " + workloads[i+1].Expr
	}
	group := rulefmt.RuleGroup{Name: gpu.GroupName}
	relabel := strings.NewReplacer("by (UUID, uuid", "by ("+ids, "by (UUID", "by ("+ids, "uuid", "UUID")
	for _, name := range []string{"dcgm.yml", "kubernetes.yml", "slurm.yml", "alerts.yml"} {
		var file rulefmt.RuleGroups
		content, err := fs.ReadFile(gpu.Files(), name)
		if err = errors.Join(err, yaml.Unmarshal(content, &file)); err != nil {
			return nil, err
		}
		for _, g := range file.Groups {
			for _, r := range g.Rules {
				r.Record, r.Expr = strings.Replace(r.Record, "source:", "varve:", 1), relabel.Replace(r.Expr)
				if strings.HasPrefix(r.Expr, "DCGM_") { // It leaves the choice among a GPU's series to the tracker.
					r.Expr = "max by (" + ids + ") (" + r.Expr + ")"
				}
				group.Rules = append(group.Rules, r)
			}
		}
		group.Rules, workloads = append(group.Rules, workloads...), nil
	}
	return yaml.Marshal(rulefmt.RuleGroups{Groups: []rulefmt.RuleGroup{group}})
}

// await waits until n evaluations have finished, and returns the number that have and the usage of each process.
func (s *rulesSystem) await(ctx context.Context, n float64) (count float64, used []usage, err error) {
	for scrapeErr := error(nil); count < n; {
		if err := errors.Join(sleep(ctx, 2*time.Second), s.processes[len(s.processes)-1].checkAlive()); err != nil {
			return 0, nil, fmt.Errorf("wait for evaluations: %w", errors.Join(err, scrapeErr))
		}
		count, scrapeErr = sumMetrics(ctx, s.metricsURL, []string{s.evaluations}) // It is absent before the first.
	}
	for _, p := range s.processes {
		u, err := p.usage()
		if used = append(used, u); err != nil {
			return 0, nil, err
		}
	}
	return count, used, nil
}

// measure prints one table row.
func (f *rulesFlags) measure(ctx context.Context, s *rulesSystem, name string, end time.Time, stdout io.Writer) error {
	ctx, cancel := context.WithDeadlineCause(ctx, end, errors.New("the samples have run out"))
	defer cancel()
	first, before, err := s.await(ctx, float64(s.warmUp))
	if err != nil {
		return errors.Join(err, context.Cause(ctx))
	}
	profiled := make(chan error, 1)
	go func() { profiled <- saveProfile(ctx, s.store, f.CPUProfile, time.Duration(f.Evaluations-1)*f.Interval) }()
	last, after, err := s.await(ctx, first+float64(f.Evaluations))
	if err = errors.Join(err, <-profiled); err != nil {
		return errors.Join(err, context.Cause(ctx))
	}
	var cpu float64
	var rss int64
	var parts []string
	for i, p := range s.processes {
		seconds := (after[i].CPU - before[i].CPU).Seconds() / (last - first)
		cpu, rss, parts = cpu+seconds, rss+after[i].PeakRSS, append(parts, fmt.Sprintf("%s %.2f", p.target.Name, seconds))
	}
	if len(parts) > 1 {
		name = strings.Join(parts, " + ")
	}
	failures, err := sumMetrics(ctx, s.metricsURL, s.failures)
	recorded, err2 := countSeries(ctx, s.store, `{__name__=~"varve:.+"}`)
	gpus, err3 := countSeries(ctx, s.store, "varve:gpu_temperature_celsius")
	workloads, err4 := countSeries(ctx, s.store, "varve:gpu_workload_power_watts")
	alerts, err5 := countSeries(ctx, s.store, "ALERTS")
	if err := errors.Join(err, err2, err3, err4, err5); err != nil {
		return err
	}
	if missed, _ := sumMetrics(ctx, s.metricsURL, []string{"varve_ruler_missed_evaluations_total"}); missed > 0 {
		name += fmt.Sprintf(", including the catch-up of %.0f missed evaluations", missed)
	}
	if failures > 0 || workloads == 0 || !within(gpus, float64(f.gpus()), 0.05) { // A few GPUs have failed.
		return fmt.Errorf("%.0f failures, %.0f GPUs and %.0f workload series recorded\n%s",
			failures, gpus, workloads, s.processes[len(s.processes)-1].tail())
	}
	_, err = fmt.Fprintf(stdout, "| %s | %.2f | %.3f | %d | %.1f | %.0f |\n",
		name, cpu, cpu/60, rss/1e6, recorded/float64(f.gpus()), alerts)
	return err
}

// saveProfile writes a CPU profile of the next period to path, unless that is empty or p is not Varve.
func saveProfile(ctx context.Context, p *instance, path string, period time.Duration) error {
	if path == "" || p.target.Name != "varve" {
		return nil
	}
	profile, err := get(ctx, fmt.Sprintf("%s?seconds=%.0f", p.target.ProfileURL, max(1, period.Seconds())))
	if err != nil {
		return err
	}
	return os.WriteFile(path, profile, 0o666)
}

func countSeries(ctx context.Context, p *instance, selector string) (float64, error) {
	params := url.Values{"query": {"count(" + selector + ")"}}
	resp, err := doQuery(ctx, http.DefaultClient, p.target.QueryURL, "/api/v1/query", params)
	if err != nil {
		return 0, err
	}
	var r struct{ Data struct{ Result model.Vector } }
	if err := json.Unmarshal(resp.Body, &r); err != nil || len(r.Data.Result) == 0 {
		return 0, err
	}
	return float64(r.Data.Result[0].Value), nil
}
