package gpu

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// The doctor runs the GPU model in memory, and inspects the results of its stages.

// Diagnosis describes a tenant's GPU metrics at one time, and what the built-in rules can make of them.
type Diagnosis struct {
	Time time.Time `json:"time"`
	// LastRecorded is the model's latest step. It is zero if there is none within the expiry.
	LastRecorded time.Time       `json:"lastRecorded,omitzero"`
	ModelRunning bool            `json:"modelRunning"`
	Exporters    []Exporter      `json:"exporters"`
	GPUs         Census          `json:"gpus"`
	Alerts       []AlertCoverage `json:"alerts"` // The alerts that lack something.
	Problems     []Problem       `json:"problems"`
	Runs         []Problem       `json:"runs,omitempty"` // What the list of runs shows as unknown.
}

// Silent reports whether no GPU is reporting, according to both the exporters and the recorded model.
func (d *Diagnosis) Silent() bool { return len(d.Exporters) == 0 && d.GPUs.Reporting == 0 }

// Exporter describes the GPUs that one source has found.
type Exporter struct {
	Name string `json:"name"`
	GPUs int    `json:"gpus"`
	// Conventions say which labels name nodes, workloads and the like.
	Conventions []string `json:"conventions,omitempty"`
}

// Census counts GPUs. Allocated, Free and AllocationUnknown add up to Reporting.
type Census struct {
	Reporting         int `json:"reporting"`
	Missing           int `json:"missing"`
	Allocated         int `json:"allocated"`
	Free              int `json:"free"`
	AllocationUnknown int `json:"allocationUnknown"`
}

// Problem is something that makes the model wrong or incomplete.
type Problem struct {
	Summary string `json:"summary"`
	Fix     string `json:"fix"`
}

// Patient is what a server says about a tenant, apart from its samples.
type Patient struct {
	Sources      string   // See Spec.Sources.
	OtherTenants []string // The other tenants that have recent samples.

	ReplicaLabels []string                   // The labels by which its queries are deduplicated.
	LostMetrics   map[series.Reason][]string // See Spec.Losses.

	ResourceLabels []string // The labels that its OTLP series can get from their resource, including ReplicaLabels.
}

type gpuField struct {
	id    string
	field source.Field
}

// doctor holds the state of Diagnose. After a query has failed, it runs no others.
type doctor struct {
	Diagnosis
	cfg *Config
	run func(rules.Query) (promql.Matrix, error)
	err error
	// has holds the fields for which each GPU has a usable value, and the other needs of alerts that it meets.
	has map[gpuField]bool
	// exported also has the fields without a usable value, such as a memory temperature of 0.
	exported map[gpuField]bool
}

