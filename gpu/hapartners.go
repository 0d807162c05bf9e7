package gpu

import (
	"context"
	"fmt"
	"time"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// metricHAPartners has a series for each server that sends with a replica label. Its value is 1 if another server
// scrapes one of its targets, as in a pair, and 0 for a single server or a shard. The rule HAServerSilent reads it,
// because a rule file cannot name the tenant's replica labels. It is recorded only live, and never recomputed.
const metricHAPartners = source.ReservedPrefix + "ha_partners"

// HAPartners records which of a tenant's senders are in HA pairs. It is not safe for concurrent use.
type HAPartners struct {
	clusterLabels []string
	replicaLabels []string
	out           *output.Writer
}

// NewHAPartners returns a recorder for a tenant with the given replica labels.
func (m *Model) NewHAPartners(replicaLabels []string) *HAPartners {
	return &HAPartners{clusterLabels: m.cfg.ClusterLabels, replicaLabels: replicaLabels, out: output.New()}
}

// Record writes one step.
func (p *HAPartners) Record(
	ctx context.Context, query rules.QueryFunc, step rules.Steps, write output.WriteFunc,
) error {
	type sender struct{ cluster, server string }
	partners := map[sender]float64{}
	for _, label := range p.replicaLabels {
		// HAServerSilent depends on this lookback to tell a renamed server from a pair.
		servers, err := query(ctx, rules.Query{Expr: p.expr(label), Steps: step, Lookback: 5 * time.Minute, Internal: true})
		if err != nil {
			return err
		}
		for _, s := range servers {
			key := sender{cluster: source.First(s.Metric.Get, p.clusterLabels), server: s.Metric.Get(label)}
			partners[key] = max(partners[key], s.Floats[0].F) // PromQL's max returns only floats.
		}
	}
	p.out.Steps = step
	p.out.Time = step.Start
	for s, count := range partners {
		// HAServerSilent sums the values to get the time spent in a pair. A single server that was renamed three times
		// overlaps with three old names for four minutes, which must not count as twelve.
		p.out.MaxTotal(metricHAPartners, min(count, 1), "cluster", s.cluster, "server", s.server)
	}
	return p.out.Flush(ctx, write)
}

// expr returns the expression of the partners of the servers that have a replica label.
func (p *HAPartners) expr(label string) string {
	by := fmt.Sprintf("%q", label)
	for _, name := range p.clusterLabels {
		by += fmt.Sprintf(", %q", name)
	}
	up := fmt.Sprintf(`up{%q!=""}`, label)
	return fmt.Sprintf("max by (%s) (0 * %s + ignoring (%q) group_left () count without (%[3]q) (%[2]s)) - 1",
		by, up, label)
}
