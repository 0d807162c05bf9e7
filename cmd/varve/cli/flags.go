package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"time"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// StorageFlags select the data directory and the bucket. They are shared by all commands that access the bucket.
type StorageFlags struct {
	ConfigFile         string        `name:"config.file" type:"path" placeholder:"FILE" group:"Storage" help:"YAML file of server flags. Dots in flag names become nested keys, so --query.timeout=3m is written as query: {timeout: 3m}. Command-line flags take precedence, and unknown keys are rejected."`
	StoragePath        string        `name:"storage.path" default:"data" type:"path" placeholder:"DIR" group:"Storage" help:"Base directory for local data."`
	ObjstoreConfigFile string        `name:"objstore.config-file" type:"path" placeholder:"FILE" group:"Storage" help:"Object store configuration in Thanos' format, of type FILESYSTEM, S3, GCS or AZURE. Defaults to a directory under --storage.path. A server reloads the credentials when the file changes."`
	TakeOver           string        `name:"installation.take-over" placeholder:"CODE" group:"Storage" help:"Use a bucket that does not match --storage.path, for example after losing every disk, or to make a backup the live bucket. The error that refuses the bucket gives the code. It works once, so it does no harm if it stays set."`
	UndoWindow         time.Duration `name:"undo.window" default:"168h" group:"Storage" help:"How long retention, deletions, deduplication and replacing backfills only hide data, so that they can be undone. Only time in which a compactor runs counts. An operation keeps the value of the process that began it."`
}

// Validate is called by the parser of each command that embeds the flags.
func (f *StorageFlags) Validate() error {
	if f.UndoWindow < 0 {
		return fmt.Errorf("--undo.window must not be negative, got %s", f.UndoWindow)
	}
	return nil
}

// OpenBucket opens the bucket for a command. It fails if the data directory belongs to another installation.
func (f *StorageFlags) OpenBucket(ctx context.Context) (*bucket.Client, error) {
	return f.OpenBucketAs(ctx, f.Installation())
}

// OpenBucketAs is like OpenBucket for the process that cfg describes.
func (f *StorageFlags) OpenBucketAs(ctx context.Context, cfg installation.Config) (*bucket.Client, error) {
	// dir is empty for an object store. CheckUser fails if the server could not write to a directory of this user.
	if dir := f.bucketDir(); dir != "" && !exists(dir) { // Even a command that only reads would create it.
		if err := f.CheckUser(); err != nil {
			return nil, err
		}
	}
	bkt, err := f.OpenAnyBucket(ctx)
	if err != nil {
		return nil, err
	}
	return bkt, installation.Compare(ctx, cfg, bkt)
}

// Installation returns the settings that admit a process to the bucket.
func (f *StorageFlags) Installation() installation.Config {
	// An embedded bucket is copied along with the data directory, so it needs no heartbeat to detect a second user.
	_, err := os.Readlink(filepath.Join(f.StoragePath, "bucket"))
	isLink := err == nil // Copies of the data directory would share its target.
	return installation.Config{Dir: f.StoragePath, TakeOver: f.TakeOver, Embedded: f.ObjstoreConfigFile == "" && !isLink}
}

// OpenAnyBucket opens the configured bucket, whoever it belongs to, or else creates one in the data directory.
func (f *StorageFlags) OpenAnyBucket(ctx context.Context) (*bucket.Client, error) {
	dir := f.bucketDir()
	if dir != "" {
		if err := f.CheckNotWiped(dir); err != nil {
			return nil, fmt.Errorf("open bucket: %w", err)
		}
	}
	if f.ObjstoreConfigFile == "" {
		return bucket.OpenDir(dir)
	}

	bkt, err := f.openConfiguredBucket(ctx)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(f.StoragePath, 0o777); err != nil {
		return nil, fmt.Errorf("%s: %w", f.ObjstoreConfigFile, err)
	}
	return bkt, nil
}

// OpenBucketForCheck is like OpenAnyBucket, but creates no directory. If the default bucket does not exist yet, it
// opens the directory in which that would be created.
func (f *StorageFlags) OpenBucketForCheck(ctx context.Context) (*bucket.Client, error) {
	dir := f.bucketDir()
	if dir == "" {
		return f.openConfiguredBucket(ctx)
	}
	if err := f.CheckUser(); err != nil {
		return nil, err
	}
	if f.ObjstoreConfigFile != "" && !exists(dir) { // Its parent may be on another file system.
		return nil, fmt.Errorf("bucket directory %s does not exist; mount or create it", dir)
	}
	return bucket.OpenDir(nearestExisting(dir))
}

func (f *StorageFlags) openConfiguredBucket(ctx context.Context) (*bucket.Client, error) {
	config, err := os.ReadFile(f.ObjstoreConfigFile)
	if err != nil {
		return nil, fmt.Errorf("read --objstore.config-file: %w", WithoutPath(err))
	}
	bkt, err := bucket.Open(ctx, config)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", f.ObjstoreConfigFile, err)
	}
	return bkt, nil
}