// Diagnose examines a tenant's metrics at the given time. Its result depends only on the results of the queries, and it
// does not need the model to be running. It does not know a tenant's own rules.
func (m *Model) Diagnose(ctx context.Context, query rules.QueryFunc, at time.Time, p Patient) (*Diagnosis, error) {
	query = query.AsInternal()
	d := &doctor{
		Diagnosis: Diagnosis{Time: at.UTC(), Exporters: []Exporter{}, Alerts: []AlertCoverage{}, Problems: []Problem{}},
		cfg:       &m.cfg,
		run:       func(q rules.Query) (promql.Matrix, error) { return query(ctx, q) },
		has:       map[gpuField]bool{},
		exported:  map[gpuField]bool{},
	}

	// Several steps show how the energy counter grows, and let the model see GPUs that are rarely scraped.
	const step = source.MinSilence - time.Minute
	steps := rules.Steps{Start: at.Add(-3 * step).UnixMilli(), End: at.UnixMilli(), Interval: step.Milliseconds()}
	spec := m.Spec(nil, SplitSources(p.Sources))
	for _, l := range spec.Losses(p.LostMetrics) { // First, because they explain much of what follows.
		d.Problems = append(d.Problems, l.problem())
	}
	scanner := source.NewScanner(spec.cfg, spec.readers, 0)
	scanner.AsStored = true // The report lists the labels that each exporter uses.
	in, err := scanner.ReadFields(ctx, query, source.AnyTrait, steps, false)
	if err != nil {
		return nil, err
	}

	signals, err := scanner.ReadSignals(ctx, query, steps)
	if err != nil {
		return nil, err
	}

	// These checks need the points of all steps, so they come before the model, which consumes them.
	rows := slices.DeleteFunc(slices.Collect(in.Rows), (*source.Row).IsEvidence) // It repeats other rows.
	d.checkRanges(slices.Concat(rows, signals), d.checkUnits(rows))
	d.checkScrapes(rows)

	// Compute the model in memory, and keep the series that have a value at the last step.
	t := newPipeline(spec)
	t.step.Config.Interval = step
	out := output.New()
	out.Steps = steps
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		t.runStep(at, in, decisions{}, out)
	}
	var computed promql.Matrix
	_ = out.Flush(ctx, appendTo(&computed)) // That cannot fail.
	hasEnded := func(s promql.Series) bool { return value.IsStaleNaN(s.Floats[len(s.Floats)-1].F) }
	computed = slices.DeleteFunc(computed, hasEnded)

	d.checkSenders(spec.readers, p)
	d.checkJoins(t, rows)
	d.checkOwners(t)
	d.checkFaultSources(t, rows)
	recorded := d.modelSeries(computed)
	d.count(recorded)
	d.checkUnowned(recorded)
	if !t.isEmpty() {
		d.checkLedger(t, recorded)
		d.checkOffers(t)
		d.checkTargets(t)
		d.listDrainReasons(t)
		d.checkRuns(t)
	}
	for _, from := range spec.readers {
		d.checkExporter(from, rows)
	}
	d.checkIgnored(rows, t.inventory.Skipped)
	d.checkCrowded(t.inventory.Devices)
	d.checkContradicted(t.inventory.Devices)
	if d.Silent() {
		d.explainSilence(p.OtherTenants)
	} else {
		d.checkFleetAlerts(spec.readers)
	}
	return &d.Diagnosis, d.err
}

// query returns the float series of an expression at one time. It leaves the first error in d.err.
func (d *doctor) query(expr string, at time.Time, lookback time.Duration) promql.Matrix {
	if d.err != nil {
		return nil
	}
	m, err := d.run(rules.Query{Expr: expr, Steps: rules.At(at.UnixMilli()), Lookback: lookback, PlainAliases: true})
	if err != nil {
		d.err = fmt.Errorf("query %s: %w", expr, err)
	}
	// A sender may have written histograms under any name.
	return slices.DeleteFunc(m, func(s promql.Series) bool { return len(s.Floats) == 0 })
}

func (d *doctor) instant(format string, args ...any) promql.Matrix {
	return d.query(fmt.Sprintf(format, args...), d.Time, source.Lookback)
}

// stored reports whether a metric has samples under exactly this name. Aliases do not apply to regular expressions.
func (d *doctor) stored(name string) bool { return len(d.instant("count({__name__=~%q})", name)) > 0 }

func (d *doctor) report(fix, format string, args ...any) {
	summary := cliutil.Printable(fmt.Sprintf(format, args...))
	d.Problems = append(d.Problems, Problem{Summary: summary, Fix: fix})
}

// reportOnce reports only the first example of a problem.
func (d *doctor) reportOnce(fix, format string, args ...any) {
	if !slices.ContainsFunc(d.Problems, func(p Problem) bool { return p.Fix == fix }) {
		d.report(fix, format, args...)
	}
}

