package report

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// suspectWindow is how far back evidence counts.
const suspectWindow = 28 * 24 * time.Hour

// Suspects ranks the nodes against which there is any evidence. Automation reads it, so fields may only be added.
type Suspects struct {
	Start time.Time `json:"start"`
	End   time.Time `json:"end"`
	Nodes []Suspect `json:"nodes"`
	// Notes say what the evidence lacks.
	Notes []string `json:"notes"`
}

// Suspect is the evidence against one node, in the order in which it decides the rank.
type Suspect struct {
	Rank            int       `json:"rank"`
	Cluster         string    `json:"cluster"`
	Node            string    `json:"node"`
	Episodes        []Episode `json:"episodes"`
	BlockedGPUHours float64   `json:"blockedGpuHours"`
	LinkFlaps       float64   `json:"linkFlaps"`
	// SlowHours is how long the node or one of its GPUs had a slow clock for which an alert fired.
	SlowHours float64 `json:"slowHours"`
	// Faults are the reasons for which GPUs are down now, and Alerts the names of the alerts that fire for the hardware.
	Faults []string `json:"faults"`
	Alerts []string `json:"alerts"`
}

// Episode is a failure of a node.
type Episode struct {
	ID      string    `json:"id"`
	Start   time.Time `json:"start"`
	End     time.Time `json:"end"`
	Reasons string    `json:"reasons"`
}

// FindSuspects ranks nodes by the four weeks up to the scope's AsOf.
func FindSuspects(ctx context.Context, query rules.QueryFunc, scope tally.Scope) (*Suspects, error) {
	scope.End = tally.HourEnd(scope.AsOf)
	scope.Start, scope.Team = scope.End.Add(-suspectWindow), ""
	r := newReader(ctx, billing.Source{Query: query}, &Request{Book: billing.Book{Scope: scope}})
	defer r.fail(nil)
	book := r.book
	firing := func(names string) string {
		return book.Selector("ALERTS", `alertstate="firing"`, `severity!="info"`, fmt.Sprintf("alertname=~%q", names))
	}
	var recorded, flaps, faults, alerts tally.Amounts
	rd := tally.NewReader(ctx, query)
	slowAlerts := tally.Timeline{}
	// The queries run concurrently until rd.Wait, and append to their results. faults gets the faults of nodes here, and
	// the faults of GPUs below.
	rd.StartInstant(&faults, book.Selector(failure.MetricNodeFaults, `source!="varve"`), book.AsOf)
	rd.StartInstant(&recorded, book.Total(ledger.RecordedSeconds, nil), book.End)
	rd.StartInstant(&flaps, book.Total("varve:port_link_downs", []string{"cluster", "node"}), book.End)
	rd.StartTimeline(slowAlerts,
		"group by (cluster, node) (count_over_time("+firing("GPUNodeSlow|GPUStraggler")+"[1h]))", book.Span().EveryHour())
	// If a whole cluster is silent, its monitoring has more likely failed, and automation must not drain every node.
	const unmonitored = faultMetric + `{reason="missing"} and on (cluster) varve:cluster_silent_nodes`
	rd.StartInstant(&faults, book.Selector(faultMetric)+" unless ("+unmonitored+")", book.AsOf)
	// One bad NVLink causes errors on the sound nodes of its rack too.
	rackWide := fmt.Sprintf("%s and on (cluster, rack) count by (cluster, rack) (%[1]s) > 1", firing("GPULinkErrors"))
	rd.StartInstant(&alerts, firing("(GPU|Port).*")+" unless ("+rackWide+")", book.AsOf)
	warnings, err := rd.Wait()
	if err != nil {
		return nil, err
	}
	failures, slowHours := listFailures(book, failureDataOf(r)), readSlowHours(r, slowAlerts)
	unreliable := describeUnreliable(r, func(string) bool { return true })
	if err := context.Cause(r.ctx); err != nil {
		return nil, err
	}
	warnings = slices.Compact(slices.Sorted(slices.Values(append(warnings, r.warnings...))))

	s := &Suspects{Start: book.Start, End: book.End, Nodes: []Suspect{}, Notes: append([]string{}, warnings...)}
	if !book.FirstProvisional(book.Start, book.End).IsZero() {
		s.Notes = append(s.Notes, "The ranking is provisional: some hours have yet to be recomputed.")
	}
	if days := recorded.Sum() / 86400; days < suspectWindow.Hours()/24-1 {
		s.Notes = append(s.Notes, fmt.Sprintf("The ledger covers only %.1f of the 28 days.", days))
	}
	s.Notes = append(s.Notes, unreliable...)

	nodes := map[string]*Suspect{}
	at := func(cluster, node string) *Suspect {
		key := cluster + tally.KeySeparator + node
		if nodes[key] == nil {
			nodes[key] = &Suspect{Cluster: cluster, Node: node, Episodes: []Episode{}, Faults: []string{}, Alerts: []string{}}
		}
		return nodes[key]
	}
	of := func(x tally.Amount) *Suspect { return at(x.Get("cluster"), x.Get("node")) }
	for _, f := range failures {
		n := at(f.cluster, f.node)
		n.Episodes = append(n.Episodes, Episode{
			ID: f.id, Start: f.timing.span.Start, End: f.timing.span.End, Reasons: f.records.List("reason"),
		})
		n.BlockedGPUHours += f.losses.Where("state", ledger.Blocked).Sum() / 3600
	}
	for _, x := range flaps {
		of(x).LinkFlaps += x.Value
	}
	for _, x := range slowHours {
		of(x).SlowHours += x.Value
	}
	add := func(set *[]string, name string) {
		*set = slices.Compact(slices.Sorted(slices.Values(append(*set, name))))
	}
	for _, x := range faults {
		add(&of(x).Faults, strings.TrimSpace(x.Get("reason")+" "+x.Get("xid")))
	}
	for _, x := range alerts {
		add(&of(x).Alerts, x.Get("alertname"))
	}

	for _, n := range slices.SortedFunc(maps.Values(nodes), compareSuspects) {
		if n.Node != "" {
			n.Rank = len(s.Nodes) + 1
			s.Nodes = append(s.Nodes, *n)
		}
	}
	return s, nil
}