// OpenCatalog returns the catalog of bkt for a command. It checks for a rollback against what a server with the same
// data directory has seen.
func (f *StorageFlags) OpenCatalog(bkt *bucket.Client, now func() time.Time) *catalog.Catalog {
	cat := catalog.New(bkt)
	cat.Dir = filepath.Join(f.StoragePath, "catalog")
	cat.DirReadOnly = true
	cat.UndoWindow = f.UndoWindow
	cat.Now = now

	writer, _ := os.Hostname() // It is only for display.
	if u, err := user.Current(); err == nil {
		writer = u.Username + "@" + writer
	}
	cat.Writer = func(context.Context) string { return writer }
	return cat
}

// CheckBucket returns the errors of --objstore.config-file that show without a request or a change to any file.
func (f *StorageFlags) CheckBucket(ctx context.Context) error {
	config, err := os.ReadFile(f.ObjstoreConfigFile)
	if err != nil {
		return WithoutPath(err)
	}
	return bucket.Check(ctx, config, func(dir *bucket.Client) error {
		return installation.Compare(ctx, f.Installation(), dir)
	})
}

// WithoutPath removes the path from an error of package os. A user may have passed a file's secret content instead.
func WithoutPath(err error) error {
	if pathErr, ok := errors.AsType[*os.PathError](err); ok {
		return pathErr.Err
	}
	return err
}

// OutOfRangeFlags say how writes and imports treat impossible GPU readings.
type OutOfRangeFlags struct {
	KeepOutOfRange bool `name:"write.keep-out-of-range" group:"Writes" help:"Store sentinels and impossible values of DCGM metrics as they are, instead of diverting them to the metric varve_out_of_range."`
}

// DedupFlags configure the deduplication of HA replicas.
type DedupFlags struct {
	ReplicaLabels       []string          `name:"deduplication.replica-label" default:"prometheus_replica,__replica__" placeholder:"LABEL" group:"Deduplication" help:"Labels that distinguish Prometheus HA replicas. Series that differ only in these labels are deduplicated. Empty to disable."`
	TenantReplicaLabels map[string]string `name:"deduplication.tenant-replica-label" placeholder:"TENANT=LABEL,..." group:"Deduplication" help:"Per-tenant override of --deduplication.replica-label. Repeat the flag or separate tenants with semicolons."`
}

// checkTenants refuses overrides that could match no tenant or label.
func (f *DedupFlags) checkTenants() error {
	for name, labels := range f.TenantReplicaLabels {
		if err := cmp.Or(tenant.Validate(name), input.CheckList(labels)); err != nil {
			return fmt.Errorf("--deduplication.tenant-replica-label: %w", err)
		}
	}
	return nil
}

// ReplicaLabelsOf returns the labels that distinguish the HA replicas of a tenant.
func (f *DedupFlags) ReplicaLabelsOf(tenant string) []string {
	if override, ok := f.TenantReplicaLabels[tenant]; ok {
		return input.List(override)
	}
	return f.ReplicaLabels
}

// RetentionFlags determine the retention rules. They include the metric aliases, because rules follow them.
type RetentionFlags struct {
	LimitsFile    string   `name:"limits.file" type:"path" placeholder:"FILE" group:"Limits" help:"YAML file of limits, retention and relabeling rules per tenant, which override the flags. It is reloaded when it changes, on SIGHUP and on POST /-/reload."`
	MetricAliases []string `name:"query.metric-aliases" group:"Queries" default:"dcgm" placeholder:"NEW=OLD*FACTOR" help:"Aliases for renamed metrics, such as dcgm,new_bytes=old_kb*1024. A query for either name returns the samples of both, converted to that name's unit. dcgm stands for the metrics and labels renamed by dcgm-exporter. Empty to disable."`
	Retention     []string `sep:"none" placeholder:"RULE" group:"Storage" help:"Retention rule, such as 1y for all series or '{__name__=~\"vllm:.+\"} raw 7d, downsampled 1y', for tenants without rules in --limits.file. Repeat the flag for several rules; the first that matches a series applies. The downsampled period defaults to the raw one, and cannot be shorter. Series that match no rule are kept indefinitely."`
}

// ParseAliases returns the pairs of --query.metric-aliases.
func (f *RetentionFlags) ParseAliases() ([]alias.Pair, error) {
	pairs, err := alias.Parse(f.MetricAliases)
	if err != nil {
		return nil, fmt.Errorf("--query.metric-aliases: %w", err)
	}
	for _, p := range pairs {
		// Only the GPU model may write its metrics. An alias would let any client add samples to them under the other
		// name.
		if series.IsModelMetric(p.Name) || series.IsModelMetric(p.Alias) {
			return nil, fmt.Errorf("--query.metric-aliases: %s=%s: %w", p.Name, p.Alias, gpu.ErrReserved)
		}
	}
	return pairs, nil
}
