package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/distributor"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/reload"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/usage"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/api"
	"github.com/varvedb/varve/querier/quorum"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/web"
)

func (*serveCmd) Help() string {
	return `Without flags, Varve is a complete store on 127.0.0.1:9433 that keeps its data in ./data. Point Prometheus'
remote_write at /api/v1/write, and add Varve to Grafana as a Prometheus data source.

Examples:

	varve serve --web.listen-address=:9433 --auth.credentials-file=credentials.yaml --storage.path=/var/lib/varve
	varve serve --retention='{} raw 90d, downsampled 5y' --objstore.config-file=s3.yaml
	varve serve --target=ingester --cluster.join=gossip:9435 --cluster.secret-file=secret --objstore.config-file=s3.yaml`
}

func (f *serveCmd) Run(e cli.Env) error {
	debug.SetMemoryLimit(budget.RuntimeLimit(int64(f.MemoryLimit)))
	hangup := make(chan os.Signal, 1)
	signal.Notify(hangup, syscall.SIGHUP) // Never stopped: SIGHUP must not kill the process during shutdown either.
	s, err := newServer(e.Ctx, f, f.logger(e.Stderr))
	if err != nil {
		return err
	}
	if f.roles.Has(gossip.Ruler) {
		if err := s.ruler.Guard.TrackCrashes(e.Ctx, f.StoragePath); err != nil {
			s.log.Warn("failed to track crashes, a rule group that causes one may run again", "err", err)
		}
	}
	go budget.TuneGC(e.Ctx, s.ready)
	go s.reloader.Run(e.Ctx, hangup)
	return s.run(e.Ctx)
}

// server holds the components of one process. The components of roles that the process does not run are nil.
//
// In a standalone process, the distributor and the querier call the ingester directly. In a cluster, they reach the
// ingesters over gRPC through a replicate.Replicator and a quorum.Store. See docs/design/architecture.md.
type server struct {
	log      *slog.Logger
	flags    *serveCmd
	registry *prometheus.Registry
	queries  *budget.Pool // The memory that all queries share.
	reloader *reload.Reloader
	started  time.Time

	currentLimits  atomic.Pointer[cli.TenantLimits]
	reportSettings atomic.Pointer[billing.Settings]
	priority       func(tenant, metric string) bool // Nil without the GPU model.
	gpuLabels      func(tenant string) []string     // Likewise.

	bucket      *bucket.Client
	catalog     *catalog.Catalog
	probe       *cluster.BucketProbe // Nil with --read-only.
	cluster     *cluster.Cluster     // Nil if standalone.
	standalone  *cluster.Standalone  // Nil in a cluster, and without an ingester.
	ingester    *ingester.Ingester
	rangeCache  *rangecache.Reader
	bucketStore *store.Store
	reads       *usage.Recorder // Nil with --read-only.
	querier     *querier.Querier
	queryAPI    *api.API              // Nil without the querier role, although a ruler has a querier.
	replicator  *replicate.Replicator // Nil if standalone.
	distributor *distributor.Distributor
	compactor   *compactor.Compactor
	ruler       *ruler.Ruler // A querier has one too, which only serves the API.

	listener   net.Listener
	guard      *auth.Guard
	links      []web.Link
	http       *http.Server
	background errgroup.Group
	probing    errgroup.Group // Runs probe, and fails if this process may not use the bucket.
	stopping   atomic.Bool
	shutdown   context.CancelFunc // Makes run return.
	bootMarker cluster.BootMarker // File that reveals a host crash at the next start. Zero without an ingester.

	backupDue prometheus.Gauge // Only on ingesters, which every installation has.
}

// newServer wires the components without starting them. It opens the listener first, so that a port conflict is
// reported before a long WAL replay.
func newServer(ctx context.Context, f *serveCmd, log *slog.Logger) (_ *server, err error) {
	if f.roles.Has(gossip.Ingester) { // First, because even opening the bucket may write.
		if err := ingester.CheckNoOldWAL(f.ingesterConfig().Dir); err != nil {
			return nil, err
		}
	}

	s := &server{log: log, flags: f, registry: prometheus.NewRegistry(), queries: budget.NewPool(f.memory.queries)}
	s.started = time.Now()
	s.registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	s.registry.MustRegister(buildInfoMetric(), roleMetric(f.roles))
	s.reloader = reload.New(log.With("component", "reloader"), s.registry)
	if err := errors.Join(s.initLimits(), s.initCapacityFiles()); err != nil {
		return nil, err
	}
	s.queries.Limits = s.limits

	if err := s.listen(); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			s.listener.Close()
		}
	}()

	if s.bucket, err = f.OpenAnyBucket(ctx); err != nil {
		return nil, err
	}
	s.bucket.Instrument(log.With("component", "bucket"), s.registry)
	s.initCatalog()
	if f.ReadOnly {
		err = s.makeBucketReadOnly(ctx)
	} else {
		err = s.guardBucket(ctx)
	}
	if err != nil {
		return nil, err
	}
	if err := s.watchBucketConfig(ctx); err != nil {
		return nil, err
	}

	if err := s.initComponents(); err != nil {
		return nil, err
	}
	s.registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_lost_ranges",
		Help: "Number of time ranges in which samples may have been lost with their disks. Queries over them get a warning.",
	}, func() float64 { return float64(len(s.lostRanges())) }))
	s.http = s.newHTTPServer()
	return s, nil
}