// checkExporter describes the reporting GPUs that a reader finds, and what they lack.
func (d *doctor) checkExporter(from source.Reader, rows []*source.Row) {
	devices := map[string]*inventory.Device{}
	conventions := map[string]bool{}
	for _, r := range rows {
		g := inventory.DeviceOf(r)
		if r.Read == from.Presence && r.ShowsGPU() && g != nil && g.Reporting(d.Time.UnixMilli()) {
			devices[g.ID] = g
			addConventions(r, conventions, d.cfg)
		}
	}
	if len(devices) == 0 {
		return
	}
	d.Exporters = append(d.Exporters, Exporter{
		Name:        cmp.Or(from.Presence.Exporter, from.Presence.Name),
		GPUs:        len(devices),
		Conventions: slices.Sorted(maps.Keys(conventions)),
	})

	// Query each metric by its bare name, the first matcher of its selector, to see which GPUs export it. The rows do
	// not tell, because they lack the series that fail the read's condition.
	for _, r := range from.Reads {
		for _, s := range d.instant("%s", r.Scan.Inputs[0][:1]) {
			found := r.RowOf(s.Metric, d.cfg)
			// The condition of a fault picks out the bad values, and the condition of a reading picks out the valid values.
			isFiltered := r.Traits&source.IsFault == 0 && r.If != "" && r.Function == "" && len(s.Floats) > 0
			isUsable := !isFiltered || r.If.Holds(s.Floats[0].F)
			if r.Function == "" && r.Traits&source.IsFault == 0 {
				isUsable = isUsable && r.IsReading(s.Floats[0].F*cmp.Or(r.Factor, 1))
			}
			// If two GPUs report the same ID, the model may know this one by its TwinID.
			for _, id := range []string{found.ID, found.TwinID(d.cfg)} {
				if g := devices[id]; g == nil || !r.Suits(g.Model) {
					continue
				}
				key := gpuField{id, r.Field}
				d.exported[key] = true
				d.has[key] = d.has[key] || isUsable
			}
		}
	}
	for id, g := range devices {
		d.has[gpuField{id, source.FieldUtilization}] = source.IsFinite(g.Reading(source.FieldUtilization))
		// A GPU that is divided by MIG (Multi-Instance GPU) has series of instances, but no utilization.
		isMIG := slices.ContainsFunc(g.Info, (*source.Row).IsOfInstance) && !d.has[gpuField{id, source.FieldUtilization}]
		d.has[gpuField{id, inMIGMode}] = isMIG
		d.has[gpuField{id, needWhole}] = !isMIG
	}
	d.checkAlerts(from.Presence.Source, slices.Collect(maps.Values(devices)))
}

// addConventions notes the labels in which a presence row names its node, its workload and the like.
func addConventions(r *source.Row, conventions map[string]bool, cfg *Config) {
	note := func(what string, names []string) {
		usable := func(name string) bool { return r.Get(name) != "" && !r.ExporterPods.Matches(r.Get(name)) }
		if i := slices.IndexFunc(names, usable); i >= 0 {
			conventions[what+" in "+names[i]] = true
		}
	}
	note("clusters", cfg.ClusterLabels)
	note("racks", cfg.RackLabels)
	note("nodes", cfg.NodeLabels)
	note("partitions", r.Labels.Partition)
	note("Slurm jobs", r.Labels.Job)
	note("workloads", r.Labels.Pod)
}

// modelSeries prefers the recorded series to the computed ones, because they reflect the server's flags and remember
// missing GPUs.
func (d *doctor) modelSeries(computed promql.Matrix) promql.Matrix {
	// The value of MetricCompletion is the time of a recorded step, in seconds.
	last := d.instant("max(last_over_time(%s[%s]) <= time())", output.MetricCompletion, model.Duration(d.cfg.Expiry))
	if len(last) > 0 {
		d.LastRecorded = time.UnixMilli(source.Millis(last[0].Floats[0].F)).UTC()
	}
	d.ModelRunning = d.Time.Sub(d.LastRecorded) <= source.Lookback
	if d.ModelRunning {
		wanted := rules.Named(inventory.MetricInfo, inventory.MetricFault, allocation.MetricAllocated,
			signal.MetricFailedReads, signal.MetricUnmatched, allocation.MetricUnaccounted, allocation.MetricNodeAbsent,
			ledger.NodeUnownedSeconds)
		// A lookback of 1 ms selects only the samples of that step.
		return d.query(wanted.String(), d.LastRecorded, time.Millisecond)
	}
	if len(computed) > 0 {
		d.report("Allow three minutes after the first samples, and longer after an import.\n"+
			"If this persists, check that a server has the ruler role and lacks --no-gpu.model.\n"+
			"To compute a time in which the model was off, see varve rules backfill --gpu.",
			"The model is not recorded, so no alert is evaluated.")
	}
	return computed
}

