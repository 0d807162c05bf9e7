package compactor

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/invariants"
)

// Each shard of a job has its own owner, who uploads the shard's files and then its "part": a manifest of that shard
// alone; see build.Plan. The parts are staged in a directory of the bucket that is named after a hash of everything
// that goes into the block. Staged shards are not written again, and whoever finds
// all of them publishes the manifest. Readers never see staged parts, so losing one only costs work.

// output describes the block that a job writes.
type output struct {
	*build.Plan
	// variant is whatever affects the block besides the job's key, its inputs and the replica labels.
	variant string
	// base, if set, is an earlier version that differs from the block only in what its attached tombstones mask.
	base *block.Manifest
	// reliesOn lists blocks that must be intact when the block is published. When retention drops raw samples, these
	// are the day's aggregates, which become all that remains of those samples.
	reliesOn []*block.Manifest
}

// task is a compactor's share of a job.
type task struct {
	output
	c          *Compactor
	tenant     *tenantView
	job        job
	inputs     []*block.Manifest
	stagingDir string // Empty if the block has one shard.
	// alone is set if the job was planned around a corrupt block. The other compactors may never read the corrupt file,
	// so they cannot be expected to plan the same job.
	alone bool
}

func (c *Compactor) newTask(tenant *tenantView, j job) *task {
	w := c.newWorkspace(tenant.name)
	t := &task{output: j.plan(c, tenant, w), c: c, tenant: tenant, job: j}
	// plan has recorded the blocks that it opened in w.blocks. They may include neighbors, which deduplication reads too.
	t.inputs = block.Overlapping(sorted(w.blocks), t.TimeRange().From, t.TimeRange().To)
	mint, maxt := dedup.ReadRange(t.TimeRange().From, t.TimeRange().MaxTime(), c.opts.Now().UnixMilli())
	isCorrupt := func(m *block.Manifest) bool { return m.From <= maxt && m.To > mint && c.corrupt[m.Name()] }
	t.alone = slices.ContainsFunc(tenant.state.Live(), isCorrupt)
	if t.Shards == 1 {
		return t
	}

	// Compactors that plan the same block arrive at the same directory, and any change of the inputs gives a new one.
	hash := sha256.New()
	fmt.Fprintln(hash, j.key(), t.Shards, t.variant, tenant.replicaLabels)
	if t.base != nil {
		w.open(t.base) // Adds the base to w.blocks, and thus to the hash.
	}
	for _, m := range w.blocks {
		fmt.Fprintln(hash, m.Name(), m.TimeRange(), m.Sources, m.Expired)
		for _, tomb := range m.Tombstones() {
			fmt.Fprintln(hash, tomb.ID)
		}
	}
	t.stagingDir = path.Join(stagingPrefix(tenant.name), fmt.Sprintf("%x", hash.Sum(nil)[:16]))
	return t
}

// stagingPrefix returns the parent of the staging directories of a tenant's jobs.
func stagingPrefix(tenant string) string { return path.Join(block.TenantPrefix(tenant), "staged") }

func (t *task) ownerKey() string { return t.tenant.name + "/" + t.job.key() }

func (t *task) owns(key string) bool { return t.alone || t.c.opts.Owns(key) }

// run writes the missing shards that the compactor owns, and publishes the block if that completes it.
func (t *task) run(ctx context.Context) (progress bool, err error) {
	if t.Shards > 1 {
		return t.runShards(ctx)
	}
	if !t.owns(t.ownerKey()) {
		return false, nil
	}
	part, err := t.write(ctx, 0, nil)
	if err != nil {
		return false, err
	}
	return true, t.publish(ctx, []*block.Manifest{part})
}

func (t *task) runShards(ctx context.Context) (progress bool, err error) {
	parts, err := t.loadParts(ctx)
	if err != nil {
		return false, err
	}
	group, failed := errgroup.WithContext(ctx) // A failure does not cancel the shards that have started.
	group.SetLimit(t.c.cfg.Concurrency)
	for i, staged := range parts {
		if staged == nil && t.owns(fmt.Sprint(t.ownerKey(), "/", i)) {
			progress = true
			group.Go(func() error {
				if failed.Err() != nil {
					return failed.Err()
				}
				return t.stage(ctx, i)
			})
		}
	}
	if err := group.Wait(); err != nil {
		return progress, err
	}

	if progress {
		parts, err = t.loadParts(ctx)
		if err != nil {
			return progress, err
		}
	}
	if slices.Contains(parts, nil) {
		return progress, nil // Whoever finds all parts staged publishes the block.
	}
	return true, t.publish(ctx, parts)
}

