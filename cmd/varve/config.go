package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/distributor"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/secret"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/querier"
)

type configCheckCmd struct {
	Args []string `arg:"" name:"config" passthrough:"all" help:"The server's configuration file, its command-line flags, or the file followed by flags."`
}

func (*configCheckCmd) Help() string {
	return `Validates keys, values, listen addresses and the object store, limits, credentials, prices and rule files
without opening a port or contacting the bucket. Node names and peer addresses are checked only at startup.

Examples:

	varve config check varve.yaml
	varve config check varve.yaml --target=ingester
	varve config check --limits.file=limits.yaml --auth.credentials-file=credentials.yaml`
}

func (c *configCheckCmd) Run(e cli.Env) error {
	first := c.Args[0]
	if first == "" {
		return errors.New("file name is empty")
	}
	subject := "configuration"
	args := append([]string{"serve"}, c.Args...)
	startsWithFile := first[0] != '-'
	if startsWithFile {
		subject = first
		args[1] = "--config.file=" + first
	}

	cmds, _, err := parse(args, e.Stdout, e.Stderr)
	if err != nil {
		return err
	}
	if err := cmds.Serve.validateComponents(e.Ctx, e.Stderr); err != nil {
		return err
	}
	_, err = fmt.Fprintln(e.Stdout, subject, "is valid")
	return err
}

// validateComponents validates the configuration of every enabled component without creating the component.
func (f *serveCmd) validateComponents(ctx context.Context, warnings io.Writer) error {
	errs := []error{f.validateWeb(), f.checkRelabeling(warnings)}
	if f.roles.Writes() {
		errs = append(errs, f.distributorConfig().Validate())
	}
	if f.roles.Has(gossip.Ingester) {
		errs = append(errs, f.ingesterConfig().Validate())
	}
	if f.roles.Queries() {
		errs = append(errs, f.querierConfig().Validate(), f.bucketStoreConfig().Validate(), f.rulerConfig("").Validate())
	}
	if f.compacts() {
		errs = append(errs, f.compactorConfig().Validate())
	}

	check := func(flag, value string, validate func(string) error) {
		if value == "" {
			return
		}
		if err := validate(value); err != nil {
			errs = append(errs, fmt.Errorf("--%s: %w", flag, err))
		}
	}
	check("web.listen-address", f.Web.ListenAddress, validateAddress)
	check("auth.credentials-file", f.Auth.CredentialsFile, validateFile(auth.ValidateCredentials))
	for _, file := range f.capacityFiles() {
		check(file.flag(), file.path, validateFile(func(content []byte) error {
			_, err := file.apply(f.capacity, content)
			return err
		}))
	}
	check("rules.dir", f.Rules.Dir, func(dir string) error { return f.validateRulesDir(dir, warnings) })
	check("objstore.config-file", f.ObjstoreConfigFile, func(string) error { return f.CheckBucket(ctx) })
	if f.clustered() {
		check("grpc.listen-address", f.GRPC.ListenAddress, validateAddress)
		check("gossip.listen-address", f.Gossip.ListenAddress, validateAddress)
		clusterCfg := f.clusterConfig(nil)
		errs = append(errs, clusterCfg.Validate())
	}
	return errors.Join(errs...)
}

// validateFile turns a check of a file's content into one of its path.
func validateFile(validate func(content []byte) error) func(path string) error {
	return func(path string) error {
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		return validate(content)
	}
}

func validateAddress(address string) error {
	_, port, err := net.SplitHostPort(address)
	if err != nil {
		return err
	}
	_, err = net.LookupPort("tcp", port)
	return err
}

// compacts reports whether the process may run compactions. Ingesters do so if the cluster has no compactor.
func (f *serveCmd) compacts() bool {
	return f.roles.Has(gossip.Compactor) || f.roles.Has(gossip.Ingester)
}

func (f *serveCmd) logger(w io.Writer) *slog.Logger {
	var level slog.Level
	_ = level.UnmarshalText([]byte(f.Log.Level)) // Cannot fail: the flag accepts only valid levels.
	w = secret.Writer(w)
	options := &slog.HandlerOptions{Level: level}
	if f.Log.Format == "json" {
		return slog.New(slog.NewJSONHandler(w, options))
	}
	return slog.New(slog.NewTextHandler(w, options))
}

// now is the clock used by all components. Tests offset it with --clock-skew.
func (f *serveCmd) now() time.Time {
	now := f.clock()
	if f.ClockSkew == 0 || now.UnixMilli() < f.ClockSkewFrom {
		return now
	}
	return now.Add(f.ClockSkew)
}