// count fills in the census, and notes the labels of the reporting GPUs.
func (d *doctor) count(series promql.Matrix) {
	c := &d.GPUs
	for _, s := range series {
		name := s.Metric.Get(model.MetricNameLabel)
		id := s.Metric.Get("uuid")
		switch {
		case name == inventory.MetricInfo:
			d.has[gpuField{id, needRack}] = s.Metric.Has("rack")
			c.Reporting++
			if !s.Metric.Has("rack") {
				d.reportOnce("Add the label rack to the exporter's targets, or name another label with --gpu.rack-labels.",
					"Some GPUs have no rack, such as %s.", id)
			}
		case name == inventory.MetricFault && s.Metric.Get("reason") == inventory.ReasonMissing:
			c.Reporting-- // A missing GPU has MetricInfo too, which counts it as reporting.
			c.Missing++
			d.reportOnce("Check their nodes, exporters and senders. If they were removed on purpose, run varve gpu retire.",
				"Some GPUs are missing, such as %s of %s since %s.",
				id, s.Metric.Get("node"), cliutil.Time(source.Millis(s.Floats[0].F)))
		case name == allocation.MetricAllocated:
			d.has[gpuField{id, needWorkload}] = true
			allocated := int(s.Floats[0].F) // 0 or 1.
			c.Allocated += allocated
			c.Free += 1 - allocated
		case name == signal.MetricUnmatched:
			d.report("Label them with their pod and namespace, their Slurm job, or their node and GPU, as the GPUs are. "+
				"If they run without GPUs, nothing is wrong.", "Some series of the source %s match no workload.",
				s.Metric.Get("source"))
		case name == signal.MetricFailedReads:
			d.reportOnce("Correct the source "+s.Metric.Get("source")+".", "The model cannot read %s", s.Metric.Get("error"))
		}
	}
	c.AllocationUnknown = c.Reporting - c.Allocated - c.Free
	if c.AllocationUnknown > 0 {
		d.report("Have the exporter name pods or jobs, as dcgm-exporter does with --kubernetes or --hpc-job-mapping-dir. "+
			"A cluster without jobs looks the same.",
			"The workloads of some GPUs are unknown.")
	}
}

// checkJoins reports the metrics of schedulers that apply to no GPU.
func (d *doctor) checkJoins(t *pipeline, rows []*source.Row) {
	// GPUs are joined with descriptions of nodes, of pods and of batch jobs. One match shows that a join works.
	type join struct {
		field source.Field
		jobs  bool
	}
	matched := map[join]bool{}
	example := map[join]string{}
	try := func(j join, name string, candidates []*source.Row, cluster string) {
		if len(t.step.InCluster(candidates, cluster)) > 0 {
			matched[j] = true
		}
		example[j] = max(example[j], name) // The maximum does not depend on the order of the map.
	}
	for _, g := range t.allocation.GPUs {
		try(join{field: source.FieldNodeInfo}, g.Node, t.step.About(t.step.Nodes, g.Host.NodeKey), g.Cluster)
		for _, h := range g.Holders {
			if h.IsNamed() {
				try(join{source.FieldWorkloadInfo, h.Key.IsJob()}, h.Key.Name, t.step.Workloads[h.Key], g.Cluster)
			}
		}
	}
	for _, r := range rows {
		j := join{field: r.Field, jobs: r.Field == source.FieldWorkloadInfo && len(r.Labels.Job) > 0}
		if example[j] != "" && !matched[j] {
			d.report("Make the labels for clusters, nodes and workloads agree. Until then, racks or teams are unknown.",
				"%s matches no GPU: it has %s, but the GPUs have names such as %s.", r.Selector[0].Value, r.LabelSet, example[j])
			matched[j] = true // Report each join once.
		}
	}
}

