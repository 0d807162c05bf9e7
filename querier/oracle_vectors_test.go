package querier_test

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// TestOracleVectors is like TestOracleOperators, with expressions and steps that can be evaluated on projections. The
// blocks are sharded, so all of their float metrics are projected.
func TestOracleVectors(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(testSeed(t), 3))
	data := slices.Concat(operatorData(rng), vectorData(rng), boundaryData(rng))
	canonical, renamed := renamedData(rng)
	m := &oracleMatrix{t: t, oracle: newVectorOracle(t, slices.Concat(data, canonical))}
	today := newTodayServer(t, slices.Concat(data, renamed))
	m.addLayout("today", today)
	m.checkVectors(rng, size(600, 10_000))
	// The open day has its projections in disposable 5m copies of its two-hour ranges.
	today.requireCopiesRead(5 * minute)

	// A restricted credential gets the results that it would if only its series existed.
	restriction := []*labels.Matcher{
		labels.MustNewMatcher(labels.MatchRegexp, "__name__", "[ac-rt-z].*"), // Neither b nor shift.
		labels.MustNewMatcher(labels.MatchRegexp, "gpu", "0|2"),
	}
	permitted := slices.DeleteFunc(slices.Concat(data, canonical), func(s oracleSeries) bool {
		return !labels.Selector(restriction).Matches(s.labels)
	})
	m.oracle = newVectorOracle(t, permitted)
	queriers := m.layouts[0].queriers
	for mode, s := range queriers {
		queriers[mode] = s.view(block.Selector(restriction).String(), testTenant)
	}
	m.checkVectors(rng, size(150, 2000))
}

func newVectorOracle(t *testing.T, data []oracleSeries) *oracle {
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	queriertest.Fill(t, db, func(app storage.AppenderV2) {
		appendOracle(t, app, data, func(sample) bool { return true })
	})
	// Operands have already succeeded, so singleFault can require the same text in errors about duplicate series.
	return &oracle{engine: referenceEngine(), db: db, singleFault: true}
}

// checkVectors checks at least n more queries, and fails if too few of all have read projections.
func (m *oracleMatrix) checkVectors(rng *rand.Rand, n int) {
	t := m.t
	for end := m.queries + n; m.queries < end; {
		g := &composer{rng: rng, matrix: m, times: vectorTimes(rng), host: pick(rng, "Hostname", "hostname")}
		for len(g.operands) < 5 {
			g.tryVectorized(pick(rng, vectorLeaves...))
		}
		for range 30 {
			g.chosen = nil
			g.tryVectorized(pick(rng, vectorTemplates...))
		}
	}
	var scans, restarts float64
	for _, s := range m.layouts[0].queriers {
		scans += counterValue(t, s.Registry, "varve_query_scans_total", "projection")
		restarts += counterValue(t, s.Registry, "varve_query_vectorized_restarts_total", "")
	}
	t.Logf("%v projected scans, %v restarts and %d errors in %d queries", scans, restarts, m.errors, m.queries)
	// A restart is a query that gave up on projections and ran again on streams; see exec.ErrNeedsStreams.
	// The two fractions are loose guards against a test that passes only because it bypasses projections.
	if scans < float64(m.queries)/3 || restarts > float64(m.queries)/8 {
		t.Errorf("VARVE_SEED=%d: too few queries were completed on projections", testSeed(t))
	}
}

// tryVectorized tries a template, and then aggregates the result, because only aggregations are vectorized.
func (g *composer) tryVectorized(template string) {
	before := len(g.operands)
	g.try(template)
	if len(g.operands) > before {
		g.chosen = slices.Clone(g.operands[before:])
		g.try(pick(g.rng, `~sum without () (V)`, `~sum without () (V)`, `~max <vby> (V)`, `~topk(1000, V)`))
		g.chosen = nil
	}
}

// vectorTimes returns a query without text. Its steps are multiples of five minutes, the instants that projections
// store.
func vectorTimes(rng *rand.Rand) (q oracleQuery) {
	q.step = pick(rng, 5*time.Minute, 10*time.Minute, 35*time.Minute, time.Hour, 2*time.Hour, 24*time.Hour)
	step := q.step.Milliseconds()
	q.start = pick(rng, midnight, midnight+day, lastMidnight, pick(rng, periodBoundaries()...)) - rng.Int64N(20)*step
	if rng.IntN(3) == 0 { // as in another time zone
		q.start -= rng.Int64N(24) * 5 * minute
	}
	for q.start < base {
		q.start += step
	}
	q.end = min(q.start+(2+rng.Int64N(40))*step, max(oracleEnd, q.start+step))
	return q
}

