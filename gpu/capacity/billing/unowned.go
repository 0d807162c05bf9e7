package billing

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/cliutil"
)

const (
	// maxSpanByNode is the longest range for which nodes are named. A site that names no workloads has a series for
	// every node, and years of those series would be slow to read.
	maxSpanByNode = 32 * 24 * time.Hour
	maxNamedNodes = 10
)

// ReadUnowned starts to read the GPU-seconds without an owner. The result is complete only after rd.Wait.
func (bk *Book) ReadUnowned(rd *tally.Reader, dst *tally.Amounts, of tally.Span) {
	metric := ledger.NodeUnownedSeconds
	if of.Length() > maxSpanByNode {
		metric = ledger.UnownedSeconds
	}
	rd.StartInstant(dst, bk.SumOver(metric, of.Length(), []string{"cluster", "node"}), of.End)
}

// DescribeUnowned returns a note for each cluster that has too much time without an owner, compared with its busy time.
// Unlike a Check, it needs no figures of a scheduler.
func DescribeUnowned(unowned, busy tally.Amounts) (notes []string) {
	clusters := unowned.Groups("cluster")
	for _, cluster := range slices.Sorted(maps.Keys(clusters)) {
		nodes := clusters[cluster]
		busySeconds := busy.Where("cluster", cluster).Sum()
		if nodes.Sum() <= maxDifference*busySeconds {
			continue
		}
		notes = append(notes, fmt.Sprintf("%s has no owner for %.1f GPU-hours in which GPUs were busy or their exporter "+
			"was silent. That is over 1%% of its %.1f busy GPU-hours. %s",
			ledgerOf(cluster), nodes.Sum()/3600, busySeconds/3600, nameNodes(nodes)))
	}
	return notes
}

// nameNodes returns a sentence that lists the nodes with the most time.
func nameNodes(nodes tally.Amounts) string {
	if nodes.List("node") == "" {
		return "A report on a single month names the nodes."
	}
	slices.SortFunc(nodes, func(a, b tally.Amount) int {
		return cmp.Or(cmp.Compare(b.Value, a.Value), cmp.Compare(a.Get("node"), b.Get("node")))
	})
	var names []string
	for _, n := range nodes[:min(len(nodes), maxNamedNodes)] {
		names = append(names, fmt.Sprintf("%s (%.1f)", cliutil.Printable(n.Get("node")), n.Value/3600))
	}
	if len(nodes) > maxNamedNodes {
		names = append(names, fmt.Sprintf("and %d more", len(nodes)-maxNamedNodes))
	}
	return "GPU-hours by node: " + strings.Join(names, ", ") + "."
}
