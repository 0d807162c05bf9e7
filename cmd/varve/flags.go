package main

import (
	"cmp"
	"fmt"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/alecthomas/kong"
	"github.com/alecthomas/units"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/secret"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/transport"
)

// serveCmd holds the server's flags. Run `make generate` after changing them.
type serveCmd struct {
	Target   []string `default:"all" placeholder:"ROLE" group:"Server" help:"Roles to run: all, or any of distributor, ingester, querier, compactor and ruler. Ingesters run compaction if the cluster has no compactor."`
	ReadOnly bool     `group:"Server" help:"Only serve queries from the bucket, such as a backup, and never write to it. The process needs no ingesters and joins no cluster, so it lacks the samples that are not uploaded yet."`

	Web struct {
		ListenAddress string `name:"listen-address" default:"127.0.0.1:9433" placeholder:"ADDRESS" help:"Address to listen on for writes, queries and telemetry. Use :9433 to listen on all interfaces, which requires an --auth flag."`
		CertFile      string `name:"tls.cert-file" type:"path" placeholder:"FILE" help:"TLS certificate of the HTTP port. Enables HTTPS. The TLS files are reloaded when they change."`

		KeyFile string `name:"tls.key-file" type:"path" placeholder:"FILE" help:"Private key of the TLS certificate."`

		ClientCAFile   string   `name:"tls.client-ca-file" type:"path" placeholder:"FILE" help:"CA certificates for verifying the client certificates that the credentials file names."`
		CORSOrigins    []string `name:"cors.origin" placeholder:"ORIGIN" help:"Origins, such as https://example.com, whose web pages may call the API. Other sites can neither read responses nor post requests."`
		ExternalURL    *url.URL `placeholder:"URL" help:"URL under which users reach Varve, for the links in alerts. Defaults to the listen address."`
		Link           []string `sep:"none" placeholder:"TITLE=URL" help:"Link from the UI's pages to another tool, such as Logs=https://logs.example.com/?host={node}&from={start}. Repeat the flag for more. Every reader can see it."`
		EnableAdminAPI bool     `name:"enable-admin-api" help:"Enable the endpoints under /api/v1/admin/tsdb, which delete series."`
	} `embed:"" prefix:"web." group:"Server"`
	Auth struct {
		CredentialsFile string       `type:"path" placeholder:"FILE" help:"File of tokens, client certificates and OIDC issuers, with their tenants and scopes. It is reloaded when it changes. See varve token create."`
		AnonymousScopes []auth.Scope `placeholder:"SCOPE" help:"Scopes of requests without credentials, on whichever tenant they name: any of read, write, rules, silence, admin and metrics. Use it behind a gateway that sets X-Scope-OrgID. Without either --auth flag, requests have all scopes, and Varve listens only on loopback."`
	} `embed:"" prefix:"auth." group:"Server"`
	ShutdownDelay time.Duration `default:"5s" group:"Server" help:"How long a distributor or querier in a cluster keeps serving after SIGTERM while reporting not ready, so that load balancers can remove it."`
	Log           struct {
		Level  string `enum:"debug,info,warn,error" default:"info" help:"Only log messages with this severity or above. One of: ${enum}."`
		Format string `enum:"logfmt,json" default:"logfmt" help:"Output format of log messages. One of: ${enum}."`
	} `embed:"" prefix:"log." group:"Server"`
	Tenant struct {
		Default  string `default:"anonymous" placeholder:"NAME" help:"Tenant of requests without an X-Scope-OrgID header, unless their credential has a single tenant."`
		Required bool   `help:"Reject requests without an X-Scope-OrgID header, unless their credential has a single tenant."`
	} `embed:"" prefix:"tenant." group:"Server"`
	MemoryLimit units.Base2Bytes `name:"memory.limit" placeholder:"SIZE" group:"Server" help:"Memory limit of the process, such as 16GiB. Queries and their caches get shares of it and yield to writes. When the rest of the process uses more than 70%, new series are rejected, with 503 for two minutes (30 seconds for a tenant with GPUs) and then with 400. Existing series are still accepted, and those that the GPU model needs have priority. Defaults to GOMEMLIMIT, or else 90% of the cgroup's or host's memory."`
	ClockSkew   time.Duration    `hidden:"" group:"Server" help:"Offset added to the clock. For tests."`

	ClockSkewFrom int64 `hidden:"" group:"Server" help:"Time (Unix ms) from which --clock-skew applies. For tests."`

	cli.StorageFlags
	cli.RetentionFlags

	Ingester struct {
		OutOfOrderTimeWindow time.Duration    `default:"168h" help:"How far a sample may lag behind the tenant's newest sample and still be accepted. It limits the backlog that a sender can deliver after an outage, and must not exceed --compactor.ha-replica-retention plus --undo.window."`
		LocalRetention       time.Duration    `default:"6h" help:"How long to keep uploaded TSDB blocks on local disk. Raised to 1h if it is shorter, because the head holds that much anyway."`
		IdleTimeout          time.Duration    `default:"3h" help:"Upload and close the head of a tenant that has received no samples for this long. 0 to disable."`
		MinFreeDisk          units.Base2Bytes `default:"256MiB" help:"Reject writes with 503 when free disk space falls below this size. Caches and work directories leave twice as much free."`
		VisibleAfter         time.Duration    `default:"15m" hidden:"" help:"Time after which an uploaded block is visible to all queriers. For tests."`
		BlockDuration        time.Duration    `default:"2h" hidden:"" help:"Time range of TSDB blocks. For tests."`

		MaintenanceInterval time.Duration `default:"30s" hidden:"" help:"Interval between upload attempts. For tests."`
		HeartbeatInterval   time.Duration `default:"30s" hidden:"" help:"Interval at which the bucket is told that the disk is in use. For tests."`
	} `embed:"" prefix:"ingester." group:"Ingester"`

	Compactor struct {
		Concurrency        int           `placeholder:"N" help:"Number of shards of a large block to compact or downsample at a time. Memory and disk usage grow with it. Defaults to one per CPU and GiB of --memory.limit, half of that if the process has other roles, and at most 16."`
		DeletionDelay      time.Duration `default:"2h" help:"How long to keep blocks in the bucket after compaction has replaced them."`
		HAReplicaRetention time.Duration `name:"ha-replica-retention" default:"720h" help:"How long to keep the samples of every HA replica, counted from the end of their day. After that, only deduplicated series remain."`
		Interval           time.Duration `default:"5m" hidden:"" help:"Interval between compaction runs. For tests."`
		MinShards          int           `hidden:"" help:"Divide even small blocks into this many shards. For tests."`
		WaitPeriod         time.Duration `default:"20m" hidden:"" help:"Time without uploads before a range is compacted. For tests."`
	} `embed:"" prefix:"compactor." group:"Compactor"`

	Write struct {
		MaxBody          units.Base2Bytes `default:"16MiB" help:"Maximum size of a compressed request body. Larger requests are rejected with 413."`
		MaxDecoded       units.Base2Bytes `default:"32MiB" help:"Maximum size of a request body after decompression."`
		MaxInflightBytes units.Base2Bytes `placeholder:"SIZE" help:"Maximum memory used by all in-flight write requests. Further requests are rejected with 503, but tenants that hold less than an equal share may exceed it by a quarter. Must be at least --write.max-body plus three times --write.max-decoded. Defaults to half of --memory.limit, but at most 1GiB, and at least what the largest body needs."`
	} `embed:"" prefix:"write." group:"Writes"`
	cli.OutOfRangeFlags
	PromoteResourceAttributes []string `name:"otlp.promote-resource-attributes" default:"default" placeholder:"NAME" group:"Writes" help:"OTLP resource attributes to promote to labels, such as default,process.pid. The word default stands for host.name, k8s.node.name, slurm.job.id, slurm.job.id.raw and those that Prometheus recommends, such as k8s.container.name. Attributes that spell a configured replica, cluster, node, rack, team or user label are always promoted. Resources that differ only in other attributes share their series."`

	OTLPTranslation tenant.OTLPTranslation `name:"otlp.translation-strategy" default:"UnderscoreEscapingWithSuffixes" placeholder:"STRATEGY" group:"Writes" help:"How the names of OTLP metrics and attributes are translated, as in Prometheus: UnderscoreEscapingWithSuffixes, UnderscoreEscapingWithoutSuffixes, NoUTF8EscapingWithSuffixes or NoTranslation."`

	Limits struct {
		MaxGlobalSeriesPerTenant int              `default:"0" help:"Maximum number of active series per tenant across the cluster, before replication. Further series are rejected with 400. 0 to disable."`
		SeriesGrace              time.Duration    `default:"1h" hidden:"" help:"How long an ingester may exceed the series limit after taking over series from another ingester. For tests."`
		SeriesRetry              bool             `help:"Respond with 429 instead of 400 when the series limit is reached. Senders that retry on 429 then do not drop the rejected samples, but the retries delay their other samples."`
		IngestionRate            float64          `default:"0" help:"Per-tenant ingestion rate limit in samples per second. Requests above it are rejected with 429. The limit is divided evenly among distributors, so requests must be balanced across them. 0 to disable."`
		IngestionBurstSize       int              `default:"1000000" help:"Per-tenant ingestion burst size in samples."`
		MaxConcurrentQueries     int              `default:"0" help:"Maximum number of a tenant's queries that run at once on one querier. Further queries are queued. 0 to disable."`
		MaxQueryMemory           units.Base2Bytes `placeholder:"SIZE" help:"Maximum memory that all queries of a tenant use together in one process. 0 to disable."`
		MaxQueryLength           time.Duration    `default:"0s" help:"Maximum time range that a PromQL query or remote read may cover, including the ranges of its selectors and subqueries. 0 to disable."`
		MaxRuleGroups            int              `default:"500" help:"Maximum number of rule groups that a tenant can store through the API. 0 to disable."`
		MaxRulesPerGroup         int              `default:"200" help:"Maximum number of rules in a group that is stored through the API. 0 to disable."`
		MinRuleInterval          time.Duration    `default:"10s" help:"Shortest interval of a group that is stored through the API. --rules.evaluation-interval is always allowed. 0 to disable."`
		MaxAlerts                int              `default:"20000" help:"Maximum number of a tenant's pending and firing alerts on one ruler, not counting the built-in GPU alerts. A rule that would exceed it fails. 0 to disable."`

		CreationGracePeriod    time.Duration `default:"10m" help:"How far into the future a sample's timestamp may be."`
		MaxLabelNamesPerSeries int           `default:"256" help:"Maximum number of labels per series, including the metric name."`
		MaxLabelNameLength     int           `default:"1024" help:"Maximum length of a label name in bytes."`
		MaxLabelValueLength    int           `default:"8192" help:"Maximum length of a label value in bytes."`
		MaxExemplars           int           `default:"20000" help:"Maximum number of exemplars kept in memory per tenant. 0 to disable exemplars."`
		MaxTenants             int           `default:"1000" help:"Maximum number of tenants per ingester. Writes for further tenants are rejected with 400. Each tenant with an open head uses about 1 MB of memory."`
	} `embed:"" prefix:"limits." group:"Limits"`

	Query struct {
		Timeout              time.Duration     `default:"2m" help:"Maximum time a query may take before being aborted."`
		MaxMemory            units.Base2Bytes  `placeholder:"SIZE" help:"Maximum memory a single query can use, including its response. Larger queries are rejected with 422. Defaults to a quarter of --memory.limit. All queries together may use half of it."`
		CacheSize            *units.Base2Bytes `placeholder:"SIZE" help:"Memory for the results of range queries, which lets a refreshing dashboard evaluate only its newest steps. 0 disables the cache. Defaults to 1/32 of --memory.limit."`
		MaxConcurrent        int               `placeholder:"N" help:"Maximum number of queries executed concurrently. Further queries are queued, but tenants that run fewer than an equal share may exceed it by about a quarter. Defaults to twice the number of CPUs, and at least 4."`
		LogQueriesLongerThan time.Duration     `default:"10s" help:"Log read requests that take at least this long, with their tenant, query, memory and what they read. 0 to disable."`
		SplitSamples         int64             `default:"2000000" help:"In a cluster, split a query among as many queriers as can each be given this many samples, by estimate. 0 disables splitting."`
		LookbackDelta        time.Duration     `default:"5m" help:"Maximum lookback duration for retrieving metrics during expression evaluation."`
		StartTimestamps      bool              `help:"Use start timestamps in rate and related functions, like Prometheus' use-start-timestamps feature."`
	} `embed:"" prefix:"query." group:"Queries"`
	BucketStore struct {
		SyncInterval time.Duration `default:"1m" hidden:"" help:"Interval between syncs of the block list. For tests."`

		CacheSize units.Base2Bytes `default:"20GiB" help:"Maximum size of the disk cache for data read from object storage. It shrinks when disk space is low. Not used with a filesystem bucket."`
	} `embed:"" prefix:"bucket-store." group:"Queries"`
	cli.DedupFlags
	rulerFlags
	capacityFlags

	Cluster struct {
		Join             []string      `placeholder:"ADDRESS" help:"Gossip addresses of members to join. DNS names are resolved periodically."`
		Name             string        `default:"varve" help:"Name of the cluster. Must be the same on all members."`
		SecretFile       string        `type:"path" placeholder:"FILE" help:"File with the secret that authenticates and encrypts gossip and gRPC. Create it with 'openssl rand -base64 32'. To rotate it, list several, one per line: the first is used, and all are accepted. The file is read at startup."`
		Insecure         bool          `help:"Allow gossip and gRPC to listen beyond loopback without --cluster.secret-file. Anyone who can reach those ports can then read and write all data."`
		AdvertiseAddress string        `placeholder:"IP" help:"IP address to advertise to other members. Defaults to the listen address, or else a private address of this host."`
		RestartTimeout   time.Duration `default:"10m" help:"How long to wait for an unreachable ingester to return before assigning its series to other ingesters, and for the last compactor to return before ingesters run its jobs."`
	} `embed:"" prefix:"cluster." group:"Cluster"`
	ReplicationFactor int `default:"3" group:"Cluster" help:"Number of ingesters that store each series. A write is acknowledged once a quorum of them has stored it."`
	Node              struct {
		Name     string `placeholder:"NAME" help:"Unique name of this member. An ingester must keep its name across restarts. Defaults to the hostname."`
		Zone     string `placeholder:"NAME" help:"Failure domain of this member, such as a rack or an availability zone. Replicas are spread across zones, and queries prefer their own."`
		ZoneFile string `type:"path" placeholder:"FILE" help:"File with the value for --node.zone, which is read at startup. See varve kubernetes-zone."`
		Host     string `placeholder:"NAME" help:"Machine that this member runs on. Replicas of a series are never placed on the same host. Defaults to the hostname, so set it in containers."`
	} `embed:"" prefix:"node." group:"Cluster"`
	Gossip struct {
		ListenAddress string `placeholder:"ADDRESS" help:"Address to listen on for gossip (UDP and TCP). Clustering is enabled if this flag or --cluster.join is set, or if --target is not all. Defaults to :9435 in a cluster."`
		Fast          bool   `hidden:"" help:"Detect failures faster. For tests on one host."`
	} `embed:"" prefix:"gossip." group:"Cluster"`
	GRPC struct {
		ListenAddress string `default:":9434" placeholder:"ADDRESS" help:"Address on which a member listens for gRPC requests from other members."`
		CertFile      string `name:"tls.cert-file" type:"path" placeholder:"FILE" help:"TLS certificate of this member for gRPC, instead of the one derived from --cluster.secret-file. Requires a key and a CA file."`

		KeyFile string `name:"tls.key-file" type:"path" placeholder:"FILE" help:"Private key of the TLS certificate."`

		CAFile     string `name:"tls.ca-file" type:"path" placeholder:"FILE" help:"CA certificates for verifying other members. Both clients and servers must present a certificate."`
		ServerName string `name:"tls.server-name" placeholder:"NAME" help:"Name expected in the certificates of all members."`
	} `embed:"" prefix:"grpc." group:"Cluster"`
	Slots struct {
		ClusterLabels []string `default:"cluster" placeholder:"LABEL" help:"Labels that identify the GPU cluster of a series; the first one present is used. Series are hashed to slots by GPU cluster and node. Must be the same on all members, so changing it requires stopping them all."`
		NodeLabels    []string `default:"node,Hostname,hostname,kubernetes_node" placeholder:"LABEL" help:"Labels that identify the node of a series. See --slots.cluster-labels."`
	} `embed:"" prefix:"slots." group:"Cluster"`

	// Derived from the flags by the complete method.
	roles         gossip.Role
	aliases       []alias.Pair
	capacity      billing.Settings
	limits        *cli.TenantLimits // At startup.
	clock         func() time.Time
	uptime        func() time.Duration // See server.uptime. Only tests set it.
	memory        memoryShares
	clusterSecret *transport.Secret // Nil without --cluster.secret-file.
	hostDefaulted bool              // --node.host was not set.
	flagValues    map[string]string // For /api/v1/status/flags.
	configYAML    string            // For /api/v1/status/config.
}

