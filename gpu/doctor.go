package gpu

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/alias"
	"github.com/varvedb/varve/gpu/outofrange"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// Diagnosis describes a tenant's GPU metrics at one time, and what the built-in rules can make of them.
type Diagnosis struct {
	Time time.Time `json:"time"`
	// LastRecorded is the model's latest step. It is zero if there is none within the expiry.
	LastRecorded time.Time  `json:"lastRecorded,omitzero"`
	ModelRunning bool       `json:"modelRunning"`
	Exporters    []Exporter `json:"exporters"`
	GPUs         Census     `json:"gpus"`
	Labels       []LabelUse `json:"labels"`
	// Alerts has an entry for each alert that works on all GPUs, and for each way in which another does not.
	Alerts   []AlertCoverage `json:"alerts"`
	Problems []Problem       `json:"problems"`
}

// Silent reports whether no GPU is reporting, not even through one of the tenant's own sources.
func (d *Diagnosis) Silent() bool { return len(d.Exporters) == 0 && d.GPUs.Reporting == 0 }

// Exporter describes the GPUs that one source has found.
type Exporter struct {
	Name        string   `json:"name"`
	GPUs        int      `json:"gpus"`
	Conventions []string `json:"conventions,omitempty"`
	// ScrapeInterval is that of one target, in seconds. It is 0 if the target has a single sample.
	ScrapeInterval float64 `json:"scrapeIntervalSeconds,omitempty"`
	// Enable lists the configuration lines of the fields that alerts lack, and Where says where they go.
	Enable []string `json:"enable,omitempty"`
	Where  string   `json:"where,omitempty"`
}

// Census counts GPUs. Allocated, Free and AllocationUnknown add up to Reporting.
type Census struct {
	Reporting         int `json:"reporting"`
	Missing           int `json:"missing"`
	Allocated         int `json:"allocated"`
	Free              int `json:"free"`
	AllocationUnknown int `json:"allocationUnknown"`
}

// LabelUse describes a label of the model.
type LabelUse struct {
	Name   string `json:"name"`
	GPUs   int    `json:"gpus"`
	Values int    `json:"values"`
	// From lists the exporters' labels that supply it, as far as they are known.
	From []string `json:"from,omitempty"`
}

// Problem is something that makes the model wrong or incomplete.
type Problem struct {
	Summary string `json:"summary"`
	Fix     string `json:"fix"`
}

// examinee is a GPU as the diagnosis sees it.
type examinee struct {
	id              string
	labels          labels.Labels // Of its metricInfo series.
	exporters       []*exporter
	missing         bool
	allocationKnown bool
}

// exporter is a source that finds GPUs.
type exporter struct {
	Exporter
	source *source
	reads  []*read
	rows   []*row
	lacked map[string]bool // Fields.
}

// doctor holds the state of Diagnose. After a query has failed, it runs no others.
type doctor struct {
	Diagnosis
	model  *Model
	run    func(rules.Query) (promql.Matrix, error)
	err    error
	gpus   map[string]*examinee
	found  []*exporter
	fields map[string]map[string]bool // The IDs of the GPUs that each selector finds.
}

// Diagnose examines a tenant's metrics at the given time. Its result depends only on those of the queries, and it does
// not need the model to be running. It does not know a tenant's own rules.
func (m *Model) Diagnose(ctx context.Context, query rules.QueryFunc, at time.Time) (*Diagnosis, error) {
	d := &doctor{
		Diagnosis: Diagnosis{Time: at.UTC(), Exporters: []Exporter{}, Alerts: []AlertCoverage{}, Problems: []Problem{}},
		model:     m, run: func(q rules.Query) (promql.Matrix, error) { return query(ctx, q) },
		gpus: map[string]*examinee{}, fields: map[string]map[string]bool{},
	}
	// Several steps show how the energy counter grows, and let the tracker see GPUs that are rarely scraped.
	const step = minSilence - time.Minute
	steps := rules.Steps{Start: at.Add(-3 * step).UnixMilli(), End: at.UnixMilli(), Interval: step.Milliseconds()}
	readers := m.readers(nil)
	r := &recorder{cfg: m.cfg, readers: readers, shards: shardsOf(rules.Shard{})}
	rows, err := r.readSources(ctx, query, allFields, steps, false)
	if err != nil {
		return nil, err
	}
	d.findExporters(readers, rows)
	for _, e := range d.found {
		d.describe(e)
		d.checkUnits(e)
	}
	d.checkScrapes(rows)
	d.checkUnread()
	d.count(d.modelSeries(rows, steps), rows)
	d.checkAlerts()
	d.checkDiverted()
	for _, e := range d.found {
		d.Exporters = append(d.Exporters, e.Exporter)
	}
	if d.Silent() {
		d.explainSilence()
	}
	return &d.Diagnosis, d.err
}