// checkOwners reports where exporters and schedulers disagree on who holds a GPU.
func (d *doctor) checkOwners(t *pipeline) {
	describesJobs := false
	for key := range t.step.Workloads {
		describesJobs = describesJobs || key.IsJob()
	}
	for _, g := range t.allocation.GPUs {
		for _, h := range g.Holders {
			d.checkHolder(t, g, h, describesJobs)
		}
		for _, key := range g.Overruled {
			if key.IsJob() {
				d.reportOnce("Make the epilog remove the job's mapping files. The ledger follows the scheduler.",
					"The exporter names the job %s on %s, but the scheduler says that it has left that GPU.", key.Name, g.Node)
			} else {
				d.reportOnce("Unless the pod has just ended, restart the exporter. The ledger follows the scheduler.",
					"The exporter names the pod %s/%s on %s, but the scheduler says that it has left.",
					key.Namespace, key.Name, g.Node)
			}
		}
		// Slurm's jobs need no labels.
		if len(g.Host.Unnamed) == 0 || g.Host.Reporting == 0 || g.Host.Unnamed[0].Workload.IsJob() {
			continue
		}
		pod := g.Host.Unnamed[0].Workload
		const summary = "The running pod %s/%s has requested more GPUs of %s than the exporter names it on."
		if g.Host.IsSliced {
			d.reportOnce("The node shares its GPUs, so set KUBERNETES_VIRTUAL_GPUS=true for dcgm-exporter. Until then, such "+
				"pods pay nothing.", summary, pod.Namespace, pod.Name, g.Node)
		} else {
			d.reportOnce("Unless the pod has just started, check that the exporter can read the kubelet's pod-resources "+
				"socket. Until then, such pods get the node's GPUs that have no owner.", summary, pod.Namespace, pod.Name, g.Node)
		}
	}
}

func (d *doctor) checkHolder(t *pipeline, g *allocation.GPU, h allocation.Holder, describesJobs bool) {
	isJob := h.Row.Claims().Job != ""
	hasTeam := slices.Contains(h.Labels, "team")
	isBusy := g.Utilization >= inventory.BusyThreshold // A pod that is still starting has its GPUs already.
	wouldBeListed := len(t.step.Running) > 0 && g.Host.Ready
	switch {
	case !h.IsNamed() && h.Key.Name != "":
		d.reportOnce("If two clusters have nodes of the same name, add the external label cluster. Until then, nobody pays.",
			"Two teams are stated for workloads such as %s on %s.", h.Key.Name, g.Node)
	case !h.IsNamed():
	case isJob && !hasTeam && !describesJobs:
		d.reportOnce("Export slurm_job_info, as the script deploy/examples/slurm/job-info.sh does.",
			"Slurm jobs such as %s have no team.", h.Key.Name)
	case isJob && describesJobs && g.Host.ListTime == 0:
		d.reportOnce("Check that the current deploy/examples/slurm/job-info.sh runs every minute, and that the exporter has "+
			"Slurm's name for the node. Until then, bills follow the exporter's labels.",
			"No recent list of Slurm's jobs covers nodes such as %s.", g.Node)
	case !isJob && isBusy && wouldBeListed && !t.step.IsRunning(g.Host.NodeKey, h.Key):
		d.reportOnce("Unless the pod has just started or ended, restart the exporter. Its team pays until then.",
			"The exporter names the pod %s/%s on %s, but the scheduler does not list it as running.",
			h.Key.Namespace, h.Key.Name, g.Node)
	}
}

// misreading is a range of values that a field has only if its metric is in the wrong unit.
type misreading struct {
	fields     string // A glob.
	above, max float64
	factor     float64 // By which the values are too large.
	unit       string
}

