package querier_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
)

// TestOracleOperators is like TestOracle, with expressions and data that are made for the executor's operators. In
// arbitrary expressions, series rarely match. This test therefore builds each expression from earlier ones that had a
// result over the same steps, which also repeats subexpressions.
func TestOracleOperators(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(testSeed(t), 2))
	data := operatorData(rng)
	canonical, renamed := renamedData(rng)
	m := newOracleMatrix(t, slices.Concat(data, canonical), slices.Concat(data, renamed))
	// Operands have already succeeded, so the text of an error about duplicates can be compared too.
	m.oracle.singleFault = true
	for m.queries < size(300, 2000) {
		g := &composer{rng: rng, matrix: m, times: operatorTimes(rng), host: pick(rng, "Hostname", "hostname")}
		for len(g.operands) < 5 {
			g.try(pick(rng, leafTemplates...))
		}
		for range 30 {
			g.compose()
		}
		for range 3 {
			g.try(pick(rng, rareTemplates...))
		}
	}
	for range size(4, 20) { // parameters that vary by step
		g := &composer{rng: rng, matrix: m, times: operatorTimes(rng), host: "Hostname"}
		for _, template := range []string{
			`quantile_over_time(<q>, <sel>[20m]<mod>)`, `~sum(quantile_over_time(time() / 300 % 6 / 4, <sel>[1h]))`,
			`~max(quantile_over_time(1 / scalar(count(a)), <sel>[25h]))`, `limit_ratio <by> (<q> - 0.7, <sel>)`,
			`~count(limit_ratio(time() / 300 % 3 / 2 - 0.5, <sel>))`, `count_values <by> ("<target>", <sel>)`,
		} {
			g.try(template)
		}
	}
	m.requireCoverage()
}

// operatorTimes returns a query without text. Most are aligned with aggregates, and many cross a block boundary.
func operatorTimes(rng *rand.Rand) (q oracleQuery) {
	q.step = pick(rng, 0, 0, 0, 61*time.Second, 5*time.Minute, 5*time.Minute, 5*time.Minute, time.Hour, time.Hour)
	length := pick[int64](rng, 0, 3, 12, 12, 25, 25) * q.step.Milliseconds()
	q.start = pick(rng, lastMidnight-day, lastMidnight, base+rng.Int64N(3*day), base+rng.Int64N(2*day))
	q.start -= rng.Int64N(length + 10*minute)
	if rng.IntN(5) > 0 {
		q.start -= q.start % max(5*minute, q.step.Milliseconds())
	}
	q.start = max(q.start, midnight)
	q.end = q.start + length + rng.Int64N(2)*second
	return q
}

