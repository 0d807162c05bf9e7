package capacity

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// maxDifference is the share of a cluster's GPU time by which the ledger may differ from the scheduler.
const maxDifference = 0.01

// check compares the ledger of a cluster with its scheduler over some hours. Statements store it.
type check struct {
	Cluster string `json:"cluster"`
	Check   string `json:"check"` // See allocation.CheckAllocation.
	Hours   int    `json:"hours"` // The number of hours for which the scheduler gave figures.

	// These are in GPU-seconds.
	Scheduler float64 `json:"scheduler"`
	Ledger    float64 `json:"ledger"`
	// Difference is the sum of each hour's absolute difference. A job that the exporter sees a minute late, and for a
	// minute too long, cancels out. A day or a node that is billed twice and another that is not billed do not.
	Difference float64 `json:"difference"`

	// unowned is the part of Difference that the scheduler has allocated, and that has no owner in the ledger.
	unowned float64

	mostDifferent, mostUnowned amount // The worst hours.
}

func (c check) differs() bool { return c.Difference > maxDifference*c.Scheduler }

// lacksOwners reports whether too much time is billed to nobody. No other difference stops the closing of a month: an
// exporter may start late, or name workloads that the scheduler does not count.
func (c check) lacksOwners() bool { return c.unowned > maxDifference*c.Scheduler }

func (c check) status() string {
	switch {
	case c.Hours == 0:
		return "not checked"
	case c.differs():
		return "differs"
	}
	return "agrees"
}

// readChecks starts to read both sides of the checks for each hour, and the lasting differences of nodes.
// The result maps the start of each hour to its sums, and is complete only after rd.wait.
// A node's difference is lasting once it has persisted for 15 minutes; see allocation.UnaccountedSeconds.
func (r *Request) readChecks(rd *reader, of span) timeline {
	sides := timeline{}
	by := []string{"cluster", "check", "side"}
	rd.startTimeline(sides, r.sumOver(allocation.CheckSeconds, time.Hour, by), of.everyHour())
	rd.startTimeline(sides, r.sumOver(allocation.UnaccountedSeconds, time.Hour, by), of.everyHour())
	return sides
}

// checksOf sums up the result of readChecks. The given clusters are listed even if they have not been checked.
func checksOf(sides timeline, clusters []string) (checks []check) {
	sums := map[string]check{}
	for _, cluster := range clusters {
		for _, name := range []string{allocation.CheckAllocation, allocation.CheckCapacity} {
			sums[cluster+keySeparator+name] = check{}
		}
	}

	for _, start := range slices.Sorted(maps.Keys(sides)) {
		for key, both := range sides[start].groups("cluster", "check") {
			if len(both.where("side", allocation.SideScheduler)) == 0 {
				continue
			}
			scheduler := both.where("side", allocation.SideScheduler).sum()
			booked := both.where("side", allocation.SideLedger).sum()
			c := sums[key]
			c.Hours++
			c.Scheduler += scheduler
			c.Ledger += booked
			ofNodes := both.where("side", "").sum() // From allocation.UnaccountedSeconds.
			// Errors of different nodes can cancel out in the totals, but not in ofNodes. Both may show the same error, so
			// they are not added.
			difference := max(math.Abs(scheduler-booked), ofNodes)
			c.Difference += difference
			if difference > c.mostDifferent.value {
				c.mostDifferent = amount{value: difference, start: start}
			}
			if both[0].Get("check") == allocation.CheckAllocation {
				unowned := max(scheduler-booked, ofNodes, 0)
				c.unowned += unowned
				if unowned > c.mostUnowned.value {
					c.mostUnowned = amount{value: unowned, start: start}
				}
			}
			sums[key] = c
		}
	}

	for _, key := range slices.Sorted(maps.Keys(sums)) {
		c := sums[key]
		c.Cluster, c.Check, _ = strings.Cut(key, keySeparator)
		checks = append(checks, c)
	}
	return checks
}