// misreadings lists the known mistakes. For the energy counter, the ranges apply to its rate divided by the GPU's
// power.
var misreadings = []misreading{
	{"*_ratio", source.MaxRatio, 100 * source.MaxRatio, 100, "percent instead of a ratio"},
	{"utilization_ratio", 0, 0.0099, 0.01, "a ratio instead of percent"}, // Exporters report whole percent.
	{"*_watts", 5e3, 5e6, 1e3, "milliwatts instead of watts"},
	{"*_watts", 5e6, 5e9, 1e6, "microwatts instead of watts"},
	{"*_watts", 0, 1, 1e-3, "kilowatts instead of watts"},
	{"*_joules_total", 50, 5e4, 1e3, "a unit that is 1,000 times too small"},
	{"*_joules_total", 5e4, 5e7, 1e6, "a unit that is a million times too small"},
	{"*_joules_total", 2e-4, 2e-3, 1e-3, "a unit that is 1,000 times too large"},
	{"*_bytes", 0, 1<<20 - 1, 1.0 / (1 << 20), "MiB instead of bytes"},
	{"*_bytes", 1 << 48, 1 << 60, 1 << 20, "bytes instead of MiB"},
	{"*_hertz", 0, 1e4, 1e-6, "MHz instead of Hz"},
	{"*_hertz", 1e13, 1e16, 1e6, "Hz instead of MHz"},
}

// checkUnits reports and returns the reads whose last values lie in the range of a misreading.
func (d *doctor) checkUnits(rows []*source.Row) (reported map[*source.Read]bool) {
	power := map[string]float64{} // In watts, for the GPUs that report a plausible value.
	for _, r := range rows {
		if v := r.Points[len(r.Points)-1].F; r.Field == source.FieldPower && v > 1 && v <= 5e3 {
			power[r.ID] = v
		}
	}
	reported = map[*source.Read]bool{}
	for _, r := range rows {
		first, last := r.Points[0], r.Points[len(r.Points)-1]
		v := last.F
		if r.Field == source.FieldEnergy {
			// With a single point or no plausible power, v is NaN or infinite, and so lies in no range below.
			watts := (last.F - first.F) / source.Seconds(last.T-first.T)
			v = watts / power[r.ID] // About 1 if the counter is in joules.
		}
		for _, m := range misreadings {
			applies, _ := path.Match(m.fields, string(r.Field)) // It fails only for an invalid pattern.
			if applies && v > m.above && v <= m.max && !reported[r.Read] {
				name, fix := d.fixUnit(r.Read, m.factor)
				d.report(fix, "%s seems to hold %s, for example on the GPU %s.", name, m.unit, r.ID)
				reported[r.Read] = true
			}
		}
	}
	return reported
}

// checkRanges reports the other reads that have values outside their unit's range. A 0 is how exporters say that a
// device lacks a sensor, which checkAlerts covers.
func (d *doctor) checkRanges(rows []*source.Row, reported map[*source.Read]bool) {
	for _, r := range rows {
		i := slices.IndexFunc(r.Points, func(p promql.FPoint) bool { return p.F != 0 && !r.IsReading(p.F) })
		if i >= 0 && !reported[r.Read] {
			reported[r.Read] = true
			d.report("Correct the exporter, or the factor in the source "+r.Name+". Teams still pay for what they hold.",
				"The model ignores values of %s that are out of range, such as %g for %s of %s.",
				r.Scan.Inputs[0][0].Value, r.Points[i].F, r.Field, r.LabelSet)
		}
	}
}

// fixUnit names the fields behind a read whose values are too large by a factor, and says how to correct them.
func (d *doctor) fixUnit(r *source.Read, factor float64) (field, fix string) {
	// If the values arrive through a metric alias, the alias needs the factor. Otherwise, the source does.
	var names, aliases []string
	for _, p := range alias.DCGM() {
		if r.Scan.Inputs[0][0].Value == p.Alias && d.stored(p.Name) {
			names = append(names, p.Name)
			aliases = append(aliases, fmt.Sprintf("%s=%s*%.7g", p.Name, p.Alias, p.Factor*factor))
		}
	}
	if len(names) > 0 {
		return strings.Join(names, " or "),
			fmt.Sprintf("Start Varve with --query.metric-aliases='dcgm,%s'.", strings.Join(aliases, ","))
	}
	return r.Scan.Inputs[0][0].Value, fmt.Sprintf("Override the field %s of the source %s with the factor %.7g; "+
		"see varve gpu rules --help.", r.Field, r.Name, cmp.Or(r.Factor, 1)/factor)
}

