// Package ruler starts the rule groups that this process owns, and merges their status with that of the other rulers.
// It connects the other parts of the ruler, each of which has one job and imports only parts further down:
//
//	api           Serve HTTP.
//	gpumodel      Run and correct the GPU model. Its built-in alerts are rules, in gpu/rules (alerts.yml, signals.yml).
//	groups        Load and store rule groups.
//	live          Evaluate one group on its schedule.
//	recompute     Compute past steps: fills, corrections and backfills.
//	alertmanager  Deliver alerts, and check and manage silences.
//	quarantine    Stop the groups that crash rulers.
//	host          Share the queries, the writes and the bucket of the process.
//
// Of these, only api imports this package. The rules themselves are evaluated by pkg/rules. For what happens to a late
// sample, see package recompute. See also docs/design/ruler.md.
package ruler

import (
	"context"
	"errors"
	"fmt"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

// Config configures a Ruler and its parts.
type Config struct {
	host.Config
	// GroupMemory limits the bytes that the stored groups of all tenants take in this process. Zero means no limit.
	GroupMemory  int64
	GPU          gpumodel.Config
	Alertmanager alertmanager.Config
	Backfill     recompute.Config
}

// Validate returns an error for an invalid setting.
func (c Config) Validate() error {
	switch {
	case c.Interval < rules.MinInterval:
		return fmt.Errorf("--rules.evaluation-interval: must be at least %s, got %s", rules.MinInterval, c.Interval)
	case c.Offset < 0:
		return fmt.Errorf("--rules.query-offset: must not be negative, got %s", c.Offset)
	case c.MaxConcurrent < 1 || c.PollInterval <= 0:
		return errors.New("--rules.max-concurrent and --rules.poll-interval must be positive")
	case c.GPU.Enabled && c.GPU.Expiry <= 0:
		return fmt.Errorf("--gpu.expiry: must be positive, got %s", c.GPU.Expiry)
	}
	return c.Alertmanager.Validate()
}

// Options holds the dependencies of a Ruler and its parts.
type Options struct {
	host.Options
	// Ready returns an error while the process cannot query or write.
	Ready func() error
	// Tenants returns the tenants that have samples in ingesters. The result may be valid in spite of an error.
	Tenants func(context.Context) ([]string, error)
	// Owns reports whether this ruler evaluates the group with the given key. Peers calls Status on the other rulers,
	// and its result is valid in spite of an error. Both are nil outside a cluster.
	Owns  func(key string) bool
	Peers func(ctx context.Context, tenant string) ([]*clusterpb.RuleStatesResponse, error)

	GPU          gpumodel.Options
	Alertmanager alertmanager.Options
	Backfill     recompute.Options
}
