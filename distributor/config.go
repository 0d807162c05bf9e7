package distributor

import (
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Config configures a Distributor. Start from DefaultConfig.
type Config struct {
	// MaxBodyBytes limits the compressed size of a request body.
	MaxBodyBytes int
	// MaxDecodedBytes limits the decompressed size of a request body. A snappy body that declares a larger size is
	// rejected before any memory is allocated for it.
	MaxDecodedBytes int
	// MaxRequestBytes limits the memory used by the parsed samples, labels and exemplars of a request. It should be a
	// multiple of MaxDecodedBytes, because small protobuf messages take much more space in memory than on the wire.
	// It also limits the labels of all series, with the shared ones expanded; see countLabels.
	MaxRequestBytes int
	// MaxInflightBytes limits the total memory of all in-flight requests. A request that would exceed it fails
	// immediately with 503, unless its tenant holds less than its share; see fair.Quota.
	MaxInflightBytes int64

	// MaxLabelNamesPerSeries limits the number of labels, including the metric name. DCGM exporter series on
	// Kubernetes can have more than 30.
	MaxLabelNamesPerSeries int
	// MaxLabelNameLength and MaxLabelValueLength are in bytes. The metric name counts as a label value.
	MaxLabelNameLength  int
	MaxLabelValueLength int

	// CreationGracePeriod is how far a timestamp may be ahead of the local clock.
	CreationGracePeriod time.Duration
	// LateAfter is the age from which rules may have been evaluated without a sample. See Distributor.ReportLate.
	LateAfter time.Duration
	// Dir keeps the claims of late samples while the bucket is down. If it is empty, such writes fail meanwhile.
	Dir string
	// ClusterLabels name the cluster of a late sample. The first one that its series has is used.
	ClusterLabels []string

	// Limits supplies each tenant's relabeling rules and ingestion rate. The rate and burst size are cluster-wide; see
	// Distributor.SetInstanceCount. A request is admitted in full as long as the tenant has any tokens left, so requests
	// larger than the burst size can succeed.
	Limits tenant.LimitsFunc
	// Priority selects the metrics whose losses IngestionStatus lists by name. It may be nil, and must not block.
	Priority func(tenant, metric string) bool
	// GPULabels returns the labels that identify a GPU in those metrics. It may be nil, and must not block.
	// It requires Priority.
	GPULabels func(tenant string) []string

	// RetrySeriesLimit responds with 429 instead of 400 when the tenant's series limit is reached, so that senders can
	// retry until an operator raises the limit.
	RetrySeriesLimit bool

	// Exemplars enables exemplar storage. If false, exemplars are dropped and counted.
	Exemplars bool

	// DivertOutOfRange stores out-of-range GPU readings in separate series; see package outofrange.
	DivertOutOfRange bool

	// CacheBytes limits the total size of all tenants' label caches. Their metadata may take half as much again.
	CacheBytes int64
	// MaxTenants limits how many tenants have in-memory state. The least recently active one is evicted first.
	MaxTenants int

	// PromoteResourceAttributes lists the OTLP resource attributes to add as labels to every series of the resource.
	// Other attributes appear only on target_info.
	PromoteResourceAttributes []string
	// UsedLabels returns the labels by which Varve tells a tenant's replicas, clusters, nodes, teams and the like apart.
	// The resource attributes that spell them are promoted too; see otlpNames. It may be nil, and must not block.
	UsedLabels func(tenant string) []string

	// The remaining settings are only changed by tests.
	bodyStallTimeout    time.Duration // See stallDeadline.
	retryAfter          time.Duration // Default for the Retry-After header.
	maxMetadataFamilies int           // Maximum metric families in one tenant's metadata cache.
}

// DefaultResourceAttributes returns the default of Config.PromoteResourceAttributes.
func DefaultResourceAttributes() []string {
	return []string{
		// These are recommended by https://prometheus.io/docs/guides/opentelemetry.
		"service.instance.id", "service.name", "service.namespace", "cloud.availability_zone", "cloud.region",
		"container.name", "deployment.environment.name", "k8s.cluster.name", "k8s.container.name", "k8s.cronjob.name",
		"k8s.daemonset.name", "k8s.deployment.name", "k8s.job.name", "k8s.namespace.name", "k8s.pod.name",
		"k8s.replicaset.name", "k8s.statefulset.name",
		// These name the machine.
		"host.name", "k8s.node.name",
		// These name the Slurm job. Megatron has the second one too, because its first is like 40_2 in a job array.
		"slurm.job.id", "slurm.job.id.raw",
	}
}

// DefaultConfig returns the default configuration.
func DefaultConfig() Config {
	return Config{
		MaxBodyBytes:              16 << 20,
		MaxDecodedBytes:           32 << 20,
		MaxRequestBytes:           256 << 20,
		MaxInflightBytes:          1 << 30,
		MaxLabelNamesPerSeries:    256,
		MaxLabelNameLength:        1024,
		MaxLabelValueLength:       8 << 10,
		CreationGracePeriod:       10 * time.Minute,
		LateAfter:                 time.Minute,
		Exemplars:                 true,
		DivertOutOfRange:          true,
		CacheBytes:                1 << 30,
		MaxTenants:                10_000,
		PromoteResourceAttributes: DefaultResourceAttributes(),
		bodyStallTimeout:          10 * time.Second,
		retryAfter:                5 * time.Second,
		maxMetadataFamilies:       20_000,
	}
}

// Validate returns an error for the first invalid setting.
func (c Config) Validate() error {
	for _, f := range []struct {
		name  string
		value int64
	}{
		{"max body bytes", int64(c.MaxBodyBytes)},
		{"max decoded bytes", int64(c.MaxDecodedBytes)},
		{"max request bytes", int64(c.MaxRequestBytes)},
		{"max in-flight bytes", c.MaxInflightBytes},
		{"max label names per series", int64(c.MaxLabelNamesPerSeries)},
		{"max label name length", int64(c.MaxLabelNameLength)},
		{"max label value length", int64(c.MaxLabelValueLength)},
		{"label cache bytes", c.CacheBytes},
		{"max tenants", int64(c.MaxTenants)},
	} {
		if f.value <= 0 {
			return configError("%s must be positive, got %d", f.name, f.value)
		}
	}
	switch {
	case c.CreationGracePeriod < 0:
		return configError("creation grace period must not be negative, got %s", c.CreationGracePeriod)
	case c.MaxDecodedBytes > math.MaxInt32: // Package remotewrite keeps offsets into the body in 32 bits.
		return configError("max decoded bytes must be at most %d, got %d", math.MaxInt32, c.MaxDecodedBytes)
	case c.MaxRequestBytes < c.MaxDecodedBytes:
		return configError("max request bytes (%d) is below max decoded bytes (%d)",
			c.MaxRequestBytes, c.MaxDecodedBytes)
	case c.MaxInflightBytes < c.maxRequestMemory():
		return configError("max in-flight bytes (%d) is below the %d bytes that one request can use "+
			"with max body bytes %d and max decoded bytes %d",
			c.MaxInflightBytes, c.maxRequestMemory(), c.MaxBodyBytes, c.MaxDecodedBytes)
	case slices.Contains(c.PromoteResourceAttributes, ""):
		return configError("promoted resource attribute names must not be empty")
	}
	return nil
}

func configError(format string, args ...any) error {
	return series.Errorf(series.Invalid, "invalid distributor configuration: "+format, args...)
}

// MaxCachedSeries returns the maximum number of series in one tenant's label cache.
func (c *Config) MaxCachedSeries() int { return int(min(c.CacheBytes/entryOverhead, math.MaxInt32)) }

// ClampRequestLimits lowers MaxRequestBytes, but not below MaxDecodedBytes, so that the largest request fits into
// MaxInflightBytes.
func (c *Config) ClampRequestLimits() {
	if excess := c.maxRequestMemory() - c.MaxInflightBytes; excess > 0 {
		reduction := int(excess+1) / 2 // maxRequestMemory counts MaxRequestBytes twice.
		c.MaxRequestBytes = max(c.MaxRequestBytes-reduction, c.MaxDecodedBytes)
	}
}

// maxRequestMemory returns the most memory that one request can reserve: the compressed body, the decompressed body and
// the parsed data, which OTLP holds both before and after translation. A request within these limits must succeed when
// no other request is in flight, unless what it holds for its series takes the rest; see request.hold.
func (c *Config) maxRequestMemory() int64 {
	const slack = maxZstdWindow + 1<<20
	return int64(c.MaxBodyBytes) + int64(c.MaxDecodedBytes) + 2*int64(c.MaxRequestBytes) + slack
}

// FitMemory lowers MaxInflightBytes to half of the process's memory limit, or as close to that as the largest body
// allows.
func (c *Config) FitMemory(limit int64) {
	smallest := *c
	smallest.MaxRequestBytes = c.MaxDecodedBytes
	c.MaxInflightBytes = min(c.MaxInflightBytes, max(limit/2, smallest.maxRequestMemory()))
}

// maxRawLabelBytes returns the encoded size of the largest valid label set.
func (c *Config) maxRawLabelBytes() int {
	const framingBytes = 16 // For the protobuf tags and lengths of one label.
	return c.MaxLabelNamesPerSeries * (c.MaxLabelNameLength + c.MaxLabelValueLength + framingBytes)
}
