package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"reflect"
	"strings"
	"time"

	"github.com/alecthomas/kong"
	"github.com/alecthomas/units"
	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/distributor"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/querier"
)

// flags is every flag of varve. A key of the config file has the flag's name.
type flags struct {
	Target  []string         `name:"target" default:"all" placeholder:"ROLE" help:"Roles of this process: all, which is the default, or some of distributor, ingester, querier, compactor. A process with all of them is a complete store by itself, unless it gossips. Where no process of a cluster has the role compactor, the ingesters do that work."`
	Version kong.VersionFlag `name:"version" help:"Print the version and exit."`

	HTTP struct {
		Listen    string        `name:"web.listen-address" default:"127.0.0.1:9433" placeholder:"ADDRESS" help:"Address for everything HTTP: writes, queries, /metrics. Use :9433 to listen on all interfaces."`
		Drain     time.Duration `name:"shutdown-delay" default:"5s" help:"How long a distributor or querier of a cluster serves on when it is told to stop. It is not ready any more, and load balancers have that time to notice."`
		WebConfig string        `name:"web.config.file" type:"path" placeholder:"FILE" help:"TLS and passwords for HTTP, as Prometheus' --web.config.file."`
	} `embed:"" group:"Server"`
	Web struct {
		EnableAdminAPI bool `name:"web.enable-admin-api" help:"Let clients delete series, by POST /api/v1/admin/tsdb/delete_series."`
	} `embed:"" group:"Server"`
	Log struct {
		Level  string `name:"log.level" enum:"debug,info,warn,error" default:"info" help:"Least severe messages to log: ${enum}."`
		Format string `name:"log.format" enum:"logfmt,json" default:"logfmt" help:"Form of log lines: ${enum}."`
	} `embed:"" group:"Server"`
	Tenant struct {
		Default  string `name:"tenant.default" default:"anonymous" placeholder:"NAME" help:"Tenant of requests without the header X-Scope-OrgID; anonymous by default."`
		Required bool   `name:"tenant.required" help:"Refuse requests without the header X-Scope-OrgID."`
	} `embed:"" group:"Server"`

	Memory struct {
		Limit units.Base2Bytes `name:"memory.limit" placeholder:"SIZE" help:"Memory for the process, such as 16GiB. When four fifths of it are in use, new series are answered 503 and known ones go on. By default GOMEMLIMIT, or nine tenths of what the cgroup or machine has."`
	} `embed:"" group:"Server"`

	places
	Ingester struct {
		LateWindow     time.Duration    `name:"ingester.out-of-order-time-window" default:"2h" help:"How far behind the tenant's newest sample a sample may be and still be stored."`
		LocalRetention time.Duration    `name:"ingester.local-retention" default:"6h" help:"How long blocks stay on this disk although they are in the bucket; at least the late window and two hours."`
		IdleTimeout    time.Duration    `name:"ingester.idle-timeout" default:"3h" help:"How long a tenant may be silent before it is moved to the bucket and closed. 0 for never."`
		MinFreeDisk    units.Base2Bytes `name:"ingester.min-free-disk" default:"256MiB" help:"Refuse writes with 503 when less of the disk is free."`
		VisibleAfter   time.Duration    `name:"ingester.visible-after" default:"15m" hidden:"" help:"How long after its upload a block is surely known to all queriers. For tests."`
		BlockDuration  time.Duration    `name:"ingester.block-duration" default:"2h" hidden:"" help:"Width of blocks. For tests: Prometheus, Thanos and Mimir expect 2h."`
		Maintenance    time.Duration    `name:"ingester.maintenance-interval" default:"30s" hidden:"" help:"How often blocks are uploaded. For tests."`
	} `embed:"" group:"Storage"`

	Compactor struct {
		DeletionDelay time.Duration `name:"compactor.deletion-delay" default:"2h" help:"How long objects stay in the bucket after others have replaced them."`
		KeepTwins     time.Duration `name:"compactor.ha-replica-retention" default:"720h" help:"How long after the end of a day the samples of HA pairs of Prometheus stay as they were sent. After that, one series of each pair is kept."`
		Readings      []string      `name:"compactor.valid-ranges" default:"dcgm" placeholder:"NAME=LEAST..MOST" help:"What readings of metrics can be. Others are left out of windows, and stay among the samples. dcgm stands for the limits of DCGM's metrics; dcgm,coolant_*_celsius=0..90 has these and more. The first entry that names a metric counts. Empty: all readings count."`
		Interval      time.Duration `name:"compactor.interval" default:"5m" hidden:"" help:"How often the bucket is looked at. For tests."`
		Settle        time.Duration `name:"compactor.wait-period" default:"10m" hidden:"" help:"How long nothing of some hours must have come before they are merged. For tests."`
	} `embed:"" group:"Storage"`

	ClockSkew     time.Duration `name:"clock-skew" hidden:"" help:"How wrong the clock is. For tests."`
	ClockSkewFrom int64         `name:"clock-skew-from" hidden:"" help:"From when on it is wrong, Unix ms: it jumps then. For tests."`

	Node struct {
		Name string `name:"node.name" placeholder:"NAME" help:"Identity of this process in the cluster, for good: an ingester's data goes by it. By default the host's name."`
		Zone string `name:"node.zone" help:"What fails together with this process: a rack, an availability zone. Copies are kept apart."`
		Host string `name:"node.host" placeholder:"NAME" help:"The machine. Two processes of one machine never have copies of the same series. By default the host's name, which in a container is not the machine's."`
	} `embed:"" group:"Cluster"`
	Gossip struct {
		Listen  string `name:"gossip.listen-address" placeholder:"ADDRESS" help:"Address for gossip, UDP and TCP, such as :9435. Given, or with --cluster.join, the process is a member of a cluster."`
		KeyFile string `name:"gossip.key-file" type:"path" placeholder:"FILE" help:"Keys that encrypt gossip, in base64, one to a line: the first encrypts, all are understood."`
		Fast    bool   `name:"gossip.fast" hidden:"" help:"Notice failures sooner. For tests on one machine."`
	} `embed:"" group:"Cluster"`
	GRPC struct {
		Listen string `name:"grpc.listen-address" default:":9434" placeholder:"ADDRESS" help:"Address at which an ingester answers distributors and queriers."`
		TLS    struct {
			Cert       string `name:"grpc.tls.cert-file" type:"path" placeholder:"FILE" help:"This process' certificate. With it gRPC is encrypted."`
			Key        string `name:"grpc.tls.key-file" type:"path" placeholder:"FILE" help:"Its key."`
			CA         string `name:"grpc.tls.ca-file" type:"path" placeholder:"FILE" help:"Certificates of those who sign members' certificates: each side must show one."`
			ServerName string `name:"grpc.tls.server-name" placeholder:"NAME" help:"Name that all members' certificates have."`
		} `embed:""`
	} `embed:"" group:"Cluster"`
	Cluster struct {
		Join            []string      `name:"cluster.join" placeholder:"ADDRESS" help:"Gossip addresses of some members, names in DNS too; looked up again and again."`
		Name            string        `name:"cluster.name" default:"varve" help:"Name that all members have in common."`
		Advertise       string        `name:"cluster.advertise-address" placeholder:"IP" help:"IP address at which others reach this process. By default the one it listens on, or a private one of this machine."`
		RestartPatience time.Duration `name:"cluster.restart-timeout" default:"10m" help:"How long an ingester that does not answer is expected back, before others take its place."`
	} `embed:"" group:"Cluster"`
	Slots struct {
		ClusterLabels []string `name:"slots.cluster-labels" default:"cluster" placeholder:"LABEL" help:"Labels that name the GPU cluster of a series: the first that it has counts. All series of a node are on the same ingesters. All processes must have the same; to change it, all must be down."`
		NodeLabels    []string `name:"slots.node-labels" default:"node,Hostname,hostname,kubernetes_node" placeholder:"LABEL" help:"Likewise labels that name the node."`
	} `embed:"" group:"Cluster"`
	ReplicationFactor int `name:"replication-factor" default:"3" group:"Cluster" help:"Ingesters that get each series; a majority of them must have a sample before it is acknowledged."`

	Write struct {
		MaxBody         units.Base2Bytes `name:"write.max-body" default:"16MiB" help:"Largest request body as sent, compressed. Larger ones are answered 413."`
		MaxDecoded      units.Base2Bytes `name:"write.max-decoded" default:"32MiB" help:"Largest request body once decompressed."`
		MaxInflight     units.Base2Bytes `name:"write.max-inflight-bytes" default:"1GiB" help:"Memory for all write requests at one time; more are answered 503. At least --write.max-body and three times --write.max-decoded."`
		FutureTolerance time.Duration    `name:"limits.creation-grace-period" default:"10m" help:"How far in the future a timestamp may be."`
		OTLPPromote     []string         `name:"otlp.promote-resource-attributes" default:"host.name,k8s.node.name,k8s.cluster.name,k8s.namespace.name,k8s.pod.name" help:"OTLP resource attributes that become labels of every series of the resource."`
	} `embed:"" group:"Writes"`
	Limits struct {
		Series      int           `name:"limits.max-global-series-per-tenant" default:"0" help:"Series of a tenant that live, in the whole cluster; new ones beyond are refused with 400. 0 for no limit."`
		SeriesGrace time.Duration `name:"limits.series-grace" default:"1h" hidden:"" help:"How long an ingester takes series beyond the limit of slots that have moved to it, which others may know. For tests."`
		SeriesRetry bool          `name:"limits.series-retry" help:"Answer 429 instead of 400 where series are refused for that limit, so that senders which resend those (Prometheus with retry_on_http_429) keep them; all their other samples wait, too."`
		SampleRate  float64       `name:"limits.ingestion-rate" default:"0" help:"Samples per second of a tenant, on average; more are answered 429. 0 for no limit. In a cluster each distributor lets in its part, so requests must be spread evenly over them."`
		SampleBurst int           `name:"limits.ingestion-burst-size" default:"1000000" help:"Samples that a tenant may send at once where a rate is set."`
		Labels      int           `name:"limits.max-label-names-per-series" default:"256" help:"Labels of a series, its name included."`
		LabelName   int           `name:"limits.max-label-name-length" default:"1024" help:"Bytes of a label name."`
		LabelValue  int           `name:"limits.max-label-value-length" default:"8192" help:"Bytes of a label value."`
		Exemplars   int           `name:"limits.max-exemplars" default:"20000" help:"Exemplars kept for a tenant, the newest ones. 0 for none."`
		Tenants     int           `name:"limits.max-tenants" default:"1000" help:"Tenants on this disk; writes of new ones beyond are refused with 400. Each costs about a megabyte while it is open."`
	} `embed:"" group:"Limits"`

	twinFlags
	ruleFlags

	Query struct {
		Timeout       time.Duration    `name:"query.timeout" default:"2m" help:"Longest time for a query."`
		MaxSamples    int              `name:"query.max-samples" default:"50000000" help:"Most samples that a query may hold in memory."`
		MaxBytes      units.Base2Bytes `name:"query.max-fetched-bytes" placeholder:"SIZE" help:"Most bytes of labels and chunks that a query may read from other processes of a cluster, each replica counted. By default a quarter of --memory.limit. All queries together may have half of that limit."`
		MaxConcurrent int              `name:"query.max-concurrent" default:"20" help:"Queries evaluated at one time; more wait."`
		Lookback      time.Duration    `name:"query.lookback-delta" default:"5m" help:"How far an instant looks back for a series' last sample."`
		BlockRefresh  time.Duration    `name:"bucket-store.sync-interval" default:"1m" hidden:"" help:"How often lists of days are read anew. For tests."`
		BlockCache    units.Base2Bytes `name:"bucket-store.cache-size" default:"20GiB" help:"Disk space for what is read from a bucket that is not a local folder."`

		Renamed         []string `name:"query.metric-aliases" default:"dcgm" placeholder:"NEW=OLD*FACTOR" help:"Metrics that have several names: each shows samples of all of them, in its own unit. dcgm stands for those that dcgm-exporter has renamed; new_bytes=old_kb*1024 adds one, or changes it. Empty: as they are stored."`
		StartTimestamps bool     `name:"query.start-timestamps" help:"Let rate and its kin use start timestamps where samples have them, as Prometheus' feature use-start-timestamps."`
	} `embed:"" group:"Queries"`

	values   map[string]string // every flag with its value, for /api/v1/status/flags
	fileText string            // the config file, for /api/v1/status/config

	hostUnset bool // --node.host is the host's name by default
}