func (d *doctor) query(q rules.Query) (m promql.Matrix) {
	if d.err == nil {
		if m, d.err = d.run(q); d.err != nil {
			d.err = fmt.Errorf("query %s: %w", q.Expr, d.err)
		}
	}
	return m
}

func (d *doctor) instant(format string, args ...any) promql.Matrix {
	expr := fmt.Sprintf(format, args...)
	return d.query(rules.Query{Expr: expr, Steps: rules.At(d.Time.UnixMilli()), Lookback: lookback})
}

// stored reports whether a metric has samples under exactly this name. Aliases do not apply to regular expressions.
func (d *doctor) stored(name string) bool { return len(d.instant("count({__name__=~%q})", name)) > 0 }

func (d *doctor) report(fix, format string, args ...any) {
	d.Problems = append(d.Problems, Problem{fmt.Sprintf(format, args...), fix})
}

// findExporters lists the sources that have found GPUs, and reports the series that identify none.
func (d *doctor) findExporters(readers []reader, rows []*row) {
	for _, reader := range readers {
		if reader.presence == nil {
			continue
		}
		e := &exporter{source: reader.presence.source, reads: reader.reads, lacked: map[string]bool{}}
		e.Name = cmp.Or(e.source.Exporter, e.source.Name)
		var skipped []*row
		for _, r := range rows {
			switch {
			case r.read == reader.presence && r.id == "":
				skipped = append(skipped, r)
			case r.read == reader.presence || slices.Contains(reader.reads, r.read):
				e.rows = append(e.rows, r)
			}
		}
		if len(skipped) > 0 {
			d.report("Keep the label that holds the UUID or serial number when relabeling. If an application happens to use "+
				"the same metric name, nothing is wrong.",
				"The model ignores %d series that look like those of %s, such as %s, because they do not identify a GPU.",
				len(skipped), e.Name, skipped[0].Metric)
		}
		if len(e.rows) > 0 {
			d.found = append(d.found, e)
		}
	}
}

// convention says how the row of a GPU names its partition or its workload.
func convention(r *row, what string, names []string) string {
	for _, name := range names {
		if value := r.get(name); value != "" && !r.ExporterPods.matches(value) {
			return what + " in " + name
		}
	}
	return ""
}

// releases tells the versions of dcgm-exporter apart by the names of two of their fields.
var releases = [][2]string{
	{"dcgm_gpu_(temp|utilization)", "metric names of 1.x"},
	{"DCGM_FI_DEV_GPU_(TEMP|UTIL)", "metric names of 2.0 to 4.8"},
	{"DCGM_FI_DEV_GPU_(TEMP_CELSIUS|UTIL_RATIO)", "metric names of 4.9"},
}

func (d *doctor) describe(e *exporter) {
	seen := map[string]bool{}
	for _, r := range e.rows {
		if r.field != fieldPresence {
			continue
		}
		seen[convention(r, "partitions", r.Labels.Partition)] = true
		seen[convention(r, "Slurm jobs", r.Labels.Job)] = true
		seen[convention(r, "workloads", r.Labels.Pod)] = true
		if g := d.examinee(r.id); !slices.Contains(g.exporters, e) {
			g.exporters, e.GPUs = append(g.exporters, e), e.GPUs+1
		}
	}
	delete(seen, "")
	first := e.rows[0]
	for _, release := range releases {
		if alias.IsDCGM(fieldName(first.inputs[0])) && d.stored(release[0]) {
			e.Conventions = append(e.Conventions, release[1])
		}
	}
	e.Conventions = append(e.Conventions, slices.Sorted(maps.Keys(seen))...)
	if e.ScrapeInterval = d.scrapeInterval(first); e.ScrapeInterval > frozenAfter.Seconds() {
		d.report("Scrape it at least every ten minutes.", "%s is scraped so rarely that its GPUs may seem missing.", e.Name)
	}
}

func (d *doctor) examinee(id string) *examinee {
	if d.gpus[id] == nil {
		d.gpus[id] = &examinee{id: id}
	}
	return d.gpus[id]
}

