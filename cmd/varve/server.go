package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/prometheus/model/labels"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/distributor"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/rangecache"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/api"
	"github.com/varvedb/varve/querier/quorum"
)

// The components of one process, and who calls whom:
//
//	     remote write, OTLP                          Prometheus HTTP API
//	             |                                            |
//	+------------|--------------------------------------------|-----------+
//	|            v                                            v      http |
//	|     +-------------+                              +-------------+    |
//	|     | distributor |                              |   querier   |    |
//	|     +-------------+                              +-------------+    |
//	|            | Append (label bytes)         Querier |         |       |
//	|            v                                      v         v       |
//	|     +----------------------------------------------+  +----------+  |
//	|     |                   ingester                   |  | history  |  |
//	|     |     a TSDB per tenant: WAL, head, blocks     |  +----------+  |
//	|     +----------------------------------------------+       |        |
//	|            | upload                                        | read   |
//	|            v                                               v        |
//	|     +----------------------------------------------------------+    |
//	|     |             bucket: a folder, S3, GCS, Azure             |    |
//	|     +----------------------------------------------------------+    |
//	|            ^ merge parts into days, delete what was merged          |
//	|     +-------------+                                                 |
//	|     |  compactor  |                                                 |
//	|     +-------------+                                                 |
//	+---------------------------------------------------------------------+
//
// That is a process alone. In a cluster each has some of these roles, and between them stand
// those who know the others:
//
//	distributor -> replicate.Replicator -> gRPC -> the owners of each series' slot
//	querier -> holders.Store -> gRPC -> the holders of the slots that a query can be about
//	cluster: gossip and the registry in the bucket, of which it makes the views of all three
//
// They start from the bottom up and stop from the top down.
type varve struct {
	log      *slog.Logger
	flags    *flags
	registry *prometheus.Registry

	bucket      *bucket.Client
	trial       *bucketTrial
	cluster     *cluster.Cluster   // nil: this process is alone
	ingester    *ingester.Ingester // nil, as those below: this process has another role
	history     *store.Store
	objects     *rangecache.Reader // of history
	querier     *api.API
	replicator  *replicate.Replicator // nil also without a cluster
	distributor *distributor.Distributor
	compactor   *compactor.Compactor

	listener net.Listener
	server   *http.Server
	works    errgroup.Group // what goes on beside requests, until it is told to stop
	stopping atomic.Bool
	end      context.CancelFunc // makes run return
	mark     cluster.BootMarker // Removed after a clean shutdown; zero without an ingester.
}

// shutdownTimeout is how long requests under way may take once the process is told to stop. In a cluster others do its work meanwhile, so a query has all the
// time that it may take, also one that reads from this ingester: if it lost a copy with each of a few restarts, it would fail.
func (f *flags) shutdownTimeout() time.Duration {
	const alone = 30 * time.Second
	if f.clustered() {
		return max(alone, f.Query.Timeout)
	}
	return alone
}

// run is the whole program: it returns when ctx ends or something fails.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) error {
	if len(args) > 0 {
		switch args[0] {
		case "import":
			return runImport(ctx, args[1:], stdout, stderr)
		case "export":
			return runExport(ctx, args[1:], stdout, stderr)
		case "bucket":
			return runBucket(ctx, args[1:], stdout, stderr)
		}
	}
	f, err := parseFlags(args, stdout, stderr)
	if errors.Is(err, errHelp) {
		return nil
	}
	if err != nil {
		return err
	}
	go tuneGC(ctx)
	debug.SetMemoryLimit(int64(f.Memory.Limit))
	v, err := newVarve(ctx, f, f.logger(stderr))
	if err != nil {
		return err
	}
	return v.run(ctx)
}