// capacityFlags are the server's defaults for capacity reports.
type capacityFlags struct {
	Capacity struct {
		Timezone    string   `default:"UTC" placeholder:"ZONE" help:"Time zone of the days and months in capacity reports, such as Europe/Berlin."`
		PricesFile  string   `xor:"prices" type:"path" placeholder:"FILE" help:"File of the prices of a GPU-hour by tenant, cluster and model, each with a start date. It is reloaded when it changes. Without prices, reports show no costs."`
		Price       []string `xor:"prices" sep:"none" placeholder:"[MODEL=]PRICE" help:"Price of a GPU-hour at all times, for the models whose name has the words MODEL, or else for all others. Can be repeated. For bills, use --capacity.prices-file instead."`
		EnergyPrice float64  `type:"price" placeholder:"PRICE" help:"Price of a kWh."`
		Currency    string   `default:"USD" placeholder:"NAME" help:"Currency of the prices."`
		Operator    string   `default:"Operator" placeholder:"NAME" help:"Name of the provider and invoice issuer in FOCUS exports."`

		OrganizationFile string `type:"path" placeholder:"FILE" help:"File of the teams' departments, cost centers, budgets and quotas, each with a start date. It is reloaded when it changes."`
	} `embed:"" prefix:"capacity." group:"Rules"`
}

