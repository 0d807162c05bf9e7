package main

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/distributor"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/querier"
)

type configCheckCmd struct {
	Args []string `arg:"" name:"file" passthrough:"partial" help:"Configuration file, optionally followed by the server's command-line flags."`
}

func (*configCheckCmd) Help() string {
	return `Validates keys, values, retention rules and listen addresses without opening a port or contacting the bucket.
The contents of the object store configuration, node names and peer addresses are checked only at startup.

Examples:

	varve config check varve.yaml
	varve config check varve.yaml --target=ingester`
}

func (c *configCheckCmd) Run(e env) error {
	file, flags := c.Args[0], c.Args[1:]
	if file == "" {
		return errors.New("file name is empty")
	}
	cmds, _, err := parse(append([]string{"serve", "--config.file=" + file}, flags...), e.stdout, e.stderr)
	if err == nil {
		err = cmds.Serve.validateComponents()
	}
	if err == nil {
		_, err = fmt.Fprintln(e.stdout, file, "is valid")
	}
	return err
}

// validateComponents validates the configuration of every enabled component without creating the component.
func (f *serveCmd) validateComponents() error {
	var errs []error
	if f.roles.Has(gossip.Distributor) {
		errs = append(errs, f.distributorConfig().Validate())
	}
	if f.roles.Has(gossip.Ingester) {
		errs = append(errs, f.ingesterConfig().Validate())
	}
	if f.roles.Has(gossip.Querier) {
		errs = append(errs, f.querierConfig().Validate(), f.bucketStoreConfig().Validate())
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
	check("objstore.config-file", f.ObjstoreConfigFile, func(path string) error { _, err := os.Stat(path); return err })
	if f.clustered() {
		check("grpc.listen-address", f.GRPC.ListenAddress, validateAddress)
		check("gossip.listen-address", f.Gossip.ListenAddress, validateAddress)
		check("gossip.key-file", f.Gossip.KeyFile, validateKeyFile)
	}
	return errors.Join(errs...)
}

func validateAddress(address string) error {
	_, port, err := net.SplitHostPort(address)
	if err == nil {
		_, err = net.LookupPort("tcp", port)
	}
	return err
}

func validateKeyFile(path string) error {
	text, err := os.ReadFile(path)
	if err == nil {
		_, err = transport.ParseKeys(text)
	}
	return err
}

// compacts reports whether the process may run compactions. Ingesters do so if the cluster has no compactor.
func (f *serveCmd) compacts() bool {
	return f.roles.Has(gossip.Compactor) || f.roles.Has(gossip.Ingester)
}

func (f *serveCmd) logger(w io.Writer) *slog.Logger {
	var level slog.Level
	_ = level.UnmarshalText([]byte(f.Log.Level)) // Cannot fail: the flag accepts only valid levels.
	options := &slog.HandlerOptions{Level: level}
	if f.Log.Format == "json" {
		return slog.New(slog.NewJSONHandler(w, options))
	}
	return slog.New(slog.NewTextHandler(w, options))
}

// now is the clock used by all components. Tests offset it with --clock-skew.
func (f *serveCmd) now() time.Time {
	now := time.Now()
	if f.ClockSkew == 0 || now.UnixMilli() < f.ClockSkewFrom {
		return now
	}
	return now.Add(f.ClockSkew)
}

// defaultTenant returns the tenant of requests without a tenant header, or "" if they must be rejected.
func (f *serveCmd) defaultTenant() string {
	if f.Tenant.Required {
		return ""
	}
	return f.Tenant.Default
}

// grpcTLS returns the TLS settings for gRPC. log, which may be nil, receives certificate reload events.
func (f *serveCmd) grpcTLS(log *slog.Logger) transport.TLS {
	g := f.GRPC
	return transport.TLS{CertFile: g.CertFile, KeyFile: g.KeyFile, CAFile: g.CAFile, ServerName: g.ServerName, Log: log}
}

func (f *serveCmd) slotKeys() slots.Keys {
	k := slots.DefaultKeys()
	k.Cluster, k.Node = f.Slots.ClusterLabels, f.Slots.NodeLabels
	return k
}

func (f *serveCmd) clusterConfig(log *slog.Logger) cluster.Config {
	return cluster.Config{
		NodeName:             f.Node.Name,
		Zone:                 f.Node.Zone,
		Host:                 f.Node.Host,
		Dir:                  f.StoragePath,
		ClusterName:          f.Cluster.Name,
		ReplicationFactor:    f.ReplicationFactor,
		GRPCListenAddress:    f.GRPC.ListenAddress,
		GossipListenAddress:  f.Gossip.ListenAddress,
		AdvertiseAddress:     f.Cluster.AdvertiseAddress,
		Join:                 f.Cluster.Join,
		GossipKeyFile:        f.Gossip.KeyFile,
		FastGossip:           f.Gossip.Fast,
		RestartTimeout:       f.Cluster.RestartTimeout,
		CreationGracePeriod:  f.Limits.CreationGracePeriod,
		OutOfOrderTimeWindow: f.Ingester.OutOfOrderTimeWindow,
		VisibleAfter:         f.Ingester.VisibleAfter,
		QueryTimeout:         f.Query.Timeout,
		Now:                  f.now,
		Roles:                f.roles,
		Version:              buildInfo().Version,
		SlotKeys:             f.slotKeys(),
		TLS:                  f.grpcTLS(log),
		MaxInflightBytes:     int64(f.MemoryLimit / 8),
	}
}

func (f *serveCmd) ingesterConfig() ingester.Config {
	c := ingester.DefaultConfig()
	c.Dir = filepath.Join(f.StoragePath, "ingester")
	c.BlockDuration = f.Ingester.BlockDuration
	c.OutOfOrderTimeWindow = f.Ingester.OutOfOrderTimeWindow
	// Out-of-order samples are checked for conflicts against local data, which must therefore cover the whole window.
	c.LocalRetention = max(f.Ingester.LocalRetention, c.OutOfOrderTimeWindow+c.BlockDuration)
	c.MaintenanceInterval = f.Ingester.MaintenanceInterval
	c.VisibleAfter = f.Ingester.VisibleAfter
	c.IdleTimeout = f.Ingester.IdleTimeout
	c.MinFreeDisk = int64(f.Ingester.MinFreeDisk)
	c.MemoryLimit = int64(f.MemoryLimit)
	c.CreationGracePeriod = f.Limits.CreationGracePeriod
	c.MaxSeries = f.Limits.MaxGlobalSeriesPerTenant
	c.SeriesLimitGracePeriod = f.Limits.SeriesGrace
	c.MaxExemplars = f.Limits.MaxExemplars
	c.MaxTenants = f.Limits.MaxTenants
	return c
}

func (f *serveCmd) compactorConfig() compactor.Config {
	c := compactor.DefaultConfig(f.Ingester.BlockDuration)
	c.Dir = filepath.Join(f.StoragePath, "compactor")
	c.Interval = f.Compactor.Interval
	c.WaitPeriod = f.Compactor.WaitPeriod
	c.ValidRanges = f.validRanges
	c.HAReplicaRetention = f.Compactor.HAReplicaRetention
	c.MinTombstoneAge = max(c.MinTombstoneAge, f.Ingester.LocalRetention+24*time.Hour)
	// Superseded blocks must be kept until even the longest query on the oldest usable block list has finished.
	c.DeletionDelay = max(f.Compactor.DeletionDelay, f.bucketStoreConfig().MaxSnapshotAge+f.Query.Timeout)
	// Leave headroom so that compaction never makes an ingester on the same disk reject writes.
	c.MinFreeDisk = 2 * int64(f.Ingester.MinFreeDisk)
	return c
}

func (f *serveCmd) distributorConfig() distributor.Config {
	c := distributor.DefaultConfig()
	c.DefaultTenant = f.defaultTenant()
	c.MaxBodyBytes = int(f.Write.MaxBody)
	c.MaxRequestBytes = int(f.Write.MaxDecoded) * (c.MaxRequestBytes / c.MaxDecodedBytes)
	c.MaxDecodedBytes = int(f.Write.MaxDecoded)
	c.MaxInflightBytes = int64(f.Write.MaxInflightBytes)
	c.ClampRequestLimits()
	// A series' label cache entry is about a tenth of its total memory, so an eighth of the limit is enough.
	c.CacheBytes = min(c.CacheBytes, max(int64(f.MemoryLimit)/8, 1<<20))
	if f.clustered() {
		c.CacheBytes -= c.CacheBytes / 3 // Reserved for the replicator: 40 bytes per cache entry of 80 or more.
	}
	c.CreationGracePeriod = f.Limits.CreationGracePeriod
	c.PromoteResourceAttributes = f.PromoteResourceAttributes
	c.IngestionRate = f.Limits.IngestionRate
	c.IngestionBurstSize = f.Limits.IngestionBurstSize
	c.RetrySeriesLimit = f.Limits.SeriesRetry
	c.MaxLabelNamesPerSeries = f.Limits.MaxLabelNamesPerSeries
	c.MaxLabelNameLength = f.Limits.MaxLabelNameLength
	c.MaxLabelValueLength = f.Limits.MaxLabelValueLength
	c.MaxTenants = f.Limits.MaxTenants
	c.Exemplars = f.Limits.MaxExemplars > 0
	return c
}

func (f *serveCmd) querierConfig() querier.Config {
	c := querier.DefaultConfig()
	c.DefaultTenant = f.defaultTenant()
	c.Timeout = f.Query.Timeout
	c.MaxSamples = f.Query.MaxSamples
	c.MaxFetchedBytes = int64(f.Query.MaxFetchedBytes)
	c.MaxTotalFetchedBytes = max(int64(f.MemoryLimit/2), c.MaxFetchedBytes)
	c.MaxConcurrent = f.Query.MaxConcurrent
	c.LookbackDelta = f.Query.LookbackDelta
	c.StartTimestamps = f.Query.StartTimestamps
	c.MetricAliases = f.aliases
	c.IngesterRetention = f.ingesterConfig().LocalRetention
	c.ReplicaLabels, c.TenantReplicaLabels = splitList(f.ReplicaLabels...), map[string][]string{}
	for tenant := range f.TenantReplicaLabels {
		c.TenantReplicaLabels[tenant] = f.replicaLabels(tenant)
	}
	return c
}

func (f *serveCmd) bucketStoreConfig() store.Config {
	c := store.DefaultConfig()
	c.SyncInterval = f.BucketStore.SyncInterval
	// Ingesters assume that queriers see an uploaded block after VisibleAfter, so older block lists must not be used.
	c.MaxSnapshotAge = max(f.Ingester.VisibleAfter-c.SyncInterval, c.SyncInterval)
	return c
}