// scrapeInterval returns the median time between the samples behind an info row, in seconds, or 0.
func (d *doctor) scrapeInterval(r *row) float64 {
	var gaps []float64
	for _, input := range r.inputs {
		for _, name := range []string{"job", "instance", "UUID"} {
			input = append(slices.Clip(input), labels.MustNewMatcher(labels.MatchEqual, name, r.Metric.Get(name)))
		}
		steps := rules.StepsIn(d.Time.Add(-2*lookback).UnixMilli(), d.Time.UnixMilli(), time.Second)
		for _, s := range d.query(rules.Query{Expr: fmt.Sprintf("max(timestamp(%s))", input), Steps: steps}) {
			for i := 1; i < len(s.Floats); i++ {
				if gap := s.Floats[i].F - s.Floats[i-1].F; gap > 0 {
					gaps = append(gaps, gap)
				}
			}
		}
		if slices.Sort(gaps); len(gaps) > 0 {
			return math.Round(gaps[len(gaps)/2])
		}
	}
	return 0
}

// modelSeries returns the inventory and its owners at the last step. It prefers the recorded series, which reflect the
// server's flags and remember missing GPUs.
func (d *doctor) modelSeries(rows []*row, steps rules.Steps) promql.Matrix {
	last := d.instant("max(last_over_time(%s[%s]) <= time())", metricHeartbeat, model.Duration(d.model.cfg.Expiry))
	if len(last) > 0 {
		d.LastRecorded = time.UnixMilli(millis(last[0].Floats[0].F)).UTC()
	}
	if d.ModelRunning = d.Time.Sub(d.LastRecorded) <= lookback; d.ModelRunning {
		return d.query(rules.Query{
			Expr:  rules.Named(metricInfo, metricFault, metricAllocated, metricShare).String(),
			Steps: rules.At(d.LastRecorded.UnixMilli()), Lookback: time.Millisecond,
		})
	}
	if len(d.found) == 0 {
		return nil
	}
	d.report("Run a server with the ruler role and without --no-gpu.model. It starts within three minutes of the first "+
		"samples. For history, see varve rules backfill --gpu.", "The model is not recorded, so no alert is evaluated.")
	t := &tracker{cfg: d.model.cfg, shards: shardsOf(rules.Shard{}), devices: map[string]*device{}}
	ended := func(s promql.Series) bool { return s.Floats[len(s.Floats)-1].T != steps.End }
	return slices.DeleteFunc(t.run(rows, nil, steps), ended)
}

// count fills in the census and the labels.
func (d *doctor) count(series promql.Matrix, rows []*row) {
	cfg := d.model.cfg
	wanted := []struct {
		name, metric string
		from         []string
	}{
		{"cluster", metricInfo, cfg.ClusterLabels},
		{"node", metricInfo, append(slices.Clip(cfg.NodeLabels), "instance")},
		{"rack", metricInfo, cfg.RackLabels},
		{"team", metricShare, cfg.TeamLabels},
		{"workload", metricShare, []string{"hpc_job", "job_id", "exported_pod", "kube_pod", "pod"}},
		{"scheduler", metricInfo, nil},
	}
	for _, w := range wanted {
		ids := map[string]bool{}
		values := map[string]bool{}
		from := map[string]bool{}
		for _, s := range series {
			if value := s.Metric.Get(w.name); value != "" && s.Metric.Get(model.MetricNameLabel) == w.metric {
				ids[s.Metric.Get("uuid")], values[value] = true, true
			}
		}
		for _, r := range rows {
			i := slices.IndexFunc(w.from, func(l string) bool { return r.get(l) != "" })
			if i >= 0 && r.field == fieldPresence && ids[r.id] {
				from[w.from[i]] = true
			}
		}
		d.Labels = append(d.Labels, LabelUse{w.name, len(ids), len(values), slices.Sorted(maps.Keys(from))})
	}
	c := &d.GPUs
	for _, s := range series {
		switch name, id := s.Metric.Get(model.MetricNameLabel), s.Metric.Get("uuid"); {
		case name == metricInfo:
			d.examinee(id).labels = s.Metric
			c.Reporting++
		case name == metricFault && s.Metric.Get("reason") == reasonMissing:
			d.examinee(id).missing = true
			c.Reporting, c.Missing = c.Reporting-1, c.Missing+1
		case name == metricAllocated:
			d.examinee(id).allocationKnown = true
			c.Allocated, c.Free = c.Allocated+int(s.Floats[0].F), c.Free+1-int(s.Floats[0].F)
		}
	}
	c.AllocationUnknown = c.Reporting - c.Allocated - c.Free
}