// places are flags that all commands have.
type places struct {
	Config struct {
		File string `name:"config.file" type:"path" placeholder:"FILE" help:"YAML file with values for these flags: a flag's name is the path of its key. Flags on the command line win; unknown keys are errors."`
	} `embed:""`

	Storage struct {
		Path string `name:"storage.path" default:"data" type:"path" placeholder:"DIR" help:"Folder for everything that is kept on this machine."`
	} `embed:"" group:"Storage"`
	Bucket struct {
		ConfigFile string `name:"objstore.config-file" type:"path" placeholder:"FILE" help:"objstore's YAML file for the bucket (type FILESYSTEM, S3, GCS or AZURE). Without it the bucket is a folder below storage.path."`
	} `embed:"" group:"Storage"`
}

// twinFlags are flags that commands have, too, which show HA twins as one series.
type twinFlags struct {
	HA struct {
		ReplicaLabels []string          `name:"deduplication.replica-label" default:"prometheus_replica,__replica__" help:"External labels that tell Prometheus apart which scrape the same targets. Their series are shown as one, without these labels. Empty: as they are stored."`
		TenantLabels  map[string]string `name:"deduplication.tenant-replica-label" placeholder:"TENANT=LABEL,..." help:"Those of a tenant that has others. For two such tenants give the flag twice, or a semicolon between them."`
	} `embed:"" group:"Queries"`
}