func (f *serveCmd) capacitySettings() (billing.Settings, error) {
	c := f.Capacity
	prices, err := billing.ParsePrices(c.Price)
	if err != nil {
		return billing.Settings{}, err
	}
	s := billing.Settings{
		Timezone: c.Timezone, Prices: prices, EnergyPrice: c.EnergyPrice, Currency: c.Currency, Operator: c.Operator,
	}
	_, zoneErr := billing.LoadZone(c.Timezone)
	_, priceErr := billing.ParsePrice(fmt.Sprint(c.EnergyPrice))
	return s, cmp.Or(zoneErr, priceErr)
}

// complete validates the parsed flags and fills in the values that are derived from them.
func (f *serveCmd) complete(flags []*kong.Flag, file *configFile) (err error) {
	f.clock = time.Now
	if f.allRoles() {
		f.roles = gossip.Distributor | gossip.Ingester | gossip.Querier | gossip.Compactor | gossip.Ruler
	} else if f.roles, err = gossip.ParseRole(strings.Join(f.Target, ",")); err != nil {
		return fmt.Errorf("--target: %w", err)
	}
	if f.ReadOnly {
		if err := f.completeReadOnly(); err != nil {
			return err
		}
	}
	if f.clustered() {
		if err := f.completeCluster(); err != nil {
			return err
		}
	}

	if err := f.validateBacklogWindow(); err != nil {
		return err
	}
	if f.aliases, err = f.ParseAliases(); err != nil {
		return err
	}
	if f.capacity, err = f.capacitySettings(); err != nil {
		return fmt.Errorf("invalid --capacity flag: %w", err)
	}
	defaults := f.defaultLimits()
	if err := defaults.Validate(); err != nil {
		return fmt.Errorf("invalid --limits flag: %w", err)
	}
	if f.limits, err = f.ReadLimits(defaults, &f.DedupFlags); err != nil {
		return err
	}
	if err := f.completeMemory(); err != nil {
		return err
	}

	f.configYAML = secret.Scrub(file.text)
	f.flagValues = map[string]string{}
	for _, flag := range flags {
		f.flagValues[flag.Name] = secret.Scrub(fmt.Sprint(flag.Target.Interface()))
	}
	return nil
}