// initComponents creates the components of the process's roles, each after its dependencies. Where one needs a
// later one, as the ingester needs the cluster, it gets a closure that reads the field of s when it is called.
func (s *server) initComponents() error {
	f := s.flags
	admitsSeries := f.roles.Has(gossip.Ingester) || f.roles.Has(gossip.Distributor)
	components := []struct {
		enabled bool
		init    func() error
	}{
		{admitsSeries && f.GPU.Model, s.initPriority},
		{f.roles.Has(gossip.Ingester), s.initIngester},
		{f.clustered(), s.initCluster},
		{f.roles.Queries(), s.initBucketStore},
		{f.roles.Queries() && !f.ReadOnly, s.initReads},
		{f.roles.Queries(), s.initQuerier},
		{f.roles.Has(gossip.Querier), s.initQueryAPI},
		{f.roles.Writes(), s.initDistributor},
		{f.roles.Queries(), s.initRuler},
		{f.compacts(), s.initCompactor},
		{f.roles.Has(gossip.Ingester), s.initBackupDue},
	}
	for _, component := range components {
		if !component.enabled {
			continue
		}
		if err := component.init(); err != nil {
			return err
		}
	}
	return nil
}

// uptime is monotonic, even with --clock-skew.
func (s *server) uptime() time.Duration {
	if s.flags.uptime != nil {
		return s.flags.uptime()
	}
	return time.Since(s.started)
}

func (s *server) initCatalog() {
	s.catalog = s.flags.OpenCatalog(s.bucket, s.flags.now)
	// Unlike a command, the server records on its disk what it has seen, to notice a rollback of the bucket.
	s.catalog.DirReadOnly = false
	s.catalog.Logger = s.log.With("component", "catalog")
	if s.flags.ReadOnly {
		s.catalog.Dir = "" // Disable that check: a copy of the bucket may be older than what this disk has seen.
	}
	host, _ := os.Hostname() // It is only for display.
	member := cmp.Or(s.flags.Node.Name, host)
	s.catalog.Writer = func(ctx context.Context) string {
		if credential := auth.FromContext(ctx).Name; credential != "" {
			return credential + " via " + member
		}
		return member
	}
	s.registry.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "varve_catalog_damaged_reads_total",
		Help: "Total number of reads that found a tenant's catalog missing, corrupt or rolled back.",
	}, func() float64 { return float64(s.catalog.DamagedReads()) }))
}

func (s *server) initIngester() (err error) {
	options := ingester.Options{
		Catalog:       s.catalog,
		Logger:        s.log.With("component", "ingester"),
		Registerer:    s.registry,
		Now:           s.flags.now,
		Uptime:        s.uptime,
		ReplicaLabels: s.flags.ReplicaLabelsOf,
		Retention:     s.retention,
		Queries:       s.queries,
		Shutdown:      func() { s.shutdown() },
	}
	if s.flags.clustered() {
		options.SlotKeys = new(s.flags.slotKeys())
		options.ReplicationFactor = s.flags.ReplicationFactor
		cluster.SetIngesterHooks(&options, func() *cluster.Cluster { return s.cluster })
	} else {
		// remote stays nil for the default bucket, which is on the same disk as the data directory.
		var remote objstore.Bucket
		if s.flags.ObjstoreConfigFile != "" {
			remote = s.bucket
		}
		s.standalone = cluster.NewStandalone(remote, s.flags.StoragePath, s.flags.now(), options.Logger)
		options.OnDataLoss = s.standalone.ReportLoss
	}
	// A crash of the host can drop whatever was not synced, without a trace. Samples that a single process has accepted
	// have no replicas, so the ingester must then check whether any of them can be affected.
	if !s.flags.clustered() || cluster.WasStandalone(s.flags.StoragePath) {
		crashed, err := cluster.NewBootMarker(s.flags.StoragePath).HostCrashed()
		options.HostCrashed = crashed || err != nil // Assume a crash if the boot marker is unreadable.
	}

	cfg := s.flags.ingesterConfig()
	cfg.Limits = s.limits
	cfg.Priority = s.priority
	cfg.GPULabels = s.gpuLabels
	s.ingester, err = ingester.New(cfg, options)
	return err
}