// ruleFlags say how long samples are kept.
type ruleFlags struct {
	Retention []string `name:"retention" sep:"none" placeholder:"RULE" group:"Storage" help:"How long series are kept, at which level, such as '{__name__=~\"vllm:.+\"} raw 7d, 1h 1y'. Give the flag once for each rule; the first that matches a series counts. 5m is kept only if it is named, 1h at least as long as the others. What no rule matches is kept for ever. A tenant's name before the selector makes it a rule for that one."`
}

// rules returns the retention rules of all tenants.
func (f *ruleFlags) rules() (retention.Rules, error) {
	rules, err := retention.Parse(f.Retention)
	if err != nil {
		return nil, fmt.Errorf("--retention: %w", err)
	}
	return rules, nil
}

// errHelp ends run after --help or --version was answered.
var errHelp = errors.New("help was printed")

// parseFlags reads the command line and the config file it may name.
func parseFlags(args []string, stdout, stderr io.Writer) (*flags, error) {
	var f flags
	parsed, file, err := parseInto(&f, args, stdout, stderr, kong.Name("varve"),
		kong.Description("A long-term metrics store for GPU fleets. Without flags it is a complete store on 127.0.0.1:9433 with its data in ./data: point a Prometheus' remote_write at /api/v1/write, and add it to Grafana as a Prometheus data source. \"varve import --help\" tells how to bring the history of a Prometheus, Thanos, Mimir or Cortex here, \"varve export --help\" how to take it elsewhere, and \"varve bucket --help\" how to look into the bucket."))
	if err != nil {
		return nil, err
	}
	if file != nil {
		f.fileText = file.text
	}
	if err := f.checkCluster(); err != nil {
		return nil, err
	}
	if _, err := f.renamed(); err != nil {
		return nil, fmt.Errorf("--query.metric-aliases: %w", err)
	}
	if _, err := f.readings(); err != nil {
		return nil, fmt.Errorf("--compactor.valid-ranges: %w", err)
	}
	if _, err := f.rules(); err != nil {
		return nil, file.locate(err)
	}
	if f.Memory.Limit == 0 {
		f.Memory.Limit = units.Base2Bytes(memoryLimit())
	} else if f.Memory.Limit < leastMemory {
		return nil, fmt.Errorf("--memory.limit=%s: at least %s is needed", f.Memory.Limit, units.Base2Bytes(leastMemory))
	}
	if f.Query.MaxBytes == 0 {
		f.Query.MaxBytes = f.Memory.Limit / 4
	}
	f.values = map[string]string{}
	for _, group := range parsed.Model.AllFlags(false) {
		for _, flag := range group {
			f.values[flag.Name] = fmt.Sprint(flag.Target.Interface())
		}
	}
	return &f, nil
}