// newVarve wires the components; nothing runs yet but the listener is open, so that a
// port in use is found before a long replay.
func newVarve(ctx context.Context, f *flags, log *slog.Logger) (_ *varve, err error) {
	v := &varve{log: log, flags: f, registry: prometheus.NewRegistry()}
	v.registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	if v.listener, err = net.Listen("tcp", f.HTTP.Listen); err != nil {
		return nil, fmt.Errorf("listen for HTTP: %w (--web.listen-address takes an address such as :9433 or 127.0.0.1:9433 that no other process has)", err)
	}
	defer func() {
		if err != nil {
			v.listener.Close()
		}
	}()
	if v.bucket, err = openBucket(ctx, &f.places); err != nil {
		return nil, err
	}
	v.trial = newBucketTrial(v)
	roles := f.roles()
	if roles.Has(gossip.Ingester) {
		if v.ingester, err = newIngester(v); err != nil {
			return nil, err
		}
	}
	if f.clustered() {
		if f.hostUnset && roles.Has(gossip.Ingester) && os.Getenv("KUBERNETES_SERVICE_HOST") != "" {
			log.Warn("--node.host is not given, and in a pod the host's name is the pod's: copies may lie on one machine. Set it from spec.nodeName", "host", f.Node.Host)
		}
		if v.cluster, err = newCluster(v); err != nil {
			return nil, err
		}
	}
	if roles.Has(gossip.Querier) {
		cache := rangecache.Config{Dir: filepath.Join(f.Storage.Path, "querier", "columns"), Bytes: int64(f.Query.BlockCache)}
		if v.objects, err = rangecache.New(cache, v.bucket, log.With("component", "columns"), v.registry); err != nil {
			return nil, err
		}
		if v.history, err = newHistory(v); err != nil {
			return nil, err
		}
		if v.querier, err = newQuerier(v); err != nil {
			return nil, err
		}
	}
	if roles.Has(gossip.Distributor) {
		if v.distributor, err = newDistributor(v); err != nil {
			return nil, err
		}
		if v.cluster != nil {
			v.distributor.SetInstanceCount(v.cluster.Distributors)
		}
	}
	if roles.Has(gossip.Compactor) || roles.Has(gossip.Ingester) {
		if v.compactor, err = newCompactor(v); err != nil {
			return nil, err
		}
	}
	v.server = newServer(v)
	return v, nil
}

func openBucket(ctx context.Context, f *places) (*bucket.Client, error) {
	if f.Bucket.ConfigFile == "" {
		return bucket.OpenDir(filepath.Join(f.Storage.Path, "bucket"))
	}
	document, err := os.ReadFile(f.Bucket.ConfigFile)
	if err != nil {
		return nil, fmt.Errorf("read bucket configuration: %w", err)
	}
	b, err := bucket.Open(ctx, document)
	if err == nil {
		err = os.MkdirAll(f.Storage.Path, 0o777)
	}
	if err == nil {
		err = b.CheckIdentity(filepath.Join(f.Storage.Path, "bucket-id"))
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", f.Bucket.ConfigFile, err)
	}
	return b, nil
}

func newCluster(v *varve) (*cluster.Cluster, error) {
	log := v.log.With("component", "cluster")
	if v.ingester != nil {
		v.mark = cluster.NewBootMarker(v.flags.Storage.Path) // The cluster sets it on activation.
	}
	return cluster.New(v.flags.clusterConfig(log), cluster.Options{
		Bucket:   v.bucket,
		Ingester: v.ingester,
		Logger:   log,
		HTTPAddr: v.listener.Addr(),
		Shutdown: func() { v.end() },
	})
}

func newIngester(v *varve) (*ingester.Ingester, error) {
	options := ingester.Options{
		Bucket:        v.bucket.Bucket,
		Logger:        v.log.With("component", "ingester"),
		Registerer:    v.registry,
		Now:           v.flags.now,
		ReplicaLabels: v.flags.replicaLabelsOf,
	}
	if v.flags.clustered() {
		keys := v.flags.keys()
		options.SlotKeys = &keys
		cluster.SetIngesterHooks(&options, func() *cluster.Cluster { return v.cluster })
	} else {
		lost, err := cluster.NewBootMarker(v.flags.Storage.Path).HostCrashed()
		options.HostCrashed = lost || err != nil // it may have been
	}
	return ingester.New(v.flags.ingesterConfig(filepath.Join(v.flags.Storage.Path, "ingester")), options)
}