func (s *server) initCluster() (err error) {
	if s.ingester != nil {
		s.bootMarker = cluster.NewBootMarker(s.flags.StoragePath) // Cluster.Activate writes the file.
		if s.flags.hostDefaulted && os.Getenv("KUBERNETES_SERVICE_HOST") != "" {
			s.log.Warn("--node.host defaults to the pod name, so replicas may share a machine; set it to spec.nodeName",
				"host", s.flags.Node.Host)
		}
	}
	log := s.log.With("component", "cluster")
	cfg := s.flags.clusterConfig(log)
	cfg.Installation = s.probe.Guard.ID()
	cfg.Uptime = s.uptime
	if cfg.BucketIdentity, err = s.bucket.Identity(); err != nil {
		return fmt.Errorf("identify bucket: %w", bucket.SuggestReadOnly(err))
	}
	s.cluster, err = cluster.New(cfg, cluster.Options{
		Bucket:   s.bucket,
		Ingester: s.ingester,
		Logger:   log,
		HTTPAddr: s.listener.Addr(),
		DiskID:   s.probe.Guard.DiskID,
		Shutdown: func() { s.shutdown() },

		ReloadTombstones: s.reloadTombstones,
		RereadCatalog:    s.rereadCatalog,
		StoredTenants:    s.catalog.Tenants,
		RuleStates:       func(tenant string) *clusterpb.RuleStatesResponse { return s.ruler.Status(tenant) },
		IngestionStatus: func(tenant string) *clusterpb.IngestionStatusResponse {
			return s.distributor.IngestionStatus(tenant)
		},
	})
	return err
}

func (s *server) initBucketStore() (err error) {
	s.rangeCache, err = rangecache.New(rangecache.Config{
		Dir:     filepath.Join(s.flags.StoragePath, "querier", "range-cache"),
		Bytes:   int64(s.flags.BucketStore.CacheSize),
		Reserve: s.flags.diskReserve(),
		// Queries of the past must not keep the query slots from those of the present.
		LimitWait: true,
	}, s.bucket, s.log.With("component", "range-cache"), s.registry)
	if err != nil {
		return err
	}
	s.bucketStore, err = store.Open(s.flags.bucketStoreConfig(), store.Options{
		Catalog:    s.catalog,
		Retention:  s.retention,
		Objects:    s.rangeCache,
		Memory:     s.queries,
		Logger:     s.log.With("component", "bucket-store"),
		Registerer: s.registry,
		Now:        s.flags.now,
	})
	return err
}

func (s *server) initQuerier() error {
	s.queries.AddCache(s.bucketStore.CachedBytes)
	described, err := gpu.Metadata()
	if err != nil {
		return err
	}
	options := querier.Options{
		Metadata:    described,
		Ingesters:   s.ingester,
		Bucket:      s.bucketStore,
		BucketHangs: s.bucket.Hanging,
		LostRanges:  s.lostRanges,
		Reads:       s.reads,
		Needs:       s.metricNeeds,
		Memory:      s.queries,
		Logger:      s.log.With("component", "querier"),
		Registerer:  s.registry,
		Now:         s.flags.now,
	}
	if s.cluster != nil {
		cfg := quorum.DefaultConfig()
		cfg.Keys = s.flags.slotKeys()
		cfg.Zone = s.flags.Node.Zone
		options.Ingesters = quorum.New(cfg, s.cluster.ReadView, s.registry)
		options.IngestersCompleteSince = s.cluster.CompleteSince
		options.Queriers = s.cluster.Queriers
	}
	if s.flags.ReadOnly {
		options.Ingesters = noIngesters{}
	}
	s.querier, err = querier.New(s.flags.querierConfig(), options)
	return err
}