// parseInto reads a command line, and the config file it may name, into a struct of flags. The file is a server's: it may
// have all flags of one.
func parseInto(
	target any, args []string, stdout, stderr io.Writer, about ...kong.Option,
) (*kong.Context, *configFile, error) {
	exited := false
	options := append(about,
		kong.UsageOnError(),
		kong.ConfigureHelp(kong.HelpOptions{Compact: true, WrapUpperBound: 110, FlagsLast: true}),
		kong.Vars{"version": versionText()},
		kong.Writers(stdout, stderr),
		kong.Exit(func(int) { exited = true }),
		kong.TypeMapper(reflect.TypeFor[time.Duration](), kong.MapperFunc(decodeDuration)),
	)
	var file *configFile
	if path := configFileArg(args); path != "" {
		server, err := kong.New(&flags{}, options...)
		if err != nil {
			return nil, nil, fmt.Errorf("BUG: flags: %w", err)
		}
		if file, err = readConfigFile(path); err != nil {
			return nil, nil, err
		}
		file.known = server.Model
		options = append(options, kong.Resolvers(file))
	}
	parser, err := kong.New(target, options...)
	if err != nil {
		return nil, nil, fmt.Errorf("BUG: flags: %w", err)
	}
	parsed, err := parser.Parse(args)
	if exited {
		return nil, nil, errHelp
	}
	return parsed, file, file.locate(err)
}