func newHistory(v *varve) (*store.Store, error) {
	rules, _ := v.flags.rules() // they were checked
	return store.Open(v.flags.historyConfig(), store.Options{
		Bucket:     v.bucket.Bucket,
		Retention:  rules,
		Objects:    v.objects,
		Logger:     v.log.With("component", "history"),
		Registerer: v.registry,
		Now:        v.flags.now,
	})
}

func newQuerier(v *varve) (*api.API, error) {
	var recent querier.IngesterStore = v.ingester
	var holdsSince func() time.Time
	if v.cluster != nil {
		cfg := quorum.DefaultConfig()
		cfg.Keys = v.flags.keys()
		recent = quorum.New(cfg, v.cluster.ReadView, v.registry)
		holdsSince = v.cluster.CompleteSince
	}
	var erase func(context.Context, string, int64, int64, []*labels.Matcher) error
	if v.flags.Web.EnableAdminAPI {
		erase = v.erase
	}
	q, err := querier.New(v.flags.querierConfig(), querier.Options{
		Ingesters:  recent,
		LocalSince: holdsSince,
		Bucket:     v.history,
		Logger:     v.log.With("component", "querier"),
		Registerer: v.registry,
		Now:        v.flags.now,
	})
	if err != nil {
		return nil, err
	}
	return api.New(q, api.Options{
		Delete:        erase,
		Gatherer:      v.registry,
		AcceptsWrites: v.flags.roles().Has(gossip.Distributor),
		Build:         buildInfo(),
		Flags:         v.flags.values,
		ConfigYAML:    v.flags.fileText,
	})
}

// erase deletes samples of a tenant that are there now. Queries of this process see that at once.
func (v *varve) erase(ctx context.Context, tenant string, mint, maxt int64, matchers []*labels.Matcher) error {
	d, err := block.NewTombstone(mint, maxt, matchers, v.flags.now())
	if err == nil {
		err = catalog.PublishTombstone(ctx, v.bucket, tenant, d)
	}
	if err != nil {
		return err
	}
	v.log.Info("series deleted", "tenant", tenant, "series", d.Series.String(),
		"from", time.UnixMilli(max(0, d.From)).UTC(), "to", time.UnixMilli(d.To).UTC())
	if err := v.history.Sync(ctx, tenant); err != nil {
		v.log.Warn("queries may see deleted series for a minute", "tenant", tenant, "err", err)
	}
	return nil
}

// What the distributor finds out by itself about its appender.
var _ distributor.Admitter = (*ingester.Ingester)(nil)

func newDistributor(v *varve) (*distributor.Distributor, error) {
	config := v.flags.distributorConfig()
	var appender distributor.Appender = v.ingester
	if v.cluster != nil {
		cfg := replicate.DefaultConfig()
		cfg.Keys = v.flags.keys()
		cfg.ReplicationFactor = v.flags.ReplicationFactor
		cfg.RestartTimeout, cfg.Now = v.flags.Cluster.RestartPatience, v.flags.now
		cfg.QueueBytes = config.MaxInflightBytes / 8
		cfg.MaxSeries = 2 * config.MaxCachedSeries() // requests under way may have some that the cache did not keep
		var err error
		if v.replicator, err = replicate.New(cfg, v.cluster.WriteView, v.registry); err != nil {
			return nil, err
		}
		appender = v.cluster.GuardClockSkew(v.replicator)
	}
	return distributor.New(config, appender, v.registry, v.log.With("component", "distributor"), v.flags.now)
}