// In these templates, V is an earlier expression and U the same one as the first V. <name> is a rule of the grammar.
// The results of a template that starts with ~ depend on the order of their terms, so they are not used as operands.
// Timestamps are reduced, because the variance of large, similar values is mostly rounding error.
var (
	leafTemplates = []string{
		`<sel><mod>`, `<sel><mod>`, `<sel><mod>`, `<sel>`, `<sel>`, `a`, `b`, `owner`, `work`, `<dcgm>`,
		`<over>(<sel>[<range>]<mod>)`, `<over>(<sel>[<range>]<mod>)`, `~<rounded>(<sel>[<range>]<mod>)`,
		`timestamp(<sel>) % 1000`, `<absent>`, `vector(<scalar>)`,
		`sum_over_time((<sel> <cmp> <bool> 3)[1d:<substep>])`, `count_over_time((3 <cmp> <bool> <sel>)[25h:1h])`,
		`histogram_quantile(<q>, <buckets>)`, `label_replace(native_work, "pod", "", "", "")`,
	}
	// rareTemplates take paths that random combinations seldom reach.
	rareTemplates = []string{
		`(a unless on () (count by (cluster, gpu) (work) > 1)) <op> on (cluster, gpu) group_left (pod) work`,
		`{__name__=~"a|b"} * on (__name__, cluster, gpu) group_left () {__name__=~"a|b"}`,
		`~rate(a[5m]) + rate(a[10m]) + rate(a[5m])`, `sum_over_time((typed > bool 2)[1d:5m])`,
		`sort(a @ end())`, `sort(native_work or a)`, `count_values("", V)`, `label_replace(V, "a", "", "", "(")`,
		`~double_exponential_smoothing(V[20m:5m], <q>, 0.5)`, `sort_desc(a) or sort(b)`,
		`<agg> <by> (<sort>(V))`, `<agg> <by> (V or V)`, `<top> <by> (<k>, V or V)`, `<sort>(V or V) <op> <scalar>`,
	}
	operatorTemplates = []string{
		`V <op> V`, `V <op> V`, `V <op> U`, `V <set> V`, `V <set> V`,
		`V <op> <match> V`, `V <op> <match> V`, `V <set> <match> V`, `V <set> <match> V`,
		`V <op> <match> group_left (<include>) V`, `V <op> <match> group_right (<include>) V`,
		`V <op> on (cluster, gpu) group_left (<include>) <one>`, `<one> <op> on (cluster, gpu) group_right (<include>) V`,
		`V <op> on (cluster) group_left (<include>) topk by (cluster) (1, V)`,
		`<agg> by (cluster) (V) <op> <agg> by (cluster) (V)`, `<agg> <by> (V) <set> <agg> <by> (V)`,
		`V <op> <match> <fill> V`, `V <op> <scalar>`, `<scalar> <op> V`, `-V`,
		`<agg> <by> (V)`, `<agg> <by> (V)`, `~<moment> <by> (V)`, `quantile <by> (<q>, V)`,
		`<top> <by> (<k>, V)`, `<top> <by> (<k>, V)`, `limit_ratio(0.5, V)`, `count_values <by> ("<target>", V)`,
		`<sort>(V)`, `sort_by_label_desc(V, "gpu")`, `<relabel>`, `<relabel>`, `<relabel>`, `<map>`,
		`<over>(V[<range>:<substep>]<mod>)`, `<over>(V[<range>:<substep>]<mod>)`, `~<rounded>(V[1h:5m]<mod>)`,
		`~predict_linear(V[20m:5m]<mod>, <k>)`, `quantile_over_time(<q>, V[20m:5m])`, `~V[20m:5m]<mod>`,
		`absent(V)`, `absent_over_time(V[10m:5m])`, `vector(<scalar>)`, `~<scalar>`,
		`histogram_quantile(<q>, V)`, `histogram_quantile(<q>, <buckets>)`, `histogram_fraction(0, 1, V)`,
	}
	// grammar separates the alternatives of each rule with " | ".
	// Repeating an alternative, even an empty one, makes it more likely.
	// 1760140800 is a day after midnight, a block boundary that operatorTimes often crosses.
	grammar = map[string]string{
		"sel": `a | a | b | b | c_total | work | owner | typed | mixed | <dcgm> | <dcgm> | a{gpu="0"} | b{cluster="a"} | ` +
			`{__name__=~"a|b"} | {__name__=~"old|new"} | {__name__=~"old|new"} | {__name__=~"a|work"} | h_bucket | ` +
			`native_work | work{pod="1",gpu="0"} | b{cluster="b",gpu="1"}`,
		"dcgm": `DCGM_FI_DEV_<field>{<host>=~".+"}`, "field": `GPU_TEMP | GPU_TEMP_CELSIUS | FB_USED | FB_USED_BYTES`,
		"mod": ` |  |  |  |  |  |  |  |  |  |  offset 1h |  offset -5m |  offset 7s |  @ start() |  @ end() offset 1h | ` +
			fmt.Sprint(" @ ", (lastMidnight-hour)/second),
		"range": `5m | 10m | 1h | 1h | 61m | 3h`, "substep": `5m | 5m | 1h | 7m`,
		"over": `max_over_time | min_over_time | last_over_time | last_over_time | first_over_time | count_over_time | ` +
			`changes | resets | present_over_time`,
		"rounded": `rate | increase | delta | irate | sum_over_time | avg_over_time | stddev_over_time`,
		"absent": `absent(<sel>) | absent(work{pod="0",gpu="1",gpu!="2"}) | absent_over_time(old{gpu="0"}[5m]<mod>) | ` +
			`absent(typed{__type__="gauge",cluster="a"})`,
		"buckets": `h_bucket | h_bucket{cluster="a"} | sum by (le) (h_bucket{le!="bad"}) | max_over_time(h_bucket[1h]) | ` +
			`{__name__=~"h_bucket|g_bucket"} | h_bucket or mixed | sum <by> (rate(native_work[10m])) | mixed`,
		"op": `+ | - | * | * | / | % | <cmp> | <cmp> | <cmp> bool`, "cmp": `> | < | >= | <= | == | !=`, "bool": ` | bool`,
		"set": `and | or | or | unless`, "fill": `fill (1) | fill_left (2)`,
		"match": `on (cluster, gpu) | on (cluster, gpu) | on (cluster) | on () | on (__name__, cluster, gpu) | ` +
			`on (<host>, gpu) | ignoring (pod, team) | ignoring (pod, team, <host>) | ignoring (gpu) | ignoring ()`,
		"include": ` |  | team | team | pod | pod, team | gpu | __name__ | __type__ | <host>`,
		"one":     `owner | owner | a | typed | topk by (cluster, gpu) (1, work) | {__name__=~"old|new"}`,
		"agg":     `sum | sum | min | max | count | group`, "moment": `avg | stddev | stdvar`,
		"by": ` | by (cluster) | by (cluster, gpu) | by (pod) | by (team, __name__) | by (__type__, gpu) | by (<host>) | ` +
			`without () | without (gpu) | without (pod, team)`,
		"top": `topk | topk | bottomk | limitk`, "sort": `sort | sort_desc`,
		"k":      `1 | 1 | 2 | 2 | 3 | 100 | 0 | time() / 300 % 3 | scalar(count(V)) / 2 | NaN`,
		"q":      `0.5 | 0.5 | 0.75 | 0 | 1 | time() / 300 % 4 / 4 | 2 | NaN`,
		"scalar": `0 | 2 | 3 | 2 * -2 | (time() / 300 % 5) | -scalar(V) | scalar(max(V)) | (time() > bool 1760140800)`,
		"target": `value | value | gpu | pod | cluster | __name__ | __unit__`,
		"source": `gpu | pod | cluster | team | __name__ | <host>`,
		"relabel": `label_replace(V, "<target>", "<text>", "<source>", "<regexp>") | ` +
			`label_replace(V, "<target>", "<text>", "<source>", "<regexp>") | ` +
			`label_join(V, "<target>", "-", "<source>", "<source>") | label_replace(V, "pod", "", "", "")`,
		"text": `$1 | $1 | x$1 | 0 | `, "regexp": `(.*) | (.*) | (.+) | ([01a]) | .*`,
		"map": `abs(V) | clamp(V, <scalar>, 4) | round(V, 2) | timestamp(-V) % 1000 | hour(V) | histogram_count(V)`,
		// These rules are for oracle_vectors_test.go, and omit what cannot be vectorized.
		"vby": ` | by (cluster) | by (cluster, gpu) | by (pod) | by (team) | by (<host>) | ` +
			`without (gpu) | without (pod, team)`,
		"vmatch": `on (cluster, gpu) | on (cluster, gpu, pod) | on (cluster) | on () | on (<host>, gpu) | ` +
			`ignoring (pod, team) | ignoring (pod, team, <host>) | ignoring (gpu) | ignoring ()`,
		"vinclude": ` | team | team | pod | pod, team | gpu | <host>`, "vtarget": `value | gpu | pod | cluster`,
	}
	placeholder = regexp.MustCompile(`<[a-z]+>|\b[UV]\b`)
)