// misreading is a range of values that a field has only if its metric is in the wrong unit.
type misreading struct {
	field      field
	above, max float64
	factor     float64 // By which the values are too large.
	unit       string
}

// misreadings check the energy counter by its growth relative to the power.
var misreadings = []misreading{
	{fieldUtilization, 1.1, 110, 100, "percent instead of a ratio"},
	{fieldUtilization, 0, 0.0099, 0.01, "a ratio instead of percent"}, // Exporters report whole percent.
	{fieldPartition, 1.1, 110, 100, "percent instead of a ratio"},
	{"tensor_activity_ratio", 1.1, 110, 100, "percent instead of a ratio"},
	{fieldPower, 5e3, 5e6, 1e3, "milliwatts instead of watts"},
	{fieldPower, 5e6, 5e9, 1e6, "microwatts instead of watts"},
	{fieldPower, 0, 1, 1e-3, "kilowatts instead of watts"},
	{fieldEnergy, 50, 5e4, 1e3, "a unit that is 1,000 times too small"},
	{fieldEnergy, 5e4, 5e7, 1e6, "a unit that is a million times too small"},
	{fieldEnergy, 2e-4, 2e-3, 1e-3, "a unit that is 1,000 times too large"},
	{fieldMemoryUsed, 0, 1<<20 - 1, 1.0 / (1 << 20), "MiB instead of bytes"},
	{fieldMemoryUsed, 1 << 48, 1 << 60, 1 << 20, "bytes instead of MiB"},
	{fieldMemoryFree, 0, 1<<20 - 1, 1.0 / (1 << 20), "MiB instead of bytes"},
	{fieldMemoryFree, 1 << 48, 1 << 60, 1 << 20, "bytes instead of MiB"},
	{fieldMemoryTotal, 0, 1<<20 - 1, 1.0 / (1 << 20), "MiB instead of bytes"},
	{fieldMemoryTotal, 1 << 48, 1 << 60, 1 << 20, "bytes instead of MiB"},
	{"clock_hertz", 0, 1e4, 1e-6, "MHz instead of Hz"},
	{"clock_hertz", 1e13, 1e16, 1e6, "Hz instead of MHz"},
}

func (d *doctor) checkUnits(e *exporter) {
	power := map[string]float64{}
	for _, r := range e.rows {
		if r.field == fieldPower {
			power[r.id] = r.Floats[len(r.Floats)-1].F
		}
	}
	for _, m := range misreadings {
		var wrong *read
		ids := map[string]bool{}
		for _, r := range e.rows {
			first, last := r.Floats[0], r.Floats[len(r.Floats)-1]
			v := last.F
			if r.field == fieldEnergy {
				v = (last.F - first.F) / seconds(last.T-first.T) / power[r.id]
			}
			if r.field == m.field && v > m.above && v <= m.max {
				wrong, ids[r.id] = r.read, true
			}
		}
		if wrong != nil {
			field, fix := d.fixUnit(wrong, m.factor)
			d.report(fix, "On %s, %s seems to hold %s.", cliutil.Plural(len(ids), "GPU"), field, m.unit)
		}
		if wrong != nil && m.field == fieldPower {
			clear(power) // It cannot vouch for the energy.
		}
	}
}

// fixUnit names the fields behind a read whose values are too large by a factor, and says how to correct them.
func (d *doctor) fixUnit(r *read, factor float64) (field, fix string) {
	var names, aliases []string
	for _, p := range alias.DCGM() {
		reads := func(s rules.Selector) bool { return fieldName(s) == p.Alias }
		if slices.ContainsFunc(r.inputs, reads) && d.stored(p.Name) {
			names = append(names, p.Name)
			aliases = append(aliases, fmt.Sprintf("%s=%s*%.7g", p.Name, p.Alias, p.Factor*factor))
		}
	}
	if len(names) > 0 {
		return strings.Join(names, " or "),
			fmt.Sprintf("Start Varve with --query.metric-aliases='dcgm,%s'.", strings.Join(aliases, ","))
	}
	return fieldName(r.inputs[0]), fmt.Sprintf("Override the field %s of the source %s with the factor %.7g; "+
		"see varve gpu rules --help.", r.field, r.Name, cmp.Or(r.Factor, 1)/factor)
}