// newCompactor makes the compactor, which in a cluster shares its work with others: see cluster.compacts.
func newCompactor(v *varve) (*compactor.Compactor, error) {
	rules, _ := v.flags.rules() // they were checked
	options := compactor.Options{
		Bucket:        v.bucket,
		Retention:     rules,
		ReplicaLabels: v.flags.replicaLabelsOf,
		Logger:        v.log.With("component", "compactor"),
		Registerer:    v.registry,
		Now:           v.flags.now,
	}
	if v.cluster != nil {
		options.Owns = v.cluster.OwnsCompaction
	}
	return compactor.New(v.flags.compactorConfig(filepath.Join(v.flags.Storage.Path, "compactor")), options)
}

func newServer(v *varve) *http.Server {
	mux := http.NewServeMux()
	gatherers := prometheus.Gatherers{v.registry}
	if v.ingester != nil {
		gatherers = append(gatherers, v.ingester)
	}
	ready := v.ready
	if v.distributor == nil && v.querier == nil {
		ready = v.readyForNext // no balancer asks it
	}
	registerOperations(mux, gatherers, ready, v.readyForNext)
	if v.distributor != nil {
		v.distributor.Register(mux)
	}
	if v.querier != nil {
		mux.Handle("/api/v1/", v.querier)
		mux.Handle("/federate", v.querier)
	}
	// Other stores have Prometheus' API below /prometheus. What manages a process is not there: a proxy may let anybody
	// see that path.
	below := http.StripPrefix("/prometheus", mux)
	for _, path := range []string{"/api/", "/otlp/", "/federate", "/version", "/-/"} {
		mux.Handle("/prometheus"+path, below)
	}
	if v.cluster != nil {
		v.cluster.Register(mux, v.ready)
	}
	return &http.Server{
		Handler:           v.partingWith(mux),
		ReadHeaderTimeout: 10 * time.Second,
		ReadTimeout:       2 * time.Minute, // a body that trickles must not hold a handler for ever; writes have distributor.Config.BodyPause besides
		IdleTimeout:       5 * time.Minute,
		ErrorLog:          slog.NewLogLogger(v.log.With("component", "http").Handler(), slog.LevelWarn),
	}
}

// partingWith has each answer end its connection once the process is told to stop: behind a balancer that shares out connections, not requests, clients
// would stay to the end, and send a request into the closing of one.
func (v *varve) partingWith(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if v.stopping.Load() {
			w.Header().Set("Connection", "close")
		}
		h.ServeHTTP(w, r)
	})
}

// readyForNext returns why the next process of the cluster must not be stopped yet: this one is not ready, or it is,
// and others make up for what it lacks. Meanwhile it does its work as far as it can, so it answers balancers, who ask
// distributors and queriers, by ready.
func (v *varve) readyForNext() error {
	if err := v.ready(); err != nil || v.cluster == nil {
		return err
	}
	return v.cluster.ReadyForNext()
}

// ready returns why the process cannot do all of its work yet.
func (v *varve) ready() error {
	if v.stopping.Load() {
		return series.Errorf(series.Unavailable, "it is stopping")
	}
	if err := v.trial.ready(); err != nil {
		return err
	}
	if v.ingester != nil {
		if err := v.ingester.Ready(); err != nil {
			return err
		}
	}
	if v.cluster != nil {
		return v.cluster.Ready()
	}
	return nil
}