// composer generates and checks expressions over the same steps.
type composer struct {
	rng      *rand.Rand
	matrix   *oracleMatrix
	times    oracleQuery
	host     string   // the name that queries use for the renamed label
	operands []string // the expressions so far that had a result
	chosen   []string // the operands of the current template; set beforehand to choose them
}

// compose tries an operator. Sometimes it tries it again on the same operands, and joins the two similar expressions.
func (g *composer) compose() {
	template := pick(g.rng, operatorTemplates...)
	before := len(g.operands)
	if g.rng.IntN(8) == 0 {
		template = pick(g.rng, leafTemplates...)
	}
	g.chosen = nil
	g.try(template)
	if g.rng.IntN(4) > 0 {
		return
	}
	g.try(template)
	bothHadResults := len(g.operands) == before+2
	if bothHadResults {
		g.chosen = slices.Clone(g.operands[before:])
		g.try(pick(g.rng, `V - V`, `V or V`, `V unless V`))
	}
}

// try expands a template and checks the expression. A short expression with an exact result becomes an operand.
func (g *composer) try(template string) {
	template, rounded := strings.CutPrefix(template, "~")
	q := g.times
	used := 0
	q.text = g.expand(template, &used)
	if _, err := corpusParser().ParseExpr(q.text); err != nil { // a label in both on and group_left
		return
	}
	if want := g.matrix.check(q); want.hasResult() && !rounded && len(q.text) < 250 {
		g.operands = append(g.operands, "("+q.text+")")
	}
}