// write writes shard i in a workspace of its own. It plans again, because the inputs of a plan read through the
// workspace that opened them.
func (t *task) write(ctx context.Context, i int, parts []*block.Manifest) (*block.Manifest, error) {
	w := t.c.newWorkspace(t.tenant.name)
	return t.c.writeShard(w, ctx, t.job.plan(t.c, t.tenant, w).Plan, i, parts)
}

// stage reuses or writes shard i, and stores its part.
func (t *task) stage(ctx context.Context, i int) error {
	parts, err := t.loadParts(ctx) // The shard may have waited for hours.
	if err != nil {
		return err
	}
	if parts[i] != nil {
		return nil
	}

	part, err := t.reuseOrWrite(ctx, i, parts)
	if err != nil {
		return fmt.Errorf("shard %d of %d: %w", i, t.Shards, err)
	}
	data, err := part.Encode(t.tenant.name)
	if err != nil {
		return err
	}
	t.c.opts.Logger.Info("uploaded shard",
		"tenant", t.tenant.name, "job", t.job.describe(), "shard", i, "shards", t.Shards)
	// The first line is the part's name, which includes a hash of the rest.
	return bucket.WriteObject(ctx, t.c.opts.Bucket, t.partName(i), append([]byte(part.Name()+"\n"), data...))
}

func (t *task) reuseOrWrite(ctx context.Context, i int, parts []*block.Manifest) (*block.Manifest, error) {
	part, err := t.reuse(ctx, i)
	if err != nil {
		return nil, err
	}
	if part != nil {
		return part, nil
	}
	return t.write(ctx, i, parts)
}

// reuse returns a part with the files of shard i of the base, or nil if there is none or a tombstone matches it.
func (t *task) reuse(ctx context.Context, i int) (*block.Manifest, error) {
	if t.base == nil || t.base.NumShards() != t.Shards {
		return nil, nil
	}
	reader := t.c.newReader()
	shard := t.base.SplitShards(encoding.AllSeries())[i]
	// Verify the files first, so that corrupt ones are neither read below nor published under a new manifest.
	if err := t.c.verify(ctx, t.tenant.name, shard); err != nil {
		return nil, err
	}
	for _, tomb := range shard.Tombstones() {
		matches, err := hasMatchingSeries(ctx, reader, t.tenant.name, shard, *tomb)
		if err != nil {
			return nil, err
		}
		if matches {
			return nil, nil
		}
	}
	return t.ReuseShard(shard), nil
}

func (t *task) partName(i int) string { return path.Join(t.stagingDir, strconv.Itoa(i)) }

// loadParts returns the staged part of each shard, or nil for a shard whose part is missing or outdated.
func (t *task) loadParts(ctx context.Context) ([]*block.Manifest, error) {
	names, err := bucket.List(ctx, t.c.opts.Bucket, t.stagingDir+"/")
	if err != nil {
		return nil, err
	}
	parts := make([]*block.Manifest, t.Shards)
	for i := range parts {
		if !slices.Contains(names, t.partName(i)) {
			continue
		}
		parts[i], err = readPart(ctx, t.c.opts.Bucket, t.partName(i))
		if err != nil {
			return nil, err
		}
	}
	t.DropOutdated(parts) // Shards that were written at the same time may disagree, as on whether there are HA replicas.
	return parts, nil
}

// readPart returns nil if a staged part is missing or corrupt, so that it is written again.
func readPart(ctx context.Context, bkt *bucket.Client, name string) (*block.Manifest, error) {
	data, err := bucket.ReadObject(ctx, bkt, name, math.MaxInt32)
	if err != nil && !bkt.IsObjNotFoundErr(err) {
		return nil, err
	}
	header, manifest, _ := bytes.Cut(data, []byte("\n"))
	part, err := block.DecodeManifest(string(header), manifest)
	if errors.Is(err, block.ErrUnsupportedVersion) {
		return nil, err
	}
	return part, nil
}