// run serves until ctx ends or the server fails, then stops from the top down.
func (v *varve) run(ctx context.Context) error {
	ctx, v.end = context.WithCancel(ctx)
	defer v.end()
	served := make(chan error, 1)
	go func() { served <- transport.ServeHTTP(v.listener, v.server, v.flags.HTTP.WebConfig, v.log) }()
	v.log.Info("listening", "http", "http://"+v.listener.Addr().String(), "data", v.flags.Storage.Path, "bucket", v.bucket.Name(), "version", versionText())

	background, stopBackground := context.WithCancel(context.Background())
	v.works.Go(func() error { v.trial.run(background); return nil })
	if v.distributor != nil {
		v.works.Go(func() error { return v.distributor.Run(background) })
	}

	err := v.start(ctx)
	if err == nil {
		v.log.Info("ready")
		if v.compactor != nil {
			v.works.Go(func() error { return v.compactor.Run(background) })
		}
		select {
		case <-ctx.Done():
			v.log.Info("stopping")
			v.drain()
		case <-v.left():
			v.log.Info("this member has left the cluster; stopping")
			v.drain()
		case err = <-served:
			err = fmt.Errorf("serve HTTP: %w", err)
		}
	} else if ctx.Err() != nil {
		err = nil // told to stop while starting
	}

	stopBackground()
	err = errors.Join(err, v.stop())
	if v.cluster != nil {
		err = errors.Join(v.cluster.Err(), err)
	}
	return err
}

// start brings up what has a state: gossip first, so that the others know who replays its log, and
// wait for it.
func (v *varve) start(ctx context.Context) error {
	if v.ingester != nil {
		if err := v.ingester.Lock(); err != nil {
			return err // before another process that has this folder, and this name, gives way to this one
		}
	}
	if v.cluster != nil {
		if err := v.cluster.Start(v.registry); err != nil {
			return err
		}
	}
	if v.ingester != nil {
		if err := v.ingester.Start(ctx); err != nil {
			return err
		}
	}
	if v.cluster == nil {
		if v.ingester != nil {
			v.mark = cluster.NewBootMarker(v.flags.Storage.Path)
			if err := v.mark.Set(); err != nil {
				v.log.Warn("should the machine lose power, answers will not say what they may lack", "err", err)
			}
		}
		return nil
	}
	return v.cluster.Activate(ctx)
}

// left is closed when this process has left its cluster for good.
func (v *varve) left() <-chan struct{} {
	if v.cluster == nil {
		return nil
	}
	return v.cluster.Left()
}

// drain says that this process is not ready any more, and serves on until those who send requests here have had time to notice.
func (v *varve) drain() {
	v.stopping.Store(true)
	if v.cluster == nil || v.distributor == nil && v.querier == nil {
		return // nobody else could take the requests, or there are none
	}
	v.log.Info("not ready any more, and serving on for a while", "drain", v.flags.HTTP.Drain)
	time.Sleep(v.flags.HTTP.Drain)
}

// stop ends the components from the top down and says how long each took.
func (v *varve) stop() error {
	var errs []error
	for _, c := range []struct {
		name  string
		there bool
		stop  func() error
	}{
		{"http", true, v.stopServer},
		{"background", true, v.works.Wait},
		{"cluster", v.cluster != nil, v.stopCluster},
		{"history", v.history != nil, v.history.Close},
		{"columns", v.objects != nil, v.objects.Close},
		{"ingester", v.ingester != nil, v.ingester.Close},
		{"bucket", true, v.bucket.Close},
	} {
		if !c.there {
			continue
		}
		started := time.Now()
		if err := c.stop(); err != nil {
			errs = append(errs, fmt.Errorf("stop %s: %w", c.name, err))
		}
		v.log.Info("stopped", "component", c.name, "took", time.Since(started).Round(time.Millisecond))
	}
	if len(errs) == 0 {
		errs = append(errs, v.mark.Remove())
	}
	return errors.Join(errs...)
}

// stopCluster waits for batches on their way, then ends the membership.
func (v *varve) stopCluster() error {
	ctx, cancel := context.WithTimeout(context.Background(), v.flags.shutdownTimeout())
	defer cancel()
	if v.replicator != nil {
		v.replicator.Close()
	}
	return v.cluster.Close(ctx)
}

// stopServer lets requests under way end, and cuts those that do not.
func (v *varve) stopServer() error {
	ctx, cancel := context.WithTimeout(context.Background(), v.flags.shutdownTimeout())
	defer cancel()
	err := v.server.Shutdown(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		v.log.Warn("requests under way were cut off", "after", v.flags.shutdownTimeout())
		return v.server.Close()
	}
	return err
}