// expand replaces the placeholders in a template. used counts the operands that it has taken from g.chosen.
func (g *composer) expand(template string, used *int) string {
	return placeholder.ReplaceAllStringFunc(template, func(name string) string {
		switch {
		case name == "U":
			return g.chosen[0]
		case name == "V" && len(g.operands) == 0:
			return "a"
		case name == "V":
			*used++
			if *used > len(g.chosen) {
				g.chosen = append(g.chosen, pick(g.rng, g.operands...))
			}
			return g.chosen[*used-1]
		case name == "<host>":
			return g.host
		}
		return g.expand(pick(g.rng, strings.Split(grammar[strings.Trim(name, "<>")], " | ")...), used)
	})
}

// operatorData generates metrics whose labels match in many ways. Values are small integers, so that ties are common
// and sums are exact.
func operatorData(rng *rand.Rand) []oracleSeries {
	b := &oracleBuilder{rng: rng}
	small := func() point { return point{v: float64(rng.IntN(6))} }
	for i, pairs := range labelSets() {
		times := b.scrapes(base, oracleEnd, 2*minute)
		// a and b each lack one label set, so some series have no match. The patterns of timestamps are regular (0), with
		// gaps (1), a job that runs once (2), and one that runs twice (5).
		if i > 0 {
			b.add(b.timestamps([]int{0, 1, 2, 5, 0}[i-1]), small, "a", pairs...)
		}
		if i != 4 {
			b.add(times, func() point {
				if rng.IntN(15) == 0 {
					return point{v: pick(rng, math.NaN(), math.Inf(1), math.Inf(-1), staleMarker)}
				}
				return small()
			}, "b", pairs...)
		}
		if i > 3 {
			continue
		}
		b.add(times, b.counter(0, func() float64 { return small().v }), "c_total", pairs...)
		pod := func(n int) []string { return []string{"pod", fmt.Sprint(n % 5)} }
		b.churn(times, small, i != 3, "work", pairs, pod) // Without stale markers, the pods of one GPU overlap.
		b.churn(times, func() point { return point{v: 1} }, true, "owner", pairs, func(n int) []string {
			return append(pod(n), "team", []string{"x", "x", "y", "", "y"}[n%5])
		})
		if i > 1 {
			continue
		}
		b.churn(times, small, true, "", pairs, func(n int) []string {
			return []string{"__name__", []string{"old", "new"}[n%2]}
		})
		b.churn(times, small, true, "typed", pairs, func(n int) []string {
			return []string{"__type__", []string{"", "gauge", "gauge"}[n%3], "__unit__", []string{"", "", "watts"}[n%3]}
		})
		n := int64(0)
		native := func() point { return point{h: tsdbutil.GenerateTestHistogram(rng.Int64N(5))} }
		b.churn(times, native, true, "native_work", pairs, pod)
		b.add(times, func() point {
			n++
			if n/40%3 == 0 {
				return small()
			}
			return point{fh: tsdbutil.GenerateTestFloatHistogram(n % 50)}
		}, "mixed", pairs...)
	}
	// The first histogram is valid. The others have buckets that come and go, repeat, decrease or cannot be parsed.
	for i, bounds := range [][]string{{"1", "2", "+Inf"}, {"1", "1.0", "+Inf"}, {"bad", "", "2", "+Inf"}} {
		for k, le := range bounds {
			times := b.scrapes(base, oracleEnd, 4*minute)
			next := func() point { return point{v: float64(8*k) + small().v} }
			if i > 0 && k > 1 {
				times = b.timestamps(5)
				next = func() point { return point{v: 4 * small().v} }
			}
			b.add(times, next, "h_bucket", append([]string{"le", le}, labelSets()[i]...)...)
		}
	}
	b.add(b.timestamps(5), small, "g_bucket", append([]string{"le", "+Inf"}, labelSets()[0]...)...)
	for i := range b.series {
		b.series[i].labels = b.series[i].labels.WithoutEmpty()
	}
	return b.series
}