func (s *server) initQueryAPI() (err error) {
	apiOptions := api.Options{
		Gatherer:      s.registry,
		AcceptsWrites: s.flags.roles.Has(gossip.Distributor),
		ServesRules:   true,
		Build:         buildInfo(),
		Flags:         s.visibleFlags,
		ConfigYAML:    s.visibleConfig,
		ReloadStatus:  s.reloader.Status,
	}
	if s.flags.Web.EnableAdminAPI {
		apiOptions.Admin = &api.AdminOptions{Catalog: s.catalog, Reload: s.reloadTombstonesEverywhere}
		if s.cluster != nil {
			apiOptions.Admin.CheckClock = s.cluster.CheckClock
		}
	}
	if s.cluster != nil {
		apiOptions.Peers = s.cluster
	}
	s.queryAPI, err = api.New(s.querier, apiOptions)
	if err != nil {
		return err
	}
	if s.cluster != nil {
		s.cluster.ServePieces(s.queryAPI)
		s.cluster.ServeQueries(s.queryAPI)
	}
	return nil
}

// lostRanges returns the time ranges in which acknowledged samples may be permanently missing.
func (s *server) lostRanges() []series.LostRange {
	switch {
	case s.cluster != nil:
		return s.cluster.LostRanges()
	case s.standalone != nil:
		return s.standalone.LostRanges()
	}
	return nil
}

// reloadTombstones makes this process apply the tenant's current tombstones to writes and queries.
func (s *server) reloadTombstones(ctx context.Context, tenant string) (err error) {
	if s.distributor != nil {
		err = s.distributor.ReloadTombstones(ctx, tenant)
	}
	if s.bucketStore != nil {
		err = errors.Join(err, s.bucketStore.Sync(ctx, tenant))
	}
	// Once the deletion of the whole tenant is final, its samples must not remain in the disk cache either.
	if s.rangeCache != nil && s.catalog.LastSeen(tenant).Erasing() {
		err = errors.Join(err, s.rangeCache.Erase(block.TenantPrefix(tenant)))
	}
	return err
}

func (s *server) reloadTombstonesEverywhere(ctx context.Context, tenant string) error {
	err := s.reloadTombstones(ctx, tenant)
	if s.cluster != nil {
		err = errors.Join(err, s.cluster.ReloadTombstones(ctx, tenant))
	}
	return err
}

// The distributor detects this optional interface with a type assertion, so a mismatch would otherwise go unnoticed.
var _ distributor.Forgetter = (*replicate.Replicator)(nil)

func (s *server) initDistributor() (err error) {
	cfg := s.flags.distributorConfig()
	cfg.Limits = s.limits
	cfg.Priority = s.priority
	cfg.GPULabels = s.gpuLabels
	var appender distributor.Appender = s.ingester
	if s.cluster != nil {
		replicationCfg := replicate.DefaultConfig()
		replicationCfg.Logger = s.log.With("component", "cluster")
		replicationCfg.Keys = s.flags.slotKeys()
		replicationCfg.ReplicationFactor = s.flags.ReplicationFactor
		replicationCfg.RestartTimeout = s.flags.Cluster.RestartTimeout
		replicationCfg.Now = s.flags.now
		replicationCfg.QueueBytes = cfg.MaxInflightBytes / 8
		replicationCfg.MaxSeries = 2 * cfg.MaxCachedSeries() // In-flight requests may refer to series that are not cached.
		s.replicator = replicate.New(replicationCfg, s.cluster.WriteView, s.registry)
		appender = s.replicator
	}

	s.distributor, err = distributor.New(cfg, appender, s.registry, s.log.With("component", "distributor"), s.flags.now)
	if err != nil {
		return err
	}
	s.distributor.SetCatalog(s.catalog)
	if s.cluster != nil {
		s.distributor.SetInstanceCount(s.cluster.Distributors)
	}
	return nil
}

func (s *server) initCompactor() (err error) {
	options := compactor.Options{
		Bucket:        s.bucket,
		Catalog:       s.catalog,
		Reload:        s.reloadTombstonesEverywhere,
		Uptime:        s.uptime,
		Retention:     s.retention,
		ReplicaLabels: s.flags.ReplicaLabelsOf,
		Logger:        s.log.With("component", "compactor"),
		Registerer:    s.registry,
		Now:           s.flags.now,
	}
	if s.cluster != nil {
		options.Owns = s.cluster.OwnsCompaction
		// A pass on standby counts as a success. A compactor is not active at its first pass, so one that crashed in
		// each later pass would never seem stalled.
		if !s.flags.roles.Has(gossip.Compactor) {
			options.OnStandby = s.cluster.LeavesCompactionToOthers
		}
		options.Ingesters = s.cluster
	} else if s.ingester != nil {
		options.Ingesters = s.ingester
	}
	s.compactor, err = compactor.New(s.flags.compactorConfig(), options)
	return err
}