// grpcTLS returns the TLS settings for gRPC. log, which may be nil, receives certificate reload events.
func (f *serveCmd) grpcTLS(log *slog.Logger) transport.TLS {
	g := f.GRPC
	return transport.TLS{
		Secret: f.clusterSecret, Log: log,
		CertFile: g.CertFile, KeyFile: g.KeyFile, CAFile: g.CAFile, ServerName: g.ServerName,
	}
}

func (f *serveCmd) slotKeys() slots.Keys {
	k := slots.DefaultKeys()
	k.Cluster = f.Slots.ClusterLabels
	k.Node = f.Slots.NodeLabels
	return k
}

func (f *serveCmd) clusterConfig(log *slog.Logger) cluster.Config {
	return cluster.Config{
		NodeName:            f.Node.Name,
		Zone:                f.Node.Zone,
		Host:                f.Node.Host,
		Dir:                 f.StoragePath,
		ClusterName:         f.Cluster.Name,
		ReplicationFactor:   f.ReplicationFactor,
		GRPCListenAddress:   f.GRPC.ListenAddress,
		GossipListenAddress: f.Gossip.ListenAddress,
		AdvertiseAddress:    f.Cluster.AdvertiseAddress,
		Join:                f.Cluster.Join,
		Insecure:            f.Cluster.Insecure,
		FastGossip:          f.Gossip.Fast,
		RestartTimeout:      f.Cluster.RestartTimeout,
		CreationGracePeriod: f.Limits.CreationGracePeriod,
		VisibleAfter:        f.Ingester.VisibleAfter,
		QueryTimeout:        f.Query.Timeout,
		Now:                 f.now,
		Roles:               f.roles,
		Version:             buildInfo().Version,
		SlotKeys:            f.slotKeys(),
		TLS:                 f.grpcTLS(log),
		MaxInflightBytes:    int64(f.MemoryLimit / 8),
	}
}

func (f *serveCmd) ingesterConfig() ingester.Config {
	c := ingester.DefaultConfig()
	c.Dir = filepath.Join(f.StoragePath, "ingester")
	c.BlockDuration = f.Ingester.BlockDuration
	if f.clustered() {
		c.CutDelay = ingester.StaggeredCutDelay(f.Node.Name, c.BlockDuration)
	}
	c.OutOfOrderTimeWindow = f.Ingester.OutOfOrderTimeWindow
	// Recent samples must be local, to reject a second value and to evaluate rules while the bucket is down. A block is
	// not cut until half its duration after its end, so keeping that much after a flush too takes no more disk.
	c.LocalRetention = max(f.Ingester.LocalRetention, c.BlockDuration/2)
	c.MaintenanceInterval = f.Ingester.MaintenanceInterval
	c.VisibleAfter = f.Ingester.VisibleAfter
	c.IdleTimeout = f.Ingester.IdleTimeout
	c.MinFreeDisk = int64(f.Ingester.MinFreeDisk)
	c.MemoryLimit = int64(f.MemoryLimit)
	c.IndexCacheBytes = f.memory.indexCache
	c.CreationGracePeriod = f.Limits.CreationGracePeriod
	c.SeriesLimitGracePeriod = f.Limits.SeriesGrace
	c.MaxExemplars = f.Limits.MaxExemplars
	c.MaxTenants = f.Limits.MaxTenants
	return c
}

func (f *serveCmd) compactorConfig() compactor.Config {
	c := compactor.DefaultConfig(f.Ingester.BlockDuration)
	c.Dir = filepath.Join(f.StoragePath, "compactor")
	c.Concurrency = cmp.Or(f.Compactor.Concurrency,
		defaultCompactorConcurrency(f.roles, runtime.GOMAXPROCS(0), int64(f.MemoryLimit)))
	c.Interval = f.Compactor.Interval
	c.MinShards = f.Compactor.MinShards
	c.WaitPeriod = f.Compactor.WaitPeriod
	c.HAReplicaRetention = f.Compactor.HAReplicaRetention
	// Superseded blocks must be kept until even the longest query on the oldest usable block list has finished.
	c.DeletionDelay = max(f.Compactor.DeletionDelay, f.bucketStoreConfig().MaxBlockListAge+f.Query.Timeout)
	c.MinFreeDisk = f.diskReserve()
	c.MemoryLimit = int64(f.MemoryLimit)
	return c
}

// diskReserve returns the bytes that caches and work directories leave free. It exceeds the ingester's minimum, so that
// they stop growing before the ingester rejects writes.
func (f *serveCmd) diskReserve() int64 { return 2 * int64(f.Ingester.MinFreeDisk) }

// defaultCompactorConcurrency allows one shard per CPU and GiB of memory, and leaves half of them to any other
// roles. Few blocks have more than 16 shards.
func defaultCompactorConcurrency(roles gossip.Role, cpus int, memoryLimit int64) int {
	n := int(min(int64(cpus), memoryLimit>>30))
	if roles != gossip.Compactor {
		n /= 2
	}
	return min(max(1, n), 16)
}