// churn adds series that take turns. extra returns the further labels of the nth turn, which may recur. With stale,
// each turn ends with a stale marker.
func (b *oracleBuilder) churn(
	times []int64, next func() point, stale bool, name string, pairs []string, extra func(n int) []string,
) {
	index := map[string]int{}
	for n := 0; len(times) > 0; n++ {
		builder := labels.NewBuilder(labels.FromStrings(pairs...)).Set("__name__", name)
		for pair := range slices.Chunk(extra(n), 2) {
			builder.Set(pair[0], pair[1])
		}
		ls := builder.Labels()
		if _, ok := index[ls.String()]; !ok {
			index[ls.String()] = len(b.series)
			b.series = append(b.series, oracleSeries{labels: ls})
		}
		s := &b.series[index[ls.String()]]
		length := min(len(times), 3+b.rng.IntN(40))
		for _, at := range times[:length] {
			s.samples = append(s.samples, sample{at: at, point: next()})
		}
		times = times[length:]
		if stale && len(times) > 0 {
			s.samples = append(s.samples, sample{at: times[0], point: point{v: staleMarker}})
		}
	}
}

// renamedData returns DCGM series whose exporters are upgraded at different times, which renames their metrics and a
// label. canonical has all samples under each name.
func renamedData(rng *rand.Rand) (canonical, sent []oracleSeries) {
	b := &oracleBuilder{rng: rng}
	for i, pairs := range labelSets()[:3] {
		upgrade := []int64{base + day + rng.Int64N(day), lastMidnight + hour, oracleEnd}[i]
		for _, field := range []struct {
			names  []string
			factor float64
		}{{[]string{"GPU_TEMP", "GPU_TEMP_CELSIUS"}, 1}, {[]string{"FB_USED", "FB_USED_BYTES"}, 1 << 20}} {
			var samples []sample
			for _, at := range b.scrapes(base, oracleEnd, 2*minute) {
				samples = append(samples, sample{at: at, point: point{v: float64(rng.IntN(6))}})
			}
			cut := len(slices.DeleteFunc(slices.Clone(samples), func(s sample) bool { return s.at >= upgrade }))
			for version, name := range field.names {
				for k, host := range []string{"Hostname", "hostname"} {
					ls := labels.FromStrings(append([]string{"__name__", "DCGM_FI_DEV_" + name, host, pairs[1]}, pairs...)...)
					canonical = append(canonical, oracleSeries{ls, slices.Clone(samples)})
					if k != version { // An exporter sends both old names, or both new ones.
						continue
					}
					exported := samples[:cut]
					if version == 1 {
						exported = samples[cut:]
					}
					sent = append(sent, oracleSeries{ls, slices.Clone(exported)})
				}
				// Convert the values to the unit of the new name, such as from MiB to bytes.
				for k := range samples {
					samples[k].v *= field.factor
				}
			}
		}
	}
	return canonical, sent
}