// decodeDuration reads a duration as Go has it, or as Prometheus: 1d, 2w.
func decodeDuration(ctx *kong.DecodeContext, target reflect.Value) error {
	var text string
	if err := ctx.Scan.PopValueInto("duration", &text); err != nil {
		return err
	}
	d, err := time.ParseDuration(text)
	if err != nil {
		days, daysErr := model.ParseDuration(text)
		if daysErr != nil {
			return fmt.Errorf("%q is no duration such as 90s, 2h or 1d", text)
		}
		d = time.Duration(days)
	}
	target.SetInt(int64(d))
	return nil
}

// checkCluster looks at what only a cluster needs, and fills in this host's name.
func (f *flags) checkCluster() error {
	if _, err := gossip.ParseRole(strings.Join(f.Target, ",")); err != nil && !f.all() {
		return fmt.Errorf("--target=%s: %w", strings.Join(f.Target, ","), err)
	}
	if err := transport.ValidateWeb(f.HTTP.WebConfig); err != nil {
		return fmt.Errorf("--web.config.file: %w", err)
	}
	if !f.clustered() {
		return nil
	}
	if err := f.tls(nil).Validate(); err != nil {
		return fmt.Errorf("--grpc.tls: %w", err)
	}
	if keys := f.keys(); keys.Validate() != nil {
		return fmt.Errorf("--slots.cluster-labels, --slots.node-labels: %w", keys.Validate())
	}
	if f.Gossip.Listen == "" {
		f.Gossip.Listen = ":9435"
	}
	if f.ReplicationFactor < 1 || f.ReplicationFactor > 16 {
		return fmt.Errorf("--replication-factor=%d: between 1 and 16 are possible", f.ReplicationFactor)
	}
	if most := units.Base2Bytes(transport.MaxMessage / 4 * 3); f.Write.MaxDecoded > most {
		return fmt.Errorf("--write.max-decoded=%s: at most %s get from one process of a cluster to another", f.Write.MaxDecoded, most)
	}
	f.hostUnset = f.Node.Host == ""
	host, err := os.Hostname()
	if err != nil && (f.Node.Name == "" || f.Node.Host == "") {
		return fmt.Errorf("find this host's name, as --node.name and --node.host are not both given: %w", err)
	}
	f.Node.Name, f.Node.Host = cmp.Or(f.Node.Name, host), cmp.Or(f.Node.Host, host)
	return nil
}

// tls is how gRPC is secured. log hears about files that are read again; it may be nil.
func (f *flags) tls(log *slog.Logger) transport.TLS {
	t := f.GRPC.TLS
	return transport.TLS{CertFile: t.Cert, KeyFile: t.Key, CAFile: t.CA, ServerName: t.ServerName, Log: log}
}

func (f *flags) all() bool { return len(f.Target) == 1 && f.Target[0] == "all" }

// roles of this process.
func (f *flags) roles() gossip.Role {
	if f.all() {
		return gossip.Distributor | gossip.Ingester | gossip.Querier | gossip.Compactor
	}
	roles, _ := gossip.ParseRole(strings.Join(f.Target, ",")) // it was checked
	return roles
}

// keys are the labels that decide where a series lives.
func (f *flags) keys() slots.Keys {
	k := slots.DefaultKeys()
	k.Cluster, k.Node = f.Slots.ClusterLabels, f.Slots.NodeLabels
	return k
}