// completeMemory divides --memory.limit, and fills in and validates the flags that default to a share of it.
func (f *serveCmd) completeMemory() error {
	if f.MemoryLimit == 0 {
		f.MemoryLimit = units.Base2Bytes(budget.DefaultMemoryLimit())
	} else if f.MemoryLimit < minMemoryLimit {
		return fmt.Errorf("--memory.limit: must be at least %s, got %s", minMemoryLimit, f.MemoryLimit)
	}
	f.memory = divideMemory(int64(f.MemoryLimit), f.roles)

	if f.Query.CacheSize == nil { // The flag is a pointer, because 0 disables the cache.
		f.Query.CacheSize = new(units.Base2Bytes(f.memory.resultsCache))
	}
	if size := *f.Query.CacheSize; size < 0 || size > f.MemoryLimit/4 {
		return fmt.Errorf("--query.cache-size: must be between 0 and %s, a quarter of --memory.limit, got %s",
			f.MemoryLimit/4, size)
	}
	f.memory.resultsCache = int64(*f.Query.CacheSize)

	f.Query.MaxMemory = cmp.Or(f.Query.MaxMemory, units.Base2Bytes(f.memory.queries/2))
	if f.Query.MaxMemory < 0 || int64(f.Query.MaxMemory) > f.memory.queries {
		return fmt.Errorf("--query.max-memory: must be positive and at most %s, "+
			"the queries' share of --memory.limit, got %s",
			units.Base2Bytes(f.memory.queries), f.Query.MaxMemory)
	}
	return nil
}