// checkDiverted reports the fields whose latest values are so far off that they were not stored under their own name.
func (d *doctor) checkDiverted() {
	// DCGM's sentinels and single bad samples are no sign of a wrong unit.
	diverted := d.instant("count by (%s) (count_over_time(%s[%s]) > 2 and (%[2]s < 2^31 - 16 or %[2]s > 2^31 < 2^47))",
		outofrange.SourceLabel, outofrange.MetricName, model.Duration(2*lookback))
	for _, s := range diverted {
		d.report("Correct the exporter, or pass --write.keep-out-of-range and override its factor in the source.",
			"%.0f series of %s keep having impossible values, which are stored as %s. Its unit may be wrong.",
			s.Floats[0].F, s.Metric.Get(outofrange.SourceLabel), outofrange.MetricName)
	}
}

// explainSilence says why no GPU is reporting.
func (d *doctor) explainSilence() {
	const silent = "No GPU has reported within %s"
	down := d.instant(`count(up{job=~".*(dcgm|gpu|nvidia|metrics-exporter|xpu).*"} == 0)`)
	switch {
	case len(down) > 0:
		exporters := cliutil.Plural(int(down[0].Floats[0].F), "exporter")
		d.report("Check that the exporters run, and that Prometheus can reach them.",
			silent+", and the scrapes of %s fail.", model.Duration(lookback), exporters)
	case len(d.instant("count(up or target_info)")) > 0:
		d.report("Scrape dcgm-exporter, AMD's device-metrics-exporter or nvidia_gpu_exporter, and check the relabeling.",
			silent+", although the tenant receives other metrics.", model.Duration(lookback))
	default:
		d.report("Check --tenant against the senders' X-Scope-OrgID header, and their remote write. For imported history, "+
			"pass --time.", silent+", nor has any scrape target of this tenant.", model.Duration(lookback))
	}
}

// checkScrapes reports the targets that answer for several nodes, and the positions that several GPUs hold at once.
func (d *doctor) checkScrapes(rows []*row) {
	cfg := &d.model.cfg
	nodes, ids := map[[2]string]string{}, map[[3]string]string{}
	var shared, crowded string
	for _, r := range rows {
		if r.field != fieldPresence || r.id == "" {
			continue
		}
		cluster, node, target := r.first(cfg.ClusterLabels), r.node(cfg), r.get(model.InstanceLabel)
		if key := [2]string{cluster, target}; target != "" && cmp.Or(nodes[key], node) != node {
			shared = fmt.Sprintf("The target %s serves several nodes, such as %s and %s.", target, nodes[key], node)
		} else {
			nodes[key] = node
		}
		position := cmp.Or(r.first(r.Labels.Slot), r.first(r.Labels.Index))
		if last := r.Floats[len(r.Floats)-1]; position == "" || r.partition != "" || last.T != d.Time.UnixMilli() {
			continue
		}
		if key := [3]string{cluster, node, position}; cmp.Or(ids[key], r.id) != r.id {
			crowded = fmt.Sprintf("The GPUs %s and %s both report from position %s of %s.", ids[key], r.id, position, node)
		} else {
			ids[key] = r.id
		}
	}
	if shared != "" {
		d.report("Scrape each exporter, not a load-balanced Service. Otherwise GPUs seem to come and go.", "%s", shared)
	}
	if crowded != "" {
		d.report("If nodes of several clusters have the same name, add the external label cluster.", "%s", crowded)
	}
}

// unread lists a metric of each accelerator or sharing scheme that has no source.
var unread = [][2]string{
	{"hami_vgpu_memory_allocated_bytes|vGPUMemoryAllocated", "HAMi, so the GPUs that it shares may seem free"},
	{"ceems_compute_unit_gpu_index_flag", "CEEMS, so the owners that it names are unknown"},
	{"npu_chip_info_power", "Ascend NPUs"},
	{"neuroncore_utilization_ratio", "AWS Neuron"},
	{"habanalabs_utilization", "Intel Gaudi"},
}

func (d *doctor) checkUnread() {
	for _, u := range unread {
		if d.stored(u[0]) {
			d.report("A source file can add an accelerator; see varve gpu rules --help.",
				"The model does not read the metrics of %s.", u[1])
		}
	}
}
