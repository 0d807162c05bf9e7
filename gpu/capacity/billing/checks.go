package billing

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// maxDifference is the share of a cluster's GPU time by which the ledger may differ from the scheduler.
const maxDifference = 0.01

// Check compares the ledger of a cluster with its scheduler over some hours. Statements store it.
type Check struct {
	Cluster string `json:"cluster"`
	Check   string `json:"check"` // See allocation.CheckAllocation.
	Hours   int    `json:"hours"` // The number of hours for which the scheduler gave figures.

	// These are in GPU-seconds.
	Scheduler float64 `json:"scheduler"`
	Ledger    float64 `json:"ledger"`
	// Difference is the sum of each hour's absolute difference. A job that the exporter sees a minute late, and for a
	// minute too long, cancels out. A day or a node that is billed twice does not cancel out another that is not billed.
	Difference float64 `json:"difference"`

	// Unowned is the part of Difference that the scheduler has allocated, and that has no owner in the ledger.
	Unowned float64 `json:"-"`

	mostDifferent, mostUnowned tally.Amount // The worst hours.
}

func (c Check) differs() bool { return c.Difference > maxDifference*c.Scheduler }

// lacksOwners reports whether too much time is billed to nobody. No other difference stops the closing of a month: an
// exporter may start late, or name workloads that the scheduler does not count.
func (c Check) lacksOwners() bool { return c.Unowned > maxDifference*c.Scheduler }

// Status returns "agrees", "differs" or "not checked".
func (c Check) Status() string {
	switch {
	case c.Hours == 0:
		return "not checked"
	case c.differs():
		return "differs"
	}
	return "agrees"
}

// ReadChecks starts to read both sides of the checks for each hour, and the lasting differences of nodes.
// The result maps the start of each hour to its sums, and is complete only after rd.Wait.
// A node's difference is lasting once it has persisted for 15 minutes; see allocation.UnaccountedSeconds.
func (bk *Book) ReadChecks(rd *tally.Reader, of tally.Span) tally.Timeline {
	sides := tally.Timeline{}
	by := []string{"cluster", "check", "side"}
	rd.StartTimeline(sides, bk.SumOver(allocation.CheckSeconds, time.Hour, by), of.EveryHour())
	rd.StartTimeline(sides, bk.SumOver(allocation.UnaccountedSeconds, time.Hour, by), of.EveryHour())
	return sides
}

// ChecksOf sums up the result of ReadChecks. The given clusters are listed even if they have not been checked.
func ChecksOf(sides tally.Timeline, clusters []string) (checks []Check) {
	sums := map[string]Check{}
	for _, cluster := range clusters {
		for _, name := range []string{allocation.CheckAllocation, allocation.CheckCapacity} {
			sums[cluster+tally.KeySeparator+name] = Check{}
		}
	}

	for _, start := range slices.Sorted(maps.Keys(sides)) {
		for key, both := range sides[start].Groups("cluster", "check") {
			if len(both.Where("side", allocation.SideScheduler)) == 0 {
				continue
			}
			scheduler := both.Where("side", allocation.SideScheduler).Sum()
			booked := both.Where("side", allocation.SideLedger).Sum()
			c := sums[key]
			c.Hours++
			c.Scheduler += scheduler
			c.Ledger += booked
			ofNodes := both.Where("side", "").Sum() // From allocation.UnaccountedSeconds.
			// Errors of different nodes can cancel out in the totals, but not in ofNodes. Both may show the same error, so
			// they are not added.
			difference := max(math.Abs(scheduler-booked), ofNodes)
			c.Difference += difference
			if difference > c.mostDifferent.Value {
				c.mostDifferent = tally.Amount{Value: difference, Start: start}
			}
			if both[0].Get("check") == allocation.CheckAllocation {
				unowned := max(scheduler-booked, ofNodes, 0)
				c.Unowned += unowned
				if unowned > c.mostUnowned.Value {
					c.mostUnowned = tally.Amount{Value: unowned, Start: start}
				}
			}
			sums[key] = c
		}
	}

	for _, key := range slices.Sorted(maps.Keys(sums)) {
		c := sums[key]
		c.Cluster, c.Check, _ = strings.Cut(key, tally.KeySeparator)
		checks = append(checks, c)
	}
	return checks
}

// checkMonth sets the checks of a new statement, and its findings of too much time without an owner.
func (bk *Book) checkMonth(ctx context.Context, query rules.QueryFunc, s *statement, days []billedDay) error {
	// The checks cover whole clusters, whichever series the caller's credential is restricted to.
	rd := tally.NewReader(tenant.Unrestrict(ctx), query)
	sides := bk.ReadChecks(rd, s.Span)
	var unowned, busy tally.Amounts
	bk.ReadUnowned(rd, &unowned, s.Span)
	busyTime := bk.SumOver(ledger.TeamSeconds, s.Length(), []string{"cluster"}, tally.InState(ledger.Busy))
	rd.StartInstant(&busy, busyTime, s.End)
	if _, err := rd.Wait(); err != nil { // Ignore the warnings: the queries of the days have had the same ones.
		return err
	}
	clusters := map[string]bool{}
	reader := bk.newLineReader(nil)
	for _, day := range days {
		for _, x := range reader.visible(day.Lines) {
			clusters[x.Get("cluster")] = true
		}
	}
	s.Checks = ChecksOf(sides, slices.Collect(maps.Keys(clusters)))
	s.unowned = DescribeUnowned(unowned, busy)
	return nil
}

// missingOwners returns the findings of checkMonth that stop a month from closing.
func (s *statement) missingOwners() (findings []string) {
	for _, c := range s.Checks {
		if c.lacksOwners() {
			findings = append(findings, c.describe())
		}
	}
	return append(findings, s.unowned...)
}

func ledgerOf(cluster string) string {
	if cluster == "" {
		return "The ledger"
	}
	return fmt.Sprintf("The ledger of cluster %q", cluster)
}

// describe says how a check has failed.
func (c Check) describe() string {
	finding := fmt.Sprintf("differs from the scheduler's %s by %.1f", c.Check, c.Difference/3600)
	worst := c.mostDifferent
	if c.lacksOwners() {
		finding = fmt.Sprintf("lacks an owner for %.1f", c.Unowned/3600)
		worst = c.mostUnowned
	}
	example := time.Unix(worst.Start, 0).Add(time.Hour / 2).UTC().Format(time.RFC3339)
	return fmt.Sprintf("%s %s of %.1f GPU-hours. Run varve gpu doctor --time=%s for the nodes and workloads of the "+
		"worst hour.", ledgerOf(c.Cluster), finding, c.Scheduler/3600, example)
}

// DescribeDifferences returns a note for each check that has failed.
func DescribeDifferences(checks []Check) (notes []string) {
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
			notes = append(notes, ledgerOf(c.Cluster)+" was not checked, because no scheduler reported its "+
				"allocated GPUs.")
		case c.Hours < recorded:
			notes = append(notes, fmt.Sprintf("%s was not checked in %d of %d hours, in which no scheduler reported "+
				"allocated GPUs.", ledgerOf(c.Cluster), recorded-c.Hours, recorded))
		}
	}
	return notes
}
