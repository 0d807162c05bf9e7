package upstream

import (
	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/scrape"
	"github.com/prometheus/prometheus/tsdb"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/pkg/series"
)

// noopRetriever provides empty responses for the scrape endpoints, which have no equivalent in Varve. It implements
// v1.ScrapePoolsRetriever and v1.TargetRetriever.
type noopRetriever struct{}

func (noopRetriever) ScrapePools() []string { return []string{} }

func (noopRetriever) TargetsActive() map[string][]*scrape.Target { return nil }

func (noopRetriever) TargetsDropped() map[string][]*scrape.Target { return nil }

func (noopRetriever) TargetsDroppedCounts() map[string]int { return map[string]int{} }

func (noopRetriever) ScrapePoolConfig(pool string) (*config.ScrapeConfig, error) {
	return nil, series.Errorf(series.Invalid, "scrape pool %q not found: Varve does not scrape targets", pool)
}

// noopTSDB reports that no WAL is being replayed. Package api replaces all other handlers that use a TSDB, which
// matters because the embedded interface is nil and its methods would panic.
type noopTSDB struct{ v1.TSDBAdminStats }

func (noopTSDB) WALReplayStatus() (tsdb.WALReplayStatus, error) { return tsdb.WALReplayStatus{}, nil }