// readSlowHours returns the slow time of each node in each hour. alerts has the nodes with an alert in each hour.
//
// An alert says that a slow clock is the node's fault, not that of a power limit or the rack's cooling. But an alert
// fires 15 minutes late and lingers, so the time comes from the model's own series.
func readSlowHours(r *reader, alerts tally.Timeline) (hours tally.Amounts) {
	if len(alerts) == 0 {
		return nil
	}
	book := r.book
	named := tally.IsOneOf("node", keys(alerts.All().Groups("node")))
	steps := func(metric string) string {
		return fmt.Sprintf("sum by (cluster, node, uuid) (count_over_time(%s[1h]))", book.Selector(metric, named))
	}
	// GPUs that are slow together count once, so the one that was slow for longest stands for its node.
	expr := fmt.Sprintf("clamp_max(max by (cluster, node) (%s or %s) * scalar(avg(avg_over_time(%s[1h]))) / 3600, 1)",
		steps("varve:gpu_slow_clock_ratio"), steps("varve:node_slow_clock_ratio"), ledger.RecordedSeconds)
	slow := tally.Timeline{}
	r.run(func(rd *tally.Reader) { rd.StartTimeline(slow, expr, book.Span().EveryHour()) })
	for _, hour := range slices.Sorted(maps.Keys(slow)) {
		// A node that is slow from 9:50 on gets its alert in the next hour.
		alerted := slices.Concat(alerts[hour], alerts[hour+3600]).Groups("cluster", "node")
		for _, x := range slow[hour] {
			if alerted[x.Key("cluster", "node")] != nil {
				hours = append(hours, x)
			}
		}
	}
	return hours
}

// lastFailure returns the start of the latest episode, or zero.
// Episodes are in the order of time, as listFailures returns them.
func (s *Suspect) lastFailure() time.Time {
	if len(s.Episodes) == 0 {
		return time.Time{}
	}
	return s.Episodes[len(s.Episodes)-1].Start
}

// compareSuspects puts recent failures first among equals, because failures come in bursts.
func compareSuspects(a, b *Suspect) int {
	return cmp.Or(
		cmp.Compare(len(b.Episodes), len(a.Episodes)), b.lastFailure().Compare(a.lastFailure()),
		cmp.Compare(b.BlockedGPUHours, a.BlockedGPUHours),
		cmp.Compare(b.LinkFlaps, a.LinkFlaps), cmp.Compare(b.SlowHours, a.SlowHours),
		cmp.Compare(len(b.Faults)+len(b.Alerts), len(a.Faults)+len(a.Alerts)),
		cmp.Compare(a.Cluster, b.Cluster), cmp.Compare(a.Node, b.Node),
	)
}

// WriteText writes all suspects as a table.
func (s *Suspects) WriteText(out io.Writer) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "Suspect nodes, %s to %s\n\n", s.Start.Format(tally.TimeFormat), s.End.Format(tally.TimeFormat+" MST"))
	fmt.Fprintln(w, "RANK\tCLUSTER\tNODE\tEPISODES\tBLOCKED GPU-HOURS\tLINK FLAPS\tSLOW HOURS\tLAST EPISODE\tNOW")
	for _, n := range s.Nodes {
		last := "-"
		if len(n.Episodes) > 0 {
			e := n.Episodes[len(n.Episodes)-1]
			last = e.Start.Format(tally.TimeFormat) + ", " + e.Reasons
		}
		fmt.Fprintf(w, "%d\t%s\t%s\t%d\t%.1f\t%.0f\t%.1f\t%s\t%s\n", n.Rank,
			cliutil.Printable(n.Cluster), cliutil.Printable(n.Node),
			len(n.Episodes), n.BlockedGPUHours, n.LinkFlaps, n.SlowHours, cliutil.Printable(last),
			cliutil.Printable(cmp.Or(strings.Join(slices.Concat(n.Faults, n.Alerts), ", "), "-")))
	}
	for _, note := range s.Notes {
		fmt.Fprintln(w, note)
	}
	return w.Flush()
}