// clustered tells whether this process is one of several.
func (f *flags) clustered() bool {
	return !f.all() || f.Gossip.Listen != "" || len(f.Cluster.Join) > 0
}

// configFileArg finds --config.file before the flags are parsed: the file's values
// take part in parsing.
func configFileArg(args []string) string {
	for i, a := range args {
		if value, ok := strings.CutPrefix(a, "--config.file="); ok {
			return value
		}
		if a == "--config.file" && i+1 < len(args) {
			return args[i+1]
		}
	}
	return ""
}

func (f *flags) logger(w io.Writer) *slog.Logger {
	var level slog.Level
	if err := level.UnmarshalText([]byte(f.Log.Level)); err != nil {
		level = slog.LevelInfo
	}
	options := &slog.HandlerOptions{Level: level}
	if f.Log.Format == "json" {
		return slog.New(slog.NewJSONHandler(w, options))
	}
	return slog.New(slog.NewTextHandler(w, options))
}

// tenantFallback is the tenant of requests that name none, empty to refuse them.
func (f *flags) tenantFallback() string {
	if f.Tenant.Required {
		return ""
	}
	return f.Tenant.Default
}

// now is the clock of all components.
func (f *flags) now() time.Time {
	now := time.Now()
	if f.ClockSkew == 0 || now.UnixMilli() < f.ClockSkewFrom {
		return now
	}
	return now.Add(f.ClockSkew)
}

func (f *flags) clusterConfig(log *slog.Logger) cluster.Config {
	return cluster.Config{
		NodeName:             f.Node.Name,
		Zone:                 f.Node.Zone,
		Host:                 f.Node.Host,
		Dir:                  f.Storage.Path,
		ClusterName:          f.Cluster.Name,
		ReplicationFactor:    f.ReplicationFactor,
		GRPCListenAddress:    f.GRPC.Listen,
		GossipListenAddress:  f.Gossip.Listen,
		AdvertiseAddress:     f.Cluster.Advertise,
		Join:                 f.Cluster.Join,
		GossipKeyFile:        f.Gossip.KeyFile,
		FastGossip:           f.Gossip.Fast,
		RestartTimeout:       f.Cluster.RestartPatience,
		CreationGracePeriod:  f.Write.FutureTolerance,
		OutOfOrderTimeWindow: f.Ingester.LateWindow,
		VisibleAfter:         f.Ingester.VisibleAfter,
		QueryTimeout:         f.Query.Timeout,
		Now:                  f.now,
		Roles:                f.roles(),
		Version:              buildInfo().Version,
		SlotKeys:             f.keys(),
		TLS:                  f.tls(log),
		MaxInflightBytes:     int64(f.Memory.Limit / 8),
	}
}

func (f *flags) ingesterConfig(dir string) ingester.Config {
	c := ingester.DefaultConfig()
	c.Dir = dir
	c.BlockDuration = f.Ingester.BlockDuration
	c.OutOfOrderTimeWindow = f.Ingester.LateWindow
	// A late sample is compared with what is here: its moment must not be in the bucket only.
	c.LocalRetention = max(f.Ingester.LocalRetention, c.OutOfOrderTimeWindow+c.BlockDuration)
	c.MaintenanceInterval = f.Ingester.Maintenance
	c.VisibleAfter = f.Ingester.VisibleAfter
	c.IdleTimeout = f.Ingester.IdleTimeout
	c.MinFreeDisk = int64(f.Ingester.MinFreeDisk)
	c.MemoryLimit = int64(f.Memory.Limit)
	c.CreationGracePeriod = f.Write.FutureTolerance
	c.MaxSeries = f.Limits.Series
	c.SeriesLimitGracePeriod = f.Limits.SeriesGrace
	c.MaxExemplars = f.Limits.Exemplars
	c.MaxTenants = f.Limits.Tenants
	return c
}

func (f *flags) compactorConfig(dir string) compactor.Config {
	c := compactor.DefaultConfig(f.Ingester.BlockDuration)
	c.Dir = dir
	c.Interval = f.Compactor.Interval
	c.WaitPeriod = f.Compactor.Settle
	c.ValidRanges, _ = f.readings() // they were checked
	c.HAReplicaRetention = f.Compactor.KeepTwins
	c.MinTombstoneAge = max(c.MinTombstoneAge, f.Ingester.LocalRetention+24*time.Hour)
	// A querier may read by a list of so long ago.
	c.DeletionDelay = max(f.Compactor.DeletionDelay, f.historyConfig().MaxSnapshotAge+f.Query.Timeout)
	// What an ingester on the same disk must have to take writes is not for the compactor.
	c.MinFreeDisk = 2 * int64(f.Ingester.MinFreeDisk)
	return c
}