var (
	// composer.try expands these templates; see oracle_operators_test.go. V is an earlier expression, U repeats the
	// first V, and <name> is a rule of the grammar. A leading ~ keeps the result, which may be rounded, from becoming
	// an operand. Repeated entries are picked more often.
	vectorLeaves = []string{
		`a`, `b`, `owner`, `work`, `<dcgm>`, `shift`, `shift`, `decimal`, `c_total`, `typed`, `mixed`, `a{gpu="0"}`,
		`shift{cluster="a"}`, `work{pod=~"[0-2]"}`, `a offset 1h`, `shift offset -5m`, `b offset 1d`, `owner{team=""}`,
		`old`, `once`, `missing`, `<over>(<sel>[<range>]<mod>)`, `<sel><mod>`, `vector(<scalar>)`,
	}
	vectorTemplates = []string{
		`V <op> V`, `V <op> V`, `V <op> U`, `V <set> V`, `V <set> V`,
		`V <op> <vmatch> V`, `V <op> <vmatch> V`, `V <set> <vmatch> V`, `V <set> <vmatch> V`,
		`V <op> <vmatch> group_left (<vinclude>) V`, `V <op> <vmatch> group_right (<vinclude>) V`,
		`V <op> on (cluster, gpu) group_left (<vinclude>) owner`, `owner <op> on (cluster, gpu) group_right (<vinclude>) V`,
		`V <op> on (cluster) group_left (<vinclude>) topk by (cluster) (1, V)`,
		`V <op> <scalar>`, `<scalar> <op> V`, `clamp(V, <scalar>, 4)`, `count_values("value", V)`,
		`~sum(abs(count by (gpu) (V))) + sum(sort(abs(count by (gpu) (U))))`,
		`~avg <vby> (huge)`, `~sum <vby> (huge)`, `~sum(2 ^ (V % 4))`, `~sum(V atan2 <vmatch> V)`,
		`V <op> 2`, `3 <op> V`, `-V`, `<agg> <vby> (V)`, `<agg> <vby> (V)`, `~<moment> <vby> (V)`,
		`quantile <vby> (0.75, V)`, `~quantile(<q>, V)`, `<top> <vby> (2, V)`, `<top> <vby> (<k>, V)`,
		`label_replace(V, "<vtarget>", "<text>", "<source>", "<regexp>")`, `label_replace(V, "pod", "", "", "")`,
		`label_join(V, "<vtarget>", "-", "<source>", "<source>")`,
		`abs(V)`, `clamp(V, 1, 4)`, `~sum(clamp(V, 4, 1))`, `round(V, 2)`, `timestamp(-V) % 1000`, `histogram_count(V)`,
		`~max_over_time(sum <vby> (V)[3h:10m])`, `~sum by (gpu) (V) / on (gpu) sum by (gpu) (rate(c_total[1h]))`,
	}
)

// vectorData returns series with values that fit no single scale or whose sum overflows, and one that lasts only hours.
func vectorData(rng *rand.Rand) []oracleSeries {
	b := &oracleBuilder{rng: rng}
	for i, pairs := range labelSets() {
		b.add(b.timestamps(i), func() point {
			return point{v: pick(rng, 0.25, 1.5, 2, 3.75, 4, 0.5, 1, math.Copysign(0, -1), 1.0/1024/1024)}
		}, "decimal", pairs...)
		b.add(b.timestamps(i), func() point { return point{v: pick(rng, 1, 1e308, 1.5e308)} }, "huge", pairs...)
	}
	b.add(b.scrapes(midnight+day+hour, midnight+day+5*hour, minute), func() point { return point{v: 1} },
		"once", labelSets()[0]...)
	return b.series
}

// boundaryData returns series whose samples, stale markers, beginnings and ends fall on or next to the boundaries
// of days and two-hour ranges.
func boundaryData(rng *rand.Rand) []oracleSeries {
	b := &oracleBuilder{rng: rng}
	for _, pairs := range labelSets() {
		for pod := range 5 {
			b.add(nil, nil, "shift", append([]string{"pod", string(rune('0' + pod))}, pairs...)...)
			s := &b.series[len(b.series)-1]
			for _, at := range periodBoundaries() {
				// The first two offsets are just outside and just inside the lookback window of a step at the boundary.
				for _, offset := range []int64{-5 * minute, -5*minute + 1, -1, 0, 1, 5 * minute} {
					if v := pick(rng, 1, 2, 3, 4, staleMarker); rng.IntN(5) < 2 {
						s.samples = append(s.samples, sample{at: at + offset, point: point{v: v}})
					}
				}
			}
		}
	}
	return b.series
}