// unread lists a pattern for the metrics of each accelerator, scheduler or inference server that has no source.
var unread = []struct{ pattern, description string }{
	{"volcano_vgpu_device_memory_allocation_for_a_certain_pod", "Volcano, so the GPUs that it shares may seem free"},
	{"slurm_node_job", "Soperator, such as slurm_node_job"},
	{"hw_gpu_.+", "OpenTelemetry's hardware conventions, hw_gpu_*"},
	{"npu_chip_info_power", "Ascend NPUs"},
	{"neuroncore_utilization_ratio", "AWS Neuron"},
	{"habanalabs_utilization", "Intel Gaudi"},
	{"nv_inference_(count|request_success)(_total)?|nv_gpu_utilization", "Triton Inference Server, nv_*"},
	{"dynamo_(frontend|component)_.+", "NVIDIA Dynamo, dynamo_*"},
	{"ray_(node_gpus_.+|resources|serve_.+|vllm.+)", "Ray, ray_*"},
	{"tgi_(queue_size|request_count)", "Text Generation Inference, tgi_*"},
	{"trtllm.+", "TensorRT-LLM, trtllm_*"},
	{"nccl_bus_bandwidth_gbs", "NCCL Inspector, nccl_*"},
}

// checkIgnored reports the series that identify no GPU, the metrics that no source reads, and those whose values are
// so far off that they were not stored under their own name.
func (d *doctor) checkIgnored(rows []*source.Row, skipped int) {
	if skipped > 0 {
		// There is such a row, because the model counts skipped by the same condition.
		i := slices.IndexFunc(rows, func(r *source.Row) bool { return r.Field == source.FieldPresence && !r.ShowsGPU() })
		d.report("Keep the label that holds the UUID or serial number when relabeling. If an application happens to use "+
			"the same metric name, nothing is wrong.", "The model ignores %d series that do not identify a GPU, such as "+
			"%s of the source %s.", skipped, rows[i].LabelSet, rows[i].Name)
	}
	for _, u := range unread {
		if d.stored(u.pattern) {
			d.report("Add a source file; see varve gpu rules --help.",
				"The model does not read the metrics of %s.", u.description)
		}
	}
	// Count, by original metric, the series with at least three diverted samples whose last value is no DCGM sentinel:
	// neither a stray sample nor a sentinel is a sign of a wrong unit. The sentinels of 32-bit fields lie between 2^31
	// - 16 and 2^31, and the others start at 2^47. In PromQL, x > 2^31 < 2^47 applies both filters to x.
	diverted := d.instant("count by (%s) (count_over_time(%s[%s]) > 2 and (%[2]s < 2^31 - 16 or %[2]s > 2^31 < 2^47))",
		outofrange.SourceLabel, outofrange.MetricName, model.Duration(2*source.Lookback))
	for _, s := range diverted {
		d.report("Correct the exporter, or pass --write.keep-out-of-range and override its factor in the source.",
			"%.0f series of %s keep having impossible values, which are stored as %s. Its unit may be wrong.",
			s.Floats[0].F, s.Metric.Get(outofrange.SourceLabel), outofrange.MetricName)
	}
}

// checkCrowded reports the GPUs whose workload labels the model ignores.
func (d *doctor) checkCrowded(devices []*inventory.Device) {
	crowded := slices.DeleteFunc(slices.Clone(devices), func(g *inventory.Device) bool { return !g.IsCrowded() })
	if len(crowded) == 0 {
		return
	}
	d.report("Find the label that keeps taking new values, and correct the exporter or its relabeling. If the "+
		"workloads are real, raise --memory.limit.",
		"The model ignores the workload labels of GPUs with more than %d workloads, or more than its memory holds. It "+
			"has found %d, such as %s on %s.",
		inventory.MaxClaims, len(crowded), crowded[0].ID, crowded[0].Node)
}