func (f *flags) distributorConfig() distributor.Config {
	c := distributor.DefaultConfig()
	c.DefaultTenant = f.tenantFallback()
	c.MaxBodyBytes = int(f.Write.MaxBody)
	c.MaxRequestBytes = int(f.Write.MaxDecoded) * (c.MaxRequestBytes / c.MaxDecodedBytes)
	c.MaxDecodedBytes = int(f.Write.MaxDecoded)
	c.MaxInflightBytes = int64(f.Write.MaxInflight)
	c.ClampRequestLimits()
	// A series takes a tenth of its memory there.
	c.CacheBytes = min(c.CacheBytes, max(int64(f.Memory.Limit)/8, 1<<20))
	if f.clustered() {
		c.CacheBytes -= c.CacheBytes / 3 // for the replicator's table: 40 bytes for each series of 80 or more
	}
	c.CreationGracePeriod = f.Write.FutureTolerance
	c.PromoteResourceAttributes = f.Write.OTLPPromote
	c.IngestionRate = f.Limits.SampleRate
	c.RetrySeriesLimit = f.Limits.SeriesRetry
	c.IngestionBurstSize = f.Limits.SampleBurst
	c.MaxLabelNamesPerSeries = f.Limits.Labels
	c.MaxLabelNameLength = f.Limits.LabelName
	c.MaxLabelValueLength = f.Limits.LabelValue
	c.MaxTenants = f.Limits.Tenants
	c.Exemplars = f.Limits.Exemplars > 0
	return c
}

func (f *flags) querierConfig() querier.Config {
	c := querier.DefaultConfig()
	c.DefaultTenant = f.tenantFallback()
	c.Timeout = f.Query.Timeout
	c.MaxSamples = f.Query.MaxSamples
	c.MaxFetchedBytes = int64(f.Query.MaxBytes)
	c.MaxTotalFetchedBytes = max(int64(f.Memory.Limit/2), c.MaxFetchedBytes)
	c.MaxConcurrent = f.Query.MaxConcurrent
	c.LookbackDelta = f.Query.Lookback
	c.StartTimestamps = f.Query.StartTimestamps
	c.ReplicaLabels, c.TenantReplicaLabels = f.replicaLabels()
	c.MetricAliases, _ = f.renamed() // it was checked
	c.IngesterRetention = f.ingesterConfig("").LocalRetention
	return c
}

// readings returns what readings of metrics can be.
func (f *flags) readings() (downsample.ValidRanges, error) {
	return downsample.ParseValidRanges(splitLabels(f.Compactor.Readings...))
}

// renamed returns metrics that have several names.
func (f *flags) renamed() ([]alias.Pair, error) {
	return alias.Parse(splitLabels(f.Query.Renamed...))
}

// replicaLabels returns the labels that tell HA twins apart, and those of tenants that have others.
func (f *twinFlags) replicaLabels() (all []string, of map[string][]string) {
	of = map[string][]string{}
	for tenant, replica := range f.HA.TenantLabels {
		of[tenant] = splitLabels(replica)
	}
	return splitLabels(f.HA.ReplicaLabels...), of
}

// replicaLabelsOf returns the labels that tell a tenant's HA twins apart.
func (f *twinFlags) replicaLabelsOf(tenant string) []string {
	all, of := f.replicaLabels()
	if replica, ok := of[tenant]; ok {
		return replica
	}
	return all
}

// splitLabels splits at commas, and leaves out what is empty.
func splitLabels(lists ...string) (names []string) {
	for _, name := range strings.Split(strings.Join(lists, ","), ",") {
		if name != "" {
			names = append(names, name)
		}
	}
	return names
}

func (f *flags) historyConfig() store.Config {
	c := store.DefaultConfig()
	// A list must not be older than an ingester keeps what it uploaded.
	c.SyncInterval = f.Query.BlockRefresh
	c.MaxSnapshotAge = max(f.Ingester.VisibleAfter-c.SyncInterval, c.SyncInterval)
	return c
}