// edit returns the commit in which m replaces its inputs. It returns catalog.ErrConflict if something that m depends on
// has changed since the job was planned, such as an input or a deletion in its range; see catalog.Version.Unchanged. If
// two compactors publish the same block, the first to retire the inputs thus wins.
func (t *task) edit(v *catalog.Version, m *block.Manifest) (*catalog.Commit, error) {
	replaced := t.tenant.periods.ReplacedBy(m)
	dependencies := catalog.Refs(slices.Concat(t.inputs, t.reliesOn)...)
	if !v.Unchanged(t.tenant.version, m.TimeRange(), m.Resolution, dependencies) {
		return nil, catalog.ErrConflict
	}
	if invariants.Enabled {
		checkNoPendingTombstones(t.inputs)
	}
	return &catalog.Commit{Kind: catalog.KindCompaction, Reason: t.job.describe(), Retire: catalog.Refs(replaced...)}, nil
}

// checkNoPendingTombstones checks that rewriting the inputs has removed nothing that an undo must bring back; see
// catalog.Operation.
func checkNoPendingTombstones(inputs []*block.Manifest) {
	for _, m := range inputs {
		for _, tomb := range m.Tombstones() {
			if tomb.State == block.TombstonePending {
				invariants.Failf("block %s was rewritten with the pending tombstone %s", m.Name(), tomb.ID)
			}
		}
	}
}

// joinAndVerify returns the block's manifest, after checking that the blocks it relies on are intact.
func (t *task) joinAndVerify(ctx context.Context, parts []*block.Manifest) (*block.Manifest, error) {
	m, err := t.Join(parts)
	if err != nil {
		return nil, err
	}
	if err := t.c.verifyBlocks(ctx, t.tenant.name, t.reliesOn, m.From, m.To); err != nil {
		return nil, err
	}
	return m, nil
}

// publish commits the block.
func (t *task) publish(ctx context.Context, parts []*block.Manifest) error {
	c := t.c
	tenant := t.tenant.name
	m, err := t.joinAndVerify(ctx, parts)
	if err != nil {
		if t.Shards == 1 { // With more shards, the next attempt needs the files of the staged parts.
			c.discard(ctx, tenant, parts[0].AllFiles())
		}
		return err
	}
	_, err = c.opts.Catalog.Publish(ctx, tenant, m, func(v *catalog.Version) (*catalog.Commit, error) {
		return t.edit(v, m)
	})
	if errors.Is(err, catalog.ErrAbandoned) { // The job took so long that some of its files were deleted as orphans.
		return errors.Join(err, t.unstageAbandoned(ctx, parts))
	}
	if err != nil {
		return err
	}

	c.metrics.blocksWritten.Inc()
	c.metrics.samplesWritten.Add(float64(m.Samples))
	c.opts.Logger.Info("uploaded block", "tenant", tenant,
		"from", time.UnixMilli(m.From).UTC(), "to", time.UnixMilli(m.To).UTC(),
		"series", m.Series, "samples", m.Samples, "bytes", m.Bytes(), "shards", t.Shards,
		"resolution", time.Duration(m.Resolution)*time.Millisecond,
		"replica_labels", strings.Join(m.RemovedReplicaLabels, ","))
	if m.IsRaw() && !m.Disposable && len(m.MixedMetrics) > 0 {
		c.opts.Logger.Warn("keeping all samples of day, series arrived both with and without an HA replica label",
			"tenant", tenant, "day", cliutil.Day(m.From), "metrics", len(m.MixedMetrics), "example", m.MixedMetrics[0])
	}

	// Delete the staged parts. If the block turns out to be corrupt, the same job must not reuse its files.
	for i := range t.Shards {
		if err := t.unstage(ctx, i); err != nil {
			return err
		}
	}
	return nil
}

// unstageAbandoned deletes the staged parts whose files are gone, so that their shards are written again.
func (t *task) unstageAbandoned(ctx context.Context, parts []*block.Manifest) error {
	for i, part := range parts {
		present, err := catalog.FilesPresent(ctx, t.c.opts.Bucket, t.tenant.name, part)
		if err != nil {
			return err
		}
		if present {
			continue
		}
		if err := t.unstage(ctx, i); err != nil {
			return err
		}
	}
	return nil
}

func (t *task) unstage(ctx context.Context, i int) error {
	if t.Shards == 1 {
		return nil
	}
	return bucket.Delete(ctx, t.c.opts.Bucket, t.partName(i))
}
