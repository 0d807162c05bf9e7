package report

import (
	"slices"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

// usageMetrics names the series that say how much teams or workloads use of their GPUs.
// active is GPU-seconds times a reading, such as utilization, and measured is the GPU-seconds in which that reading was
// known. Their ratio is its mean.
type usageMetrics struct{ active, measured, memory string }

var (
	teamUsage     = usageMetrics{ledger.TeamActiveSeconds, ledger.TeamMeasuredSeconds, ledger.TeamMemoryBytes}
	workloadUsage = usageMetrics{ledger.WorkloadActiveSeconds, ledger.WorkloadMeasuredSeconds, ledger.WorkloadMemoryBytes}
)

// usage holds the totals of some metrics over the report's range, and the peak of the memory.
type usage struct {
	metrics                  usageMetrics
	active, measured, memory tally.Amounts
}

func readUsage(r *reader, m usageMetrics, by []string, matchers ...string) usage {
	byReading := append(slices.Clip(by), "reading")
	return usage{
		metrics: m, active: r.total(m.active, byReading, matchers...), measured: r.total(m.measured, byReading, matchers...),
		memory: r.peak(m.memory, by, matchers...),
	}
}

var teamUsageOf = shared(func(r *reader) usage { return readUsage(r, teamUsage, []string{"team"}) })

// efficiency returns the mean of each reading, and the peak memory.
func (u usage) efficiency(r *reader, by ...string) []measure {
	mean := func(id, title, reading string) measure {
		total := func(metric string, seconds tally.Amounts) measure {
			return sumOf("", "", "", seconds.Where("reading", reading).Groups(by...), 1).
				withQuery(r.book.Total(metric, by, `reading="`+reading+`"`)).visibleIf(r.book.Sees(metric))
		}
		return ratio(id, title, total(u.metrics.active, u.active), total(u.metrics.measured, u.measured))
	}
	memory := u.memory.Groups(by...)
	gibibytes := func(key string) float64 { return memory[key].Peak() / (1 << 30) }
	return []measure{
		mean("utilization", "Utilization", ledger.ReadingUtilization),
		mean("smActivity", "SM activity", ledger.ReadingSM),
		mean("tensorActivity", "Tensor activity", ledger.ReadingTensor),
		newMeasure("peakMemory", "Peak memory", unitMemory, gibibytes).
			withQuery(r.book.Peak(u.metrics.memory, by) + " / 2^30").visibleIf(r.book.Sees(u.metrics.memory)),
	}
}
