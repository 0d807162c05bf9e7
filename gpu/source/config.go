// Package source is the first stage of the GPU model. It reads the metrics of exporters and schedulers, and says what
// they state at each step.
//
// A source describes the metrics of one exporter or scheduler, in a file. A [Field] is a vendor-neutral quantity, such
// as a temperature. A [Read] is the query that supplies a field from one metric, and a [Row] is one of its series.
// Three kinds of rows have names of their own:
//
//   - A presence row shows that a GPU exists. Its value is the time of its last scrape, in Unix seconds.
//   - A fact is the current state of a scheduler, such as "node-1 is ready" or "job 7 has two GPUs of node-1".
//   - A signal belongs to a port, a coolant loop, a workload or a host instead of a GPU.
//
// In all stages, times are in Unix milliseconds, and 0 means none.
package source

import (
	"math"
	"time"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// Config configures the model.
type Config struct {
	// Each list names the labels that may hold a property. The first one that a series has is used.
	ClusterLabels, NodeLabels, RackLabels, TeamLabels, UserLabels []string
	// Expiry is how long a missing GPU stays in the GPU inventory.
	Expiry time.Duration
	// MaxSharers is how many workloads a tenant's GPUs may name at one step beyond one for each GPU or partition, or 0
	// for any number. It bounds the memory of the model and of its results.
	MaxSharers int
	// MaxReadBytes is the rules.Bound of each read, unless it is 0.
	MaxReadBytes int64
	// QuerySettings describes the server's settings that change what queries return, such as metric aliases.
	QuerySettings string
	// Aliases are those that queries apply. They tell under which other names the inputs may arrive.
	Aliases *alias.Table
	// Defaults set the interval and offset of the group.
	rules.Defaults
}

// Prefixes of the names of the model's series.
const (
	ReservedPrefix = series.ModelPrefix
	ModelPrefix    = ReservedPrefix + "gpu_"
)

// MinSilence is how long a GPU or a scheduler counts as reporting after its last sample. It matches PromQL's lookback
// delta.
const MinSilence = 5 * time.Minute

// Millis converts from seconds.
func Millis(seconds float64) int64 { return int64(math.Round(seconds * 1000)) }

// Seconds converts from milliseconds.
func Seconds(millis int64) float64 { return float64(millis) / 1000 }

// Known returns v, or defaultValue if that is NaN.
func Known(v, defaultValue float64) float64 {
	if math.IsNaN(v) {
		return defaultValue
	}
	return v
}

// IsFinite reports whether v is neither NaN nor infinite.
func IsFinite(v float64) bool { return !math.IsNaN(v) && !math.IsInf(v, 0) }
