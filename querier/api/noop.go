package api

import (
	"net/url"

	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/rules"
	"github.com/prometheus/prometheus/scrape"
	"github.com/prometheus/prometheus/tsdb"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/pkg/series"
)

// noopRetriever provides empty responses for the scrape endpoints, which have no equivalent in Varve. Prometheus' API
// also requires the methods for rules and Alertmanagers, whose endpoints package ruler serves.
type noopRetriever struct{}

func (noopRetriever) ScrapePools() []string { return []string{} }

func (noopRetriever) TargetsActive() map[string][]*scrape.Target {
	return map[string][]*scrape.Target{}
}

func (noopRetriever) TargetsDropped() map[string][]*scrape.Target {
	return map[string][]*scrape.Target{}
}

func (noopRetriever) TargetsDroppedCounts() map[string]int { return map[string]int{} }

func (noopRetriever) ScrapePoolConfig(pool string) (*config.ScrapeConfig, error) {
	return nil, series.Errorf(series.Invalid, "scrape pool %q not found: Varve does not scrape targets", pool)
}

func (noopRetriever) Alertmanagers() []*url.URL { return []*url.URL{} }

func (noopRetriever) DroppedAlertmanagers() []*url.URL { return []*url.URL{} }

func (noopRetriever) RuleGroups() []*rules.Group { return []*rules.Group{} }

func (noopRetriever) AlertingRules() []*rules.AlertingRule { return []*rules.AlertingRule{} }

// noopTSDB reports that no WAL is being replayed. API.routes replaces all other handlers that use a TSDB.
type noopTSDB struct{ v1.TSDBAdminStats }

func (noopTSDB) WALReplayStatus() (tsdb.WALReplayStatus, error) { return tsdb.WALReplayStatus{}, nil }