// validateBacklogWindow rejects flags that let a backlog reach a day whose deduplication is final. The compactor could
// no longer tell another writer's series from a replica there, and would keep only one of them.
func (f *serveCmd) validateBacklogWindow() error {
	window := f.Ingester.OutOfOrderTimeWindow
	retention := f.Compactor.HAReplicaRetention
	// A day's replicas are hidden after the retention, and gone for good one undo window later.
	if retention < 0 || window-f.UndoWindow <= retention { // The compactor reports a negative retention.
		return nil
	}
	return fmt.Errorf("--ingester.out-of-order-time-window (%s) must not exceed --compactor.ha-replica-retention (%s) "+
		"plus --undo.window (%s), or deduplication could discard a backlog", window, retention, f.UndoWindow)
}

// completeCluster validates the flags that only a cluster member uses, and fills in their defaults.
func (f *serveCmd) completeCluster() error {
	if err := f.completeZone(); err != nil {
		return err
	}
	if f.Cluster.SecretFile != "" {
		text, err := input.ReadFile(f.Cluster.SecretFile)
		if err != nil {
			return fmt.Errorf("--cluster.secret-file: %w", err)
		}
		f.clusterSecret, err = transport.ParseSecret(text)
		if err != nil {
			return fmt.Errorf("--cluster.secret-file: %w", err)
		}
	}
	if err := f.grpcTLS(nil).Validate(); err != nil {
		return fmt.Errorf("--grpc.tls: %w", err)
	}

	keys := f.slotKeys()
	if err := keys.Validate(); err != nil {
		return fmt.Errorf("--slots.cluster-labels, --slots.node-labels: %w", err)
	}
	if f.ReplicationFactor < 1 || f.ReplicationFactor > 16 {
		return fmt.Errorf("--replication-factor: must be between 1 and 16, got %d", f.ReplicationFactor)
	}
	// A request's samples must fit into a gRPC message to an ingester, with room to spare.
	if limit := units.Base2Bytes(transport.MaxMessage / 4 * 3); f.Write.MaxDecoded > limit {
		return fmt.Errorf("--write.max-decoded: must be at most %s in a cluster, got %s", limit, f.Write.MaxDecoded)
	}

	hostname, err := os.Hostname()
	if err != nil && (f.Node.Name == "" || f.Node.Host == "") {
		return fmt.Errorf("get hostname (set --node.name and --node.host instead): %w", err)
	}
	f.hostDefaulted = f.Node.Host == ""
	f.Node.Name = cmp.Or(f.Node.Name, hostname)
	f.Node.Host = cmp.Or(f.Node.Host, hostname)
	f.Gossip.ListenAddress = cmp.Or(f.Gossip.ListenAddress, ":9435")
	return nil
}

func (f *serveCmd) allRoles() bool { return len(f.Target) == 1 && f.Target[0] == "all" }

// clustered reports whether the process is a cluster member rather than a standalone store.
func (f *serveCmd) clustered() bool {
	if f.ReadOnly {
		return false
	}
	return !f.allRoles() || f.Gossip.ListenAddress != "" || len(f.Cluster.Join) > 0
}
