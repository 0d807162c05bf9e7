package querier_test

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
)

// The order of Prometheus' results is stable in practice as far as it does not depend on the order in which the storage
// returns series. The oracle finds that part by shuffling them, so it needs no model of the operators.

// maxShuffles bounds the attempts to get an answer from Prometheus that its storage order makes possible.
const maxShuffles = 300

var (
	ordersSeries = regexp.MustCompile(`\b(or|topk|bottomk|sort\w*)\b`)
	limitsSeries = regexp.MustCompile(`\blimit(k|_ratio)\b`) // Prometheus returns their heap, which PromQL does not order.
)

// diffOrder describes two neighbors in an instant vector that Prometheus always returns the other way around.
func (o *oracle) diffOrder(t testing.TB, q oracleQuery, got apiResponse) string {
	if !ordersSeries.MatchString(q.text) || limitsSeries.MatchString(q.text) {
		return ""
	}
	order := seriesOrder(got)
	// inversions[i] counts the shuffles in which Prometheus returned order[i] before order[i-1]. A single shuffle that
	// agrees with Varve shows that its order is possible, and deletes the entry.
	inversions := map[int]int{}
	for i := 1; i < len(order); i++ {
		inversions[i] = 0
	}
	var want []string
	for attempt := 0; attempt < maxShuffles && len(inversions) > 0; attempt++ {
		want = seriesOrder(o.shuffled(attempt).execute(t, q, inputOrder))
		for i := range inversions {
			switch first, second := slices.Index(want, order[i-1]), slices.Index(want, order[i]); {
			case first < 0 || second < 0: // another series won a tie
			case first < second:
				delete(inversions, i)
			default:
				inversions[i]++
			}
		}
	}
	for i, n := range inversions {
		// A pair that most shuffles did not return has had too few chances to appear in Varve's order.
		if n > maxShuffles/2 {
			return fmt.Sprintf("got %s before %s in\n%.1000v\nwant, for example\n%.1000v", order[i-1], order[i], order, want)
		}
	}
	return ""
}

// breaksTiesByOrder reports whether q selects series from an operand that may have an order, as in topk(1, x or y).
// That order then decides among equal values, which the oracle's tieBreak modes do not model.
func breaksTiesByOrder(q oracleQuery) (found bool) {
	expr, err := corpusParser().ParseExpr(q.text)
	if err != nil {
		return false
	}
	parser.Inspect(expr, func(node parser.Node, _ []parser.Node) error {
		if e, ok := node.(*parser.AggregateExpr); ok && slices.Contains(tieBreakers, e.Op) {
			found = found || ordersSeries.MatchString(e.Expr.String()) || limitsSeries.MatchString(e.Expr.String())
		}
		return nil
	})
	return found
}

var tieBreakers = []parser.ItemType{parser.TOPK, parser.BOTTOMK, parser.LIMITK}

// dependsOnStorageOrder reports whether Prometheus can answer q with other series or values than those of want.
func (o *oracle) dependsOnStorageOrder(t testing.TB, q oracleQuery, want apiResponse) bool {
	for attempt := range maxShuffles {
		if diffResponses(sortedByLabels(want), sortedByLabels(o.shuffled(attempt).execute(t, q, inputOrder))) != "" {
			return true
		}
	}
	return false
}

// shuffled returns an oracle whose storage returns series in a random order.
func (o *oracle) shuffled(seed int) *oracle {
	rng := rand.New(rand.NewPCG(uint64(seed), 0))
	return &oracle{engine: o.engine, db: storage.QueryableFunc(func(mint, maxt int64) (storage.Querier, error) {
		q, err := o.db.Querier(mint, maxt)
		return shufflingQuerier{q, rng}, err
	})}
}

type shufflingQuerier struct {
	storage.Querier
	rng *rand.Rand
}

func (q shufflingQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	set := &shuffledSet{SeriesSet: q.Querier.Select(ctx, sorted, hints, matchers...)}
	for set.SeriesSet.Next() {
		set.rest = append(set.rest, set.SeriesSet.At())
	}
	q.rng.Shuffle(len(set.rest), func(i, j int) { set.rest[i], set.rest[j] = set.rest[j], set.rest[i] })
	return set
}

type shuffledSet struct {
	storage.SeriesSet
	at   storage.Series
	rest []storage.Series
}

func (s *shuffledSet) At() storage.Series { return s.at }

func (s *shuffledSet) Next() bool {
	if len(s.rest) == 0 {
		return false
	}
	s.at = s.rest[0]
	s.rest = s.rest[1:]
	return true
}

// vectorOf returns the samples of a response, or nil if it is not an instant vector.
func vectorOf(r apiResponse) []any {
	data := decodeData(r)
	if data["resultType"] != "vector" {
		return nil
	}
	samples, _ := data["result"].([]any)
	return samples
}

func metricOf(sample any) string { return fmt.Sprint(sample.(map[string]any)["metric"]) }

// seriesOrder returns the labels of each sample of an instant vector.
func seriesOrder(r apiResponse) (order []string) {
	for _, sample := range vectorOf(r) {
		order = append(order, metricOf(sample))
	}
	return order
}

// sortedByLabels returns r, with its samples sorted if it is an instant vector.
func sortedByLabels(r apiResponse) apiResponse {
	if samples := vectorOf(r); len(samples) > 0 {
		slices.SortFunc(samples, func(a, b any) int { return strings.Compare(metricOf(a), metricOf(b)) })
		r.Data, _ = json.Marshal(map[string]any{"resultType": "vector", "result": samples}) // It was decoded from JSON.
	}
	return r
}
