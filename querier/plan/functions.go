package plan

import "github.com/varvedb/varve/blocks/encoding"

// Traits are the properties of a range function that planning and execution depend on. The zero value describes a
// function that needs all raw samples and their timestamps.
type Traits struct {
	// Columns lists the aggregate columns that give the result, besides the count. It is nil if aggregates cannot.
	Columns []encoding.Column

	Estimable      bool // Estimated aggregates can answer it too; see block.Manifest.Estimated.
	Proportional   bool // Its result is scaled from a widened range to the requested one.
	Extreme        bool // It returns the least or the greatest sample.
	NeedsAllPoints bool // It needs the native histograms that downsampling skips.
	FoldsThreshold bool // Value distributions answer it for a subquery such as (x < bool 5)[30d:1m].
	Counter        bool // It treats each decrease as a counter reset.
	ChecksName     bool // Prometheus annotates its results if the metric is not named like a counter.
	KeepsName      bool // Its results retain the metric name, type and unit.
	IgnoresTimes   bool // It can be evaluated without decoding timestamps.
	Sorts          bool // Prometheus' implementation sorts the samples of each range.
}

type columns = []encoding.Column

var (
	latestColumns  = columns{encoding.Last, encoding.LastTime, encoding.Stale}
	deltaColumns   = columns{encoding.First, encoding.FirstTime, encoding.Last, encoding.LastTime}
	counterColumns = append(columns{encoding.ResetCorrection}, deltaColumns...)
)

// rangeFuncs has the traits of each range function. One that is missing here is left to Prometheus' engine.
var rangeFuncs = map[string]Traits{
	"avg_over_time":   {Columns: columns{encoding.Sum}, Estimable: true, FoldsThreshold: true, IgnoresTimes: true},
	"changes":         {Columns: columns{encoding.First, encoding.Last, encoding.Changes}, NeedsAllPoints: true},
	"count_over_time": {Columns: columns{}, Estimable: true, Proportional: true, FoldsThreshold: true, IgnoresTimes: true},
	"delta":           {Columns: deltaColumns, Proportional: true},
	"first_over_time": {Columns: columns{encoding.First}, KeepsName: true},
	"increase":        {Columns: counterColumns, Estimable: true, Proportional: true, Counter: true, ChecksName: true},
	"last_over_time":  {Columns: columns{encoding.Last}, KeepsName: true},
	"max_over_time":   {Columns: columns{encoding.Max}, Estimable: true, Extreme: true, IgnoresTimes: true},
	"min_over_time":   {Columns: columns{encoding.Min}, Estimable: true, Extreme: true, IgnoresTimes: true},
	// rate is Proportional because it divides by the requested length.
	"rate":              {Columns: counterColumns, Estimable: true, Proportional: true, Counter: true, ChecksName: true},
	"present_over_time": {Columns: columns{}, Estimable: true},
	"resets":            {Columns: columns{encoding.First, encoding.Last, encoding.Resets}, Counter: true},
	"sum_over_time": {
		Columns: columns{encoding.Sum}, Estimable: true, Proportional: true, FoldsThreshold: true, IgnoresTimes: true,
	},
	"ts_of_first_over_time": {Columns: deltaColumns, Estimable: true, NeedsAllPoints: true},
	"ts_of_last_over_time":  {Columns: deltaColumns, Estimable: true, NeedsAllPoints: true},

	"irate":              {Counter: true},
	"mad_over_time":      {Sorts: true},
	"quantile_over_time": {IgnoresTimes: true, Sorts: true},
	"stddev_over_time":   {IgnoresTimes: true},
	"stdvar_over_time":   {IgnoresTimes: true},

	"absent_over_time": {}, "deriv": {}, "double_exponential_smoothing": {}, "idelta": {}, "integral": {},
	"predict_linear": {}, "ts_of_max_over_time": {}, "ts_of_min_over_time": {},
}

// TraitsOf returns the traits of a Window.Func, which may also be an instant selector or its timestamp.
func TraitsOf(function string) Traits {
	switch function {
	case "":
		return Traits{Columns: latestColumns, Estimable: true, KeepsName: true}
	case "timestamp":
		return Traits{Columns: latestColumns, NeedsAllPoints: true}
	}
	return rangeFuncs[function]
}