// checkContradicted reports a GPU whose utilization the model does not believe.
func (d *doctor) checkContradicted(devices []*inventory.Device) {
	for _, g := range devices {
		if r := g.Contradicted; r != nil && !g.IsFaulty() {
			d.reportOnce("If this lasts, correct the exporter, its driver or the relabeling. Teams still pay for what "+
				"they hold.", "The model ignores %s where the other readings of a GPU show work, such as on %s of %s.",
				r.Scan.Inputs[0][0].Value, g.ID, g.Node)
		}
	}
}

// explainSilence says why no GPU is reporting.
func (d *doctor) explainSilence(others []string) {
	const silent = "No GPU has reported within %s"
	down := d.instant(`count(up{job=~".*(dcgm|gpu|nvidia|metrics-exporter|xpu).*"} == 0)`)
	switch {
	case len(down) > 0:
		exporters := cliutil.Plural(int(down[0].Floats[0].F), "exporter")
		d.report("Check that the exporters run, and that Prometheus can reach them.",
			silent+", and the scrapes of %s fail.", model.Duration(source.Lookback), exporters)
	case d.GPUs.Missing > 0: // count has already reported the missing GPUs.
	case len(d.instant(`count({__name__!=""})`)) > 0:
		d.report("Scrape dcgm-exporter, AMD's device-metrics-exporter or nvidia_gpu_exporter, and check the relabeling. "+
			"In a source file, check presence and labels.",
			silent+", although the tenant receives other metrics.", model.Duration(source.Lookback))
	case len(others) > 0:
		d.report("Check --tenant against the senders' X-Scope-OrgID header.",
			silent+", nor has any scrape target of this tenant. Other tenants have samples: %.200s.",
			model.Duration(source.Lookback), strings.Join(others, ", "))
	default:
		d.report("Check the senders' remote write. For imported history, pass --time.",
			silent+", nor has any scrape target of a tenant that you may read.", model.Duration(source.Lookback))
	}
}

// checkScrapes reports the targets that are scraped too rarely or answer for several nodes, and the positions that
// several GPUs hold at once.
func (d *doctor) checkScrapes(rows []*source.Row) {
	type scrapeTarget struct{ cluster, instance string }
	type gpuPlace struct{ cluster, node, position string }
	nodes := map[scrapeTarget]string{} // The first node that each target has served.
	ids := map[gpuPlace]string{}       // The first GPU that was seen in each place.
	for _, r := range rows {
		if !r.ShowsGPU() {
			continue
		}
		cluster := r.First(d.cfg.ClusterLabels)
		node := r.Node(d.cfg)
		target := r.Get(model.InstanceLabel)
		// r is a presence row, so its values are scrape times in seconds.
		for i := 1; i < len(r.Points); i++ {
			if gap := r.Points[i].F - r.Points[i-1].F; gap > (inventory.FrozenAfter + time.Minute).Seconds() {
				d.reportOnce("Scrape at least every ten minutes, or GPUs may seem missing.",
					"The GPU %s had no sample for %.0f minutes.", r.ID, gap/60)
			}
		}

		key := scrapeTarget{cluster: cluster, instance: target}
		if nodes[key] == "" {
			nodes[key] = node
		}
		if target != "" && nodes[key] != node {
			d.reportOnce("Scrape each exporter, not a load-balanced Service. Otherwise GPUs seem to come and go.",
				"The target %s serves several nodes, such as %s and %s.", target, nodes[key], node)
		}

		isCurrent := r.Points[len(r.Points)-1].T == d.Time.UnixMilli()
		if r.Position() == "" || !isCurrent {
			continue
		}
		place := gpuPlace{cluster: cluster, node: node, position: r.Position()}
		if ids[place] == "" {
			ids[place] = r.ID
		}
		if ids[place] != r.ID {
			d.reportOnce("If nodes of several clusters have the same name, add the external label cluster.",
				"The GPUs %s and %s both report from position %s of %s.", ids[place], r.ID, r.Position(), node)
		}
	}
}
