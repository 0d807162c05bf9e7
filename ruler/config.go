// Package ruler evaluates the rule groups of all tenants, sends their alerts to Alertmanagers, and computes rules over
// the past. See docs/design/ruler.md.
package ruler

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/promql"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
)

// Config configures a Ruler.
type Config struct {
	rules.Defaults
	// Evaluates is set if the process has the ruler role. Otherwise it only serves the HTTP API.
	Evaluates bool
	// MaxConcurrent limits the queries of rules that run at once.
	MaxConcurrent int
	// GroupMemory limits the bytes that the stored groups of all tenants take in this process. Zero means no limit.
	GroupMemory int64
	// PollInterval is how often the stored groups, the late samples and the tenants are listed.
	PollInterval time.Duration
	// EnableAdminAPI allows backfills that replace series.
	EnableAdminAPI bool
	// GPU configures the GPU model. Nil disables it.
	GPU *gpu.Config
	// Doctor has the settings of the GPU model for diagnoses, which work even if it is disabled.
	Doctor gpu.Config
	// Aliases are the other names under which queries find a metric. It may be nil.
	Aliases *alias.Table

	// AlertmanagerURLs may have the prefix dns+ or dnssrv+, and a user name and password.
	AlertmanagerURLs []string
	// AlertmanagerHTTPConfigFile names a file with Prometheus' HTTP client settings. It may be empty.
	AlertmanagerHTTPConfigFile string
	// AlertmanagerExternalURL is where users reach Alertmanager. If it is nil, the first of AlertmanagerURLs is.
	AlertmanagerExternalURL *url.URL
	// ExternalURL is the base of the links in alerts.
	ExternalURL *url.URL
	// DefaultTenant is the tenant whose alerts do not get the label varve_tenant.
	DefaultTenant string

	// Dir holds temporary files, which leave MinFreeDisk bytes free. BlockRanges are the time ranges of blocks.
	Dir         string
	MinFreeDisk int64
	BlockRanges block.Ranges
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
	case c.GPU != nil && c.GPU.Expiry <= 0:
		return fmt.Errorf("--gpu.expiry: must be positive, got %s", c.GPU.Expiry)
	}
	if u := c.AlertmanagerExternalURL; u != nil {
		isWeb := u.Scheme == "http" || u.Scheme == "https"
		if !isWeb || u.Host == "" {
			return fmt.Errorf("--alertmanager.external-url: must be an http or https URL, got %q", u.Redacted())
		}
	}
	_, err := parseAlertmanagers(c)
	return err
}

// Resolver is implemented by net.Resolver.
type Resolver interface {
	LookupHost(ctx context.Context, host string) ([]string, error)
	LookupSRV(ctx context.Context, service, proto, name string) (string, []*net.SRV, error)
}

// Options holds the dependencies of a Ruler.
type Options struct {
	Bucket objstore.Bucket
	// Catalog defaults to one of its own for Bucket.
	Catalog *catalog.Catalog
	Blocks  *store.Store
	// Query evaluates a query for the tenant of its context.
	Query rules.QueryFunc
	// MetricNames returns at least the metrics of that tenant that have samples from mint to maxt, in Unix milliseconds.
	MetricNames func(ctx context.Context, mint, maxt int64) ([]string, error)
	// Write stores results, and returns those that were refused, which is permanent except for series.ReasonRetryLater.
	// It is nil unless Config.Evaluates is set.
	Write func(ctx context.Context, tenant string, m promql.Matrix) (*series.Rejections, error)
	// Ready returns an error while the process cannot query or write.
	Ready func() error
	// Tenants returns the tenants that have samples in ingesters. The result may be valid in spite of an error.
	Tenants func(context.Context) ([]string, error)
	// OtherTenants returns the other active tenants that the credential of ctx may read, for diagnoses.
	OtherTenants func(ctx context.Context, tenant string) []string
	// ResourceLabels, if set, returns the labels that OTLP series can get from their resource, for diagnoses.
	ResourceLabels func(tenant string) []string
	// Ingestion, if set, returns the status of each distributor. The result may be valid in spite of an error.
	Ingestion func(ctx context.Context, tenant string) ([]*clusterpb.IngestionStatusResponse, error)
	// Reload makes all processes that query or write, including this one, list the tenant's blocks and fences again.
	// See [backfill].
	Reload        func(ctx context.Context, tenant string) error
	ReplicaLabels func(tenant string) []string
	Limits        tenant.LimitsFunc

	// Owns reports whether this ruler evaluates the group with the given key. Peers calls Status on the other rulers,
	// and its result is valid in spite of an error. Both are nil outside a cluster.
	Owns  func(key string) bool
	Peers func(ctx context.Context, tenant string) ([]*clusterpb.RuleStatesResponse, error)

	// Memory, if set, returns the bytes that the process uses, and its limit.
	Memory func() (used, limit int64)

	// Resolver looks up Alertmanagers, and Do sends requests to them. They default to the network.
	Resolver Resolver
	Do       func(*http.Client, *http.Request) (*http.Response, error)

	Logger     *slog.Logger
	Registerer prometheus.Registerer
	Now        func() time.Time
}