func (f *serveCmd) distributorConfig() distributor.Config {
	c := distributor.DefaultConfig()
	c.MaxBodyBytes = int(f.Write.MaxBody)
	// MaxRequestBytes has no flag. It keeps its default ratio to MaxDecodedBytes.
	memoryPerDecodedByte := c.MaxRequestBytes / c.MaxDecodedBytes
	c.MaxRequestBytes = int(f.Write.MaxDecoded) * memoryPerDecodedByte
	c.MaxDecodedBytes = int(f.Write.MaxDecoded)
	c.FitMemory(int64(f.MemoryLimit))
	c.MaxInflightBytes = cmp.Or(int64(f.Write.MaxInflightBytes), c.MaxInflightBytes)
	c.ClampRequestLimits()

	c.CacheBytes = f.memory.labelCache
	if f.clustered() {
		c.CacheBytes = c.CacheBytes / 88 * 48 // A series takes 48 bytes of the cache, and 40 in the replicator.
	}

	c.CreationGracePeriod = f.Limits.CreationGracePeriod
	c.LateAfter = f.Rules.QueryOffset
	c.Dir = filepath.Join(f.StoragePath, "distributor")
	c.ClusterLabels = withCustom(f.Slots.ClusterLabels, gpu.DefaultConfig().ClusterLabels)
	c.PromoteResourceAttributes = expandResourceAttributes(f.PromoteResourceAttributes)
	c.UsedLabels = f.usedLabels()
	c.RetrySeriesLimit = f.Limits.SeriesRetry
	c.MaxLabelNamesPerSeries = f.Limits.MaxLabelNamesPerSeries
	c.MaxLabelNameLength = f.Limits.MaxLabelNameLength
	c.MaxLabelValueLength = f.Limits.MaxLabelValueLength
	c.MaxTenants = f.Limits.MaxTenants
	c.DivertOutOfRange = !f.KeepOutOfRange
	c.Exemplars = f.Limits.MaxExemplars > 0
	return c
}

func (f *serveCmd) querierConfig() querier.Config {
	c := querier.DefaultConfig()
	c.Timeout = f.Query.Timeout
	c.MaxMemory = int64(f.Query.MaxMemory)
	c.CacheBytes = f.memory.resultsCache
	c.SlowQueryThreshold = f.Query.LogQueriesLongerThan
	// Go shares the CPUs equally among running queries, so a higher limit lets a flood delay everyone else for longer.
	c.MaxConcurrent = cmp.Or(f.Query.MaxConcurrent, max(4, 2*runtime.GOMAXPROCS(0)))
	c.SplitSamples = f.Query.SplitSamples
	c.LookbackDelta = f.Query.LookbackDelta
	c.StartTimestamps = f.Query.StartTimestamps
	c.MetricAliases = f.aliases
	// Queries within this period survive a bucket outage. A read-only process has no ingesters to answer them.
	c.IngesterRetention = f.ingesterConfig().LocalRetention
	if f.ReadOnly {
		c.IngesterRetention = 0
	}
	c.ReplicaLabels = f.ReplicaLabels
	c.TenantReplicaLabels = map[string][]string{}
	for tenant := range f.TenantReplicaLabels {
		c.TenantReplicaLabels[tenant] = f.ReplicaLabelsOf(tenant)
	}
	return c
}

func (f *serveCmd) bucketStoreConfig() store.Config {
	c := store.DefaultConfig()
	c.SyncInterval = f.BucketStore.SyncInterval
	c.ManifestCacheBytes = f.memory.manifestCache
	c.MetadataCacheBytes = f.memory.metadataCache
	c.PageCacheBytes = f.memory.pageCache
	// Ingesters assume that queriers see an uploaded block after VisibleAfter, so older block lists must not be used.
	c.MaxBlockListAge = max(f.Ingester.VisibleAfter-c.SyncInterval, c.SyncInterval)
	return c
}

// usedLabels returns a function that lists the labels to which the flags give a meaning for a tenant.
func (f *serveCmd) usedLabels() func(tenant string) []string {
	model := f.rulerConfig("").GPU // Its cluster and node labels include those of --slots.*.
	common := slices.Concat(model.ClusterLabels, model.NodeLabels, model.RackLabels, model.TeamLabels, model.UserLabels)
	return func(tenant string) []string { return slices.Concat(common, f.ReplicaLabelsOf(tenant)) }
}

// expandResourceAttributes replaces the word "default" in --otlp.promote-resource-attributes.
func expandResourceAttributes(given []string) (names []string) {
	for _, name := range given {
		if name == "default" {
			names = append(names, distributor.DefaultResourceAttributes()...)
		} else {
			names = append(names, name)
		}
	}
	return names
}
