package gpu

import (
	"cmp"
	"fmt"
	"maps"
	"path"
	"path/filepath"
	"slices"
	"sort"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// TestCases runs the cases of each stage. testdata/cases/README.md describes their format.
func TestCases(t *testing.T) {
	t.Parallel()
	m, err := New(DefaultConfig())
	require.NoError(t, err)
	paths, err := filepath.Glob("testdata/cases/*/*")
	require.NoError(t, err)
	require.NotEmpty(t, paths)
	for _, file := range paths {
		t.Run(strings.TrimPrefix(file, "testdata/cases/"), func(t *testing.T) {
			t.Parallel()
			datadriven.RunTest(t, file, func(t *testing.T, d *datadriven.TestData) string {
				require.Equal(t, "run", d.Cmd, d.Pos)
				c := &testCase{t: t, pos: d.Pos, db: memDB{}}
				for line := range strings.Lines(strings.ReplaceAll(d.Input, "\n  ", " ")) {
					c.add(strings.Fields(line))
				}
				return c.run(m)
			})
		})
	}
}

// testCase is the input of a case.
type testCase struct {
	t           *testing.T
	pos         string
	db          memDB
	sources     [][]byte
	corrections []failure.Verdict
	doctor      string   // A part of the diagnosis at the end.
	shown       []string // Further expressions to print.
	showsRuns   bool
}

func (c *testCase) number(text string) float64 {
	v, err := strconv.ParseFloat(text, 64)
	require.NoError(c.t, err, c.pos)
	return v
}

// span parses "31-60", "31-" or "31". Both ends are included.
func (c *testCase) span(text string) (from, to int) {
	first, last, isRange := strings.Cut(text, "-")
	if !isRange {
		last = first
	}
	return int(c.number(first)), int(c.number(cmp.Or(last, fmt.Sprint(lastMinute))))
}

// series adds a series whose values are like "0-30=4", "31-" for 1, or "0-=+60" for a counter.
func (c *testCase) series(values []string, format string, args ...any) {
	last := 0.0
	for _, text := range values {
		minutes, v, _ := strings.Cut(text, "=")
		from, to := c.span(minutes)
		c.db.scrape(fmt.Sprintf(format, args...), from, to, 1, func(int) float64 {
			if !strings.HasPrefix(v, "+") {
				last = 0
			}
			last += c.number(cmp.Or(v, "1"))
			return last
		})
	}
	c.db.dropOverwritten()
}

// phases parses loads such as "0:training" and "20:util=100,watts=400".
func (c *testCase) phases(texts []string) phases {
	all := phases{}
	for _, text := range texts {
		from, name, _ := strings.Cut(text, ":")
		l, isNamed := map[string]load{"training": training, "hanging": hanging, "resting": resting, "absent": absent}[name]
		readings := map[string]*float64{
			"util": &l.utilization, "memory": &l.memory, "tensor": &l.tensor, "watts": &l.power, "mean-watts": &l.meanPower,
			"clock": &l.clock,
		}
		for pair := range strings.SplitSeq(name, ",") {
			if key, v, _ := strings.Cut(pair, "="); !isNamed {
				require.Contains(c.t, readings, key, c.pos)
				*readings[key] = c.number(v)
			}
		}
		all[int(c.number(from))] = l
	}
	return all
}

// add applies a line of the input.
func (c *testCase) add(words []string) {
	text := func(from int) string { return strings.Join(words[from:], " ") }
	switch words[0] {
	case "series":
		name := 1 + slices.IndexFunc(words[1:], func(w string) bool { return w[0] > '9' })
		c.series(words[1:name], "%s", text(name))
	case "interrupt":
		from, to := c.span(words[1])
		c.db.interrupt(text(2), from, to)
	case "no-stale-markers":
		c.db.dropStaleMarkers()
	case "model":
		c.db.setModel(text(1))
	case "clear":
		c.db.act(inventory.ActionClear, words[1], int(c.number(words[2])))
	case "list":
		from, to := c.span(words[1])
		age := c.number(words[2])
		c.db.scrape("slurm_job_list_timestamp_seconds", from, lastMinute, 1, func(m int) float64 {
			return source.Seconds(minute(min(m, to))) - age
		})
	case "correct":
		from, to := c.span(words[2])
		verdict := failure.Verdict{
			From: minute(from), To: minute(to + 1), IsFailure: words[3] == "failure", Reason: text(4),
		}
		if namespace, name, isWorkload := strings.Cut(words[1], "/"); isWorkload {
			verdict.Namespace, verdict.Workload = namespace, name
		} else {
			verdict.Node = words[1]
		}
		c.corrections = append(c.corrections, verdict)
	case "source":
		c.sources = append(c.sources, []byte(text(1)))
	case "doctor":
		c.doctor = text(1)
	case "runs":
		c.showsRuns = true
	case "times":
		name := slices.IndexFunc(words[1:], func(w string) bool { return w[0] > '9' }) + 1
		for _, value := range words[1:name] {
			minutes, at, _ := strings.Cut(value, "=")
			c.series([]string{fmt.Sprint(minutes, "=", minute(int(c.number(at)))/1000)}, "%s", text(name))
		}
	case "show":
		c.shown = append(c.shown, text(1))
	default:
		for node := range strings.SplitSeq(words[1], ",") {
			c.addToNode(words[0], node, words[2:])
		}
	}
}

func (c *testCase) addToNode(verb, node string, args []string) {
	const condition = `kube_node_status_condition{node=%q, condition=%q, status=%q}`
	always := []string{"0-"}
	// except returns the values of a series that has another value in some minutes.
	except := func(usual, other string, spans []string) (values []string) {
		for m := range lastMinute + 1 {
			v := usual
			for _, text := range spans {
				if from, to := c.span(text); from <= m && m <= to {
					v = other
				}
			}
			values = append(values, fmt.Sprint(m, "=", v))
		}
		return values
	}
	switch verb {
	case "gpus":
		first, last := c.span(args[0])
		c.db.run(node, first, last-first+1, strings.TrimPrefix(args[1], "-"), c.phases(args[2:]))
	case "reading":
		first, last := c.span(args[0])
		for i := first; i <= last; i++ {
			c.series(args[2:], `DCGM_FI_DEV_%s{UUID=%q, Hostname=%q, gpu="%d", modelName="H100"}`,
				args[1], gpuUUID(node, i), node, i)
		}
	case "port-down":
		c.series(except("4", "1", args), `node_infiniband_state_id{node=%q, device="mlx5_0"}`, node)
	case "node":
		c.series(always, "kube_node_info{node=%q}", node)
		c.series(except("1", "0", args[min(1, len(args)):]), condition, node, "Ready", "true")
	case "capacity", "allocatable":
		c.series(args, `kube_node_status_%s{node=%q, resource="nvidia_com_gpu"}`, verb, node)
	case "pod":
		from, to := c.span(args[0])
		c.db.kubePod(node, args[1], c.number(args[2]), from, to)
	case "cordon":
		c.series(args, "kube_node_spec_unschedulable{node=%q}", node)
	case "taint":
		c.series(args[:1], `kube_node_spec_taint{node=%q, key=%q, effect="NoSchedule"}`, node, args[1])
	case "condition":
		name, status, _ := strings.Cut(args[1], "=")
		c.series(args[:1], condition, node, name, cmp.Or(status, "true"))
	case "state":
		for _, text := range args {
			minutes, state, _ := strings.Cut(text, "=")
			c.series([]string{minutes}, "slurm_node_status{node=%q, status=%q}", node, state)
		}
	case "drain":
		c.series(args[:1], "slurm_node_drain_reason_info{node=%q, reason=%q}", node, strings.Join(args[1:], " "))
	case "job":
		account, id, _ := strings.Cut(args[1], "/")
		c.series(args[:1], "slurm_job_info{job_id=%q, account=%q}", id, account)
		c.series([]string{args[0] + "=" + args[2]}, "slurm_job_gpus{job_id=%q, node=%q, indexes=%q}",
			id, node, strings.Join(args[3:], ""))
	default:
		c.t.Fatalf("%s: unknown input %q", c.pos, verb)
	}
}

func (c *testCase) run(m *Model) string {
	t := c.t
	spec := m.Spec(nil, c.sources).WithVerdicts(c.corrections)
	o := replayModel(t, spec, c.db, minute(0), minute(lastMinute))
	lines := slices.Concat(o.states(), o.failures(), o.outages())
	if c.showsRuns {
		lines = append(lines, o.runs()...)
	}
	for _, expr := range c.shown {
		for _, s := range o.at(minute(lastMinute), expr) {
			lines = append(lines, fmt.Sprint(s.Metric, " ", s.Floats[0].F))
		}
	}
	if alerts := o.alerts(); alerts != "" {
		lines = append(lines, "alerts: "+alerts)
	}

	assert.Empty(t, o.spans("sum by (uuid) ("+ledger.GPUSeconds+") != 60"), "%s: a GPU's time must add up", c.pos)
	assert.Empty(t, o.spans(ledger.GPUSeconds+`{state="blocked"} unless on (failure) `+failure.MetricRecords),
		"%s: only an open failure may block", c.pos)
	assert.Empty(t, o.spans("sum by (workload) ("+run.MetricSeconds+") != sum by (workload) ("+ledger.GPUSeconds+")"),
		"%s: a run's phases must add up", c.pos)
	assert.Empty(t, o.at(minute(lastMinute), "sum by (workload, phase) (sum_over_time("+run.MetricSeconds+"[3h])) < 0"),
		"%s: only booked time may move", c.pos)
	if c.doctor != "" {
		d, err := m.Diagnose(t.Context(), c.db.query, time.UnixMilli(minute(lastMinute)), Patient{Sources: spec.Sources})
		require.NoError(t, err)
		assert.Contains(t, fmt.Sprint(d.Problems, d.Alerts, d.Runs), c.doctor, c.pos)
	}
	t.Log(c.pos)
	if testing.Short() {
		requireSameAfterRestarts(t, spec, c.db, 33, lastMinute, lastMinute) // Most faults begin at minute 31.
	} else {
		requireSameAfterRestarts(t, spec, c.db, 2, lastMinute, 5)
	}
	return strings.Join(lines, "\n")
}

// requireSameAfterRestarts compares one run with live evaluation from a minute on, by recorders that are replaced after
// some steps, and continue from the stored checkpoint.
func requireSameAfterRestarts(t *testing.T, spec *Spec, db memDB, from, to, steps int) {
	all := recordMinutes(t, NewRecorder(spec, Options{}), db.query, 0, to)
	db.insert(filter(all, func(p promql.FPoint) bool { return p.T < minute(from) })...)
	for n := from; n <= to; n += steps {
		last := min(to, n+steps-1)
		want := filter(all, func(p promql.FPoint) bool { return minute(n) <= p.T && p.T <= minute(last) })
		got := recordMinutes(t, NewRecorder(spec, Options{}), db.query, n, last)
		sort.Sort(want)
		sort.Sort(got)
		requireSameMatrix(t, want, got, "restart at minute %d", n)
		db.insert(got...)
	}
}

// minuteOf converts from Unix seconds.
func minuteOf(unix float64) int { return int(unix-float64(origin.Unix())) / 60 }

// states lists the states of the GPUs, as in "n1 0,1: 0-30 busy ml/a; 31- blocked ml/a #1". GPUs of a node with the
// same history share a line.
func (o outcome) states() (lines []string) {
	type place struct{ node, index string }
	entries := map[place]*[lastMinute + 2]string{}
	ids := o.failureIDs()
	for _, s := range o.recorded.matrix(rules.Named(ledger.GPUSeconds)...) {
		get := s.Metric.Get
		key := place{get("node"), get("gpu")}
		entries[key] = cmp.Or(entries[key], new([lastMinute + 2]string))
		text := strings.TrimSpace(get("state") + " " + path.Join(get("team"), get("workload")))
		if i := slices.Index(ids, get("failure")); i >= 0 {
			text += fmt.Sprint(" #", i+1)
		}
		for _, p := range s.Floats {
			entry := &entries[key][minuteOf(source.Seconds(p.T))]
			if p.F == 60 {
				*entry = text
			} else if p.F > 0 {
				*entry = strings.TrimPrefix(fmt.Sprintf("%s + %.2f %s", *entry, p.F/60, text), " + ")
			}
		}
	}

	indexes := map[[2]string][]string{} // By node and history.
	for key, byMinute := range entries {
		var periods []string
		from := 0
		for m := 0; m <= lastMinute; m++ {
			if byMinute[m] == byMinute[m+1] {
				continue
			}
			if byMinute[m] != "" {
				periods = append(periods, formatSpan(from, m)+" "+byMinute[m])
			}
			from = m + 1
		}
		var wrapped []string
		for some := range slices.Chunk(periods, 4) {
			wrapped = append(wrapped, strings.Join(some, "; "))
		}
		group := [2]string{key.node, strings.Join(wrapped, ";\n  ")}
		indexes[group] = append(indexes[group], key.index)
	}
	for group, list := range indexes {
		slices.Sort(list)
		lines = append(lines, fmt.Sprintf("%s %s: %s", group[0], strings.Join(list, ","), group[1]))
	}
	return slices.Sorted(slices.Values(lines))
}

func formatSpan(from, to int) string {
	switch to {
	case lastMinute:
		return fmt.Sprint(from, "-")
	case from:
		return fmt.Sprint(from)
	}
	return fmt.Sprint(from, "-", to)
}

func (o outcome) failureIDs() []string {
	return slices.Sorted(maps.Keys(o.by(minute(lastMinute), "count_over_time("+failure.MetricRecords+"[3h])", "failure")))
}

// describe returns the node, the minutes and the reasons of the series of one failure or outage.
func (o outcome) describe(selector string) (when, reasons string) {
	found := o.at(minute(lastMinute), "max_over_time("+selector+"[3h])")
	distinct := map[string]bool{}
	end := 0
	for _, s := range found {
		reason := s.Metric.Get("reason")
		if s.Metric.Has("standing") {
			reason = "(" + reason + ")"
		}
		distinct[reason] = true
		end = max(end, minuteOf(s.Floats[0].F))
	}
	since, err := strconv.ParseFloat(found[0].Metric.Get("since"), 64)
	require.NoError(o.t, err)
	when = strings.TrimSpace(found[0].Metric.Get("node") + " " + formatSpan(minuteOf(since), end-1))
	return when, strings.Join(slices.Sorted(maps.Keys(distinct)), ", ")
}

// failures lists the records, as in "failure #1 n1 31-60, 30m down, 1 counted: xid 79".
func (o outcome) failures() (lines []string) {
	downtime := o.by(minute(lastMinute), "sum_over_time("+failure.MetricDowntime+"[3h]) / 60", "failure")
	parts := o.by(minute(lastMinute), "sum_over_time("+failure.MetricFailedParts+"[3h])", "failure")
	for i, id := range o.failureIDs() {
		when, reasons := o.describe(fmt.Sprintf("%s{failure=%q}", failure.MetricRecords, id))
		lines = append(lines, fmt.Sprintf("failure #%d %s, %vm down, %v counted: %s",
			i+1, when, downtime[id], parts[id], reasons))
	}
	return lines
}

// runs lists the runs, as in "run 7 0-60 completed, waited 5m: 10 starting, 50 productive".
func (o outcome) runs() (lines []string) {
	end := minute(lastMinute)
	for _, s := range o.at(end, "topk by (workload, run) (1, max_over_time("+run.MetricInfo+"[3h]))") {
		get := s.Metric.Get
		read := func(function, metric, by string) map[string]float64 {
			return o.by(end, fmt.Sprintf("%s(%s{workload=%q, run=%q}[3h])", function, metric, get("workload"), get("run")), by)
		}
		from := minuteOf(read("last_over_time", run.MetricStart, "cluster")[""])
		to := minuteOf(read("last_over_time", run.MetricEnd, "cluster")[""])
		name := path.Join(get("user"), get("workload"))
		line := fmt.Sprintf("run %s %s %s", name, formatSpan(max(0, from), to), get("state"))
		for _, seconds := range read("max_over_time", run.MetricAttemptWait, "cluster") {
			line += fmt.Sprintf(", waited %vm", seconds/60)
		}
		if _, isLowerBound := read("max_over_time", run.MetricAttemptWait, "lower_bound")["true"]; isLowerBound {
			line += " or more"
		}
		interruptions := read("sum_over_time", run.MetricInterruptions, "failure")
		for _, id := range slices.Sorted(maps.Keys(interruptions)) {
			line += fmt.Sprintf(", interrupted %v", interruptions[id])
			if id != "" {
				line += fmt.Sprint(" by #", slices.Index(o.failureIDs(), id)+1)
			}
		}
		var parts []string
		seconds := read("sum_over_time", run.MetricSeconds, "phase")
		for _, phase := range append(run.Phases(), run.Serving) {
			if seconds[phase] != 0 {
				parts = append(parts, fmt.Sprint(seconds[phase]/60, " ", phase))
			}
		}
		lines = append(lines, line+":\n  "+strings.Join(parts, ", "))
	}
	return slices.Sorted(slices.Values(lines))
}

// outages lists the outages, as in "outage n1 31-60 unexplained: cordoned".
func (o outcome) outages() (lines []string) {
	all := "group by (node, since, kind) (count_over_time(" + failure.MetricOutages + "[3h]))"
	for _, s := range o.at(minute(lastMinute), all) {
		when, reasons := o.describe(failure.MetricOutages + s.Metric.String())
		lines = append(lines, fmt.Sprintf("outage %s %s: %s", when, s.Metric.Get("kind"), reasons))
	}
	return slices.Sorted(slices.Values(lines))
}