// checkMonth returns the checks of the days of a new statement.
func (r *Request) checkMonth(ctx context.Context, query rules.QueryFunc, of span, days []billedDay) ([]check, error) {
	// The checks cover whole clusters, whichever series the caller's credential is restricted to.
	rd := newReader(tenant.Unrestrict(ctx), query)
	sides := r.readChecks(rd, of)
	if _, err := rd.wait(); err != nil { // The queries of the days have had the same warnings.
		return nil, err
	}
	clusters := map[string]bool{}
	for _, day := range days {
		for _, line := range day.Lines {
			clusters[line.Labels["cluster"]] = true
		}
	}
	return checksOf(sides, slices.Collect(maps.Keys(clusters))), nil
}

func (c check) subject() string {
	if c.Cluster == "" {
		return "The ledger"
	}
	return fmt.Sprintf("The ledger of cluster %q", c.Cluster)
}

// describe says how a check has failed.
func (c check) describe() string {
	finding := fmt.Sprintf("differs from the scheduler's %s by %.1f", c.Check, c.Difference/3600)
	worst := c.mostDifferent
	if c.lacksOwners() {
		finding = fmt.Sprintf("lacks an owner for %.1f", c.unowned/3600)
		worst = c.mostUnowned
	}
	example := time.Unix(worst.start, 0).Add(time.Hour / 2).UTC().Format(time.RFC3339)
	return fmt.Sprintf("%s %s of %.1f GPU-hours. Run varve gpu doctor --time=%s for the nodes and workloads of the "+
		"worst hour.", c.subject(), finding, c.Scheduler/3600, example)
}

// describeDifferences returns a note for each check that has failed.
func describeDifferences(checks []check) (notes []string) {
	for _, c := range checks {
		if c.differs() {
			notes = append(notes, c.describe())
		}
	}
	return notes
}

// describeUnchecked returns a note for each cluster whose bills nothing confirms, for all or some of their hours.
func (s *statement) describeUnchecked() (notes []string) {
	recorded, _ := countHours(s.Days)
	for _, c := range s.Checks {
		switch {
		case c.Check != allocation.CheckAllocation:
		case c.Hours == 0:
			notes = append(notes, c.subject()+" was not checked, because no scheduler reported its allocated GPUs.")
		case c.Hours < recorded:
			notes = append(notes, fmt.Sprintf("%s was not checked in %d of %d hours, in which no scheduler reported "+
				"allocated GPUs.", c.subject(), recorded-c.Hours, recorded))
		}
	}
	return notes
}

// checks returns none for a part of the fleet, because they cover whole clusters.
func (b builder) checks() []check {
	if b.seesSubset() {
		return nil
	}
	return checksOf(b.sides, keys(b.data.teams.groups("cluster")))
}

func (b builder) reconciliation() *Table {
	rows := map[string]check{}
	for _, c := range b.checks() {
		rows[strings.Join([]string{c.Cluster, c.Check, c.status()}, keySeparator)] = c
	}
	column := func(id, title, unit string, value func(check) float64) measure {
		return measure{Column{ID: id, Title: title, Unit: unit}, func(row string) float64 {
			if rows[row].Hours == 0 {
				return math.NaN()
			}
			return value(rows[row])
		}}
	}
	measures := []measure{
		column("difference", "Difference", unitHours, func(c check) float64 { return c.Difference / 3600 }),
		column("differenceRatio", "Share", unitRatio, func(c check) float64 { return c.Difference / c.Scheduler }),
		column("unowned", "Without an owner", unitHours, func(c check) float64 { return c.unowned / 3600 }),
		column("scheduler", "Scheduler", unitHours, func(c check) float64 { return c.Scheduler / 3600 }),
		column("ledger", "Ledger", unitHours, func(c check) float64 { return c.Ledger / 3600 }),
		column("checked", "Checked", unitDuration, func(c check) float64 { return float64(c.Hours) }),
	}
	by := []string{"cluster", "check", "status"}
	t := table("reconciliation", "Checks against the scheduler", by,
		slices.Collect(maps.Keys(rows)), measures, measures[0])
	t.Note = "Allocation compares the allocated GPUs with those that have an owner, and capacity all GPUs with those " +
		"that report. The difference adds up those of each hour. Only time without an owner can stop a month from closing."
	return t
}
