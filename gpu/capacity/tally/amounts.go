package tally

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
)

// Amounts is an instant vector.
type Amounts []Amount

// Amount is an element of an instant vector.
type Amount struct {
	labels.Labels
	Value float64
	Price float64 // Of a GPU-hour, if value is in GPU-seconds.
	Start int64   // The Unix time at which its interval starts, if it is from a timeline.
}

// Where returns the amounts whose label has one of the values.
func (a Amounts) Where(label string, values ...string) Amounts {
	return slices.DeleteFunc(slices.Clone(a), func(x Amount) bool { return !slices.Contains(values, x.Get(label)) })
}

// Sum adds up the values.
func (a Amounts) Sum() (total float64) {
	for _, x := range a {
		total += x.Value
	}
	return total
}

// Cost returns the cost of GPU-seconds, or NaN if any lack a price.
func (a Amounts) Cost() (sum float64) {
	for _, x := range a {
		sum += x.Value / 3600 * x.Price
	}
	return sum
}

// Peak returns the largest value, or NaN.
func (a Amounts) Peak() float64 {
	if len(a) == 0 {
		return math.NaN()
	}
	return slices.MaxFunc(a, func(x, y Amount) int { return cmp.Compare(x.Value, y.Value) }).Value
}

// Least returns the smallest value, or NaN.
func (a Amounts) Least() float64 {
	if len(a) == 0 {
		return math.NaN()
	}
	return slices.MinFunc(a, func(x, y Amount) int { return cmp.Compare(x.Value, y.Value) }).Value
}

// List returns the distinct values of a label, separated by commas.
func (a Amounts) List(label string) string {
	values := slices.DeleteFunc(slices.Collect(maps.Keys(a.Groups(label))), func(v string) bool { return v == "" })
	return strings.Join(slices.Sorted(slices.Values(values)), ", ")
}

// Groups splits the amounts by the values of labels. Its keys are those values, joined by KeySeparator.
func (a Amounts) Groups(by ...string) map[string]Amounts {
	groups := map[string]Amounts{}
	for _, x := range a {
		key := x.Key(by...)
		groups[key] = append(groups[key], x)
	}
	return groups
}

// Key returns the key of the amount's group; see Amounts.Groups.
func (x Amount) Key(by ...string) string {
	values := make([]string, 0, 8) // A constant capacity keeps the slice on the stack.
	for _, name := range by {
		values = append(values, x.Get(name))
	}
	return strings.Join(values, KeySeparator)
}

// KeySeparator joins the label values in a key. Valid UTF-8 cannot contain it.
const KeySeparator = "\xff"

// Timeline holds sums over consecutive intervals, by the Unix time at which each starts.
type Timeline map[int64]Amounts

// Between returns the sums of the intervals that start in [from, to), by the Unix time at which their period starts.
func (t Timeline) Between(from, to time.Time, period string) Timeline {
	periods := Timeline{}
	for _, start := range slices.Sorted(maps.Keys(t)) {
		if at := time.Unix(start, 0).In(from.Location()); !at.Before(from) && at.Before(to) {
			key := PeriodStart(at, period).Unix()
			periods[key] = append(periods[key], t[start]...)
		}
	}
	return periods
}

// Within returns the sums of all intervals that start in [from, to).
// The choice of "year" is arbitrary, because All concatenates the periods again.
func (t Timeline) Within(from, to time.Time) Amounts { return t.Between(from, to, "year").All() }

// All returns the sums of all intervals, in no particular order.
func (t Timeline) All() Amounts { return slices.Concat(slices.Collect(maps.Values(t))...) }

// Mean returns NaN for no values.
func Mean(values []float64) float64 {
	sum := 0.0
	for _, v := range values {
		sum += v
	}
	return sum / float64(len(values))
}
