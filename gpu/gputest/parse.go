package gputest

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

// testCase is the input of a case.
type testCase struct {
	t         *testing.T
	pos       string
	last      int // The last minute.
	db        DB
	targets   []target
	sources   [][]byte
	verdicts  []failure.Verdict
	doctor    string   // A part of the diagnosis at the end.
	shown     []string // Further expressions to print.
	showsRuns bool
}

// Add adds the series that some lines of a case describe.
func (db DB) Add(t *testing.T, lines ...string) {
	c := &testCase{t: t, last: LastMinute, db: db}
	for _, line := range lines {
		c.add(strings.Fields(line))
	}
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
	return int(c.number(first)), int(c.number(cmp.Or(last, fmt.Sprint(c.last))))
}

// series adds a series whose values are like "0-30=4", "31-" for 1, or "0-=+60" for a counter.
func (c *testCase) series(values []string, format string, args ...any) {
	last := 0.0
	for _, text := range values {
		minutes, v, _ := strings.Cut(text, "=")
		from, to := c.span(minutes)
		c.db.Scrape(fmt.Sprintf(format, args...), from, to, 1, func(int) float64 {
			if !strings.HasPrefix(v, "+") {
				last = 0
			}
			last += c.number(cmp.Or(v, "1"))
			return last
		})
	}
	c.db.DropOverwritten()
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
	case "target":
		from, to := c.span(words[1])
		c.targets = append(c.targets, target{from, to, regexp.MustCompile(words[2]), parseLabels(text(3))})
	case "no-stale-markers":
		c.db.DropStaleMarkers()
	case "model":
		c.db.setModel(text(1))
	case "clear":
		c.db.Act(inventory.ActionClear, words[1], int(c.number(words[2])))
	case "list":
		from, to := c.span(words[1])
		age := c.number(words[2])
		c.db.Scrape("slurm_job_list_timestamp_seconds", from, c.last, 1, func(m int) float64 {
			return source.Seconds(Minute(min(m, to))) - age
		})
	case "verdict":
		from, to := c.span(words[2])
		verdict := failure.Verdict{
			From: Minute(from), To: Minute(to + 1), IsFailure: words[3] == "failure", Reason: text(4),
		}
		if namespace, name, isWorkload := strings.Cut(words[1], "/"); isWorkload {
			verdict.Namespace, verdict.Workload = namespace, name
		} else {
			verdict.Node = words[1]
		}
		c.verdicts = append(c.verdicts, verdict)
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
			c.series([]string{fmt.Sprint(minutes, "=", Minute(int(c.number(at)))/1000)}, "%s", text(name))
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
		for m := range c.last + 1 {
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
		c.db.run(node, first, last-first+1, strings.TrimPrefix(args[1], "-"), c.phases(args[2:]), c.last)
	case "reading":
		first, last := c.span(args[0])
		for i := first; i <= last; i++ {
			c.series(args[2:], `DCGM_FI_DEV_%s{UUID=%q, Hostname=%q, gpu="%d", modelName="H100"}`,
				args[1], gpuUUID(node, i), node, i)
		}
	case "instance":
		index, id, _ := strings.Cut(args[1], ".")
		activity := c.number(args[4])
		for owner := range strings.SplitSeq(args[3], ",") {
			ls := fmt.Sprintf(`{UUID=%q, Hostname=%q, gpu=%q, modelName="H100", GPU_I_ID=%q, GPU_I_PROFILE=%q, %s}`,
				gpuUUID(node, int(c.number(index))), node, index, id, args[2], OwnerLabels(strings.TrimPrefix(owner, "-")))
			c.series([]string{args[0] + "=" + args[4]}, "DCGM_FI_PROF_GR_ENGINE_ACTIVE%s", ls)
			c.series([]string{fmt.Sprint(args[0], "=", 10+9000*activity)}, "DCGM_FI_DEV_FB_USED%s", ls)
			for _, field := range args[5:] {
				name, v, _ := strings.Cut(field, "=")
				c.series([]string{args[0] + "=" + v}, "DCGM_FI_DEV_%s%s", name, ls)
			}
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
		c.db.kubePod(node, args[1], c.number(args[2]), from, to, c.last)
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
