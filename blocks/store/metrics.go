package history

import "github.com/prometheus/client_golang/prometheus"

type counters struct {
	listFailures prometheus.Counter
	damage       prometheus.Counter
}

func newCounters(reg prometheus.Registerer) *counters {
	counter := func(name, help string) prometheus.Counter {
		c := prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
		if reg != nil {
			reg.MustRegister(c)
		}
		return c
	}
	return &counters{
		listFailures: counter("varve_history_list_failures_total", "Readings of a tenant's list of days that failed."),
		damage:       counter("varve_history_damage_total", "Days in which a query found damage."),
	}
}

// collector measures lists when asked.
type collector struct{ s *Store }

var (
	descDays = describe("varve_history_days",
		"Days, and parts of days, that queries read, of the tenants with a current list.")
	descLost   = describe("varve_history_days_lost", "Of these, those that cannot be read; queries that need them fail.")
	descBlocks = describe("varve_history_blocks_lacking",
		"TSDB blocks in the bucket that are not written as columns yet; answers lack their samples, and say so.")
	descOldest = describe("varve_history_list_age_seconds", "Age of the oldest list of days that is kept up to date.")
)

func describe(name, help string) *prometheus.Desc { return prometheus.NewDesc(name, help, nil, nil) }

func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{descDays, descLost, descBlocks, descOldest} {
		ch <- d
	}
}

func (c *collector) Collect(ch chan<- prometheus.Metric) {
	l := c.s.lister
	now := l.now()
	var read, lost, lacking int
	var age float64
	l.mu.Lock()
	for _, t := range l.tenants {
		if current := t.current.Load(); current != nil && !current.empty() { // empty ones are read when they are asked for
			age = max(age, now.Sub(current.at).Seconds())
			read, lost, lacking = read+len(current.days), lost+current.lost, lacking+len(current.lacking)
		}
	}
	l.mu.Unlock()
	for d, v := range map[*prometheus.Desc]float64{
		descDays: float64(read), descLost: float64(lost), descBlocks: float64(lacking), descOldest: age,
	} {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v)
	}
}
