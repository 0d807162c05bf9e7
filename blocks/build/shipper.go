package build

import (
	"context"
	"errors"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"

	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
)

// Shipper converts TSDB blocks to Parquet blocks and uploads them.
type Shipper struct {
	Ranges            block.Ranges
	KeepReplicaLabels []string // See Input.KeepReplicaLabels.
	// TargetFileSize is the size in bytes above which no more metrics are added to a file. The default is 128 MiB.
	TargetFileSize int64
	MinShards      int // See Input.MinShards.
	// ReplicationFactor is the number of ingesters to which the samples were sent. Zero means one.
	ReplicationFactor int
	// Progress, if not nil, must be the same in all attempts to upload one TSDB block.
	Progress Progress
	// Replaces are the results of an earlier upload of the same TSDB block, which have been damaged in the bucket.
	Replaces []catalog.Ref
	// Admit, if set, can refuse to add a block, given the version of the tenant's catalog that it would be added to.
	Admit func(*catalog.Version) error
}

// Progress records what failed attempts have uploaded. No name may be uploaded twice, so without it, each attempt would
// leave another copy in the bucket.
type Progress map[block.TimeRange]*upload

// upload is the progress of one Parquet block.
type upload struct {
	names     map[string]string // See Output.names.
	uploaded  map[string]bool   // By base name.
	manifest  *block.Manifest   // Set once it is in the bucket.
	committed bool

	writeQuorum int // See block.Manifest.
}

// Upload converts and uploads b and returns the published manifests. dir must be empty. To limit disk usage, each file
// is uploaded and removed as soon as it is complete.
func (s Shipper) Upload(
	ctx context.Context, cat *catalog.Catalog, tenant, dir string, b tsdb.BlockReader,
) (written []*block.Manifest, err error) {
	if err := cat.Create(ctx, tenant); err != nil {
		return nil, err
	}
	meta := b.Meta()
	in := Input{
		TSDBBlocks:        []tsdb.BlockReader{b},
		Sources:           block.UploadSources(meta),
		KeepReplicaLabels: s.KeepReplicaLabels,
		MinShards:         s.MinShards,
		targetFileSize:    s.TargetFileSize,
	}
	if s.Progress == nil {
		s.Progress = Progress{}
	}

	for _, tr := range split(s.Ranges, meta) {
		in.From, in.To = tr.From, tr.To
		u := s.Progress[tr]
		if u == nil {
			u = &upload{names: map[string]string{}, uploaded: map[string]bool{}, writeQuorum: s.ReplicationFactor/2 + 1}
			s.Progress[tr] = u
		}
		err := u.resume(ctx, cat, tenant, dir, in, s.edit(meta, tr))
		if errors.Is(err, catalog.ErrAbandoned) {
			// The upload took so long that its files were deleted as orphans. The next attempt uses new names.
			delete(s.Progress, tr)
		}
		if err != nil {
			return written, err
		}
		written = append(written, u.manifest)
	}
	clear(s.Progress)
	return written, nil
}

// resume writes and commits the block, except for the steps that an earlier attempt has completed.
func (u *upload) resume(
	ctx context.Context, cat *catalog.Catalog, tenant, dir string, in Input, edit catalog.Edit,
) error {
	if u.committed {
		return nil
	}
	if u.manifest == nil {
		if err := u.write(ctx, cat, tenant, dir, in); err != nil {
			return err
		}
	}
	if _, err := cat.Add(ctx, tenant, []*block.Manifest{u.manifest}, edit); err != nil {
		return err
	}
	u.committed = true
	return nil
}

// write uploads the files that no earlier attempt has uploaded, and then the manifest.
func (u *upload) write(ctx context.Context, cat *catalog.Catalog, tenant, dir string, in Input) error {
	// A failed upload may have reached the bucket after all, so that file gets a new name.
	maps.DeleteFunc(u.names, func(_, name string) bool { return !u.uploaded[name] })
	// Write produces every file again. Their content is deterministic, so an earlier upload is still valid.
	onFile := func(f block.File) error {
		name := path.Base(f.Name)
		if !u.uploaded[name] {
			if err := catalog.UploadFile(ctx, cat.Bucket, tenant, dir, f); err != nil {
				return err
			}
			u.uploaded[name] = true
		}
		return os.Remove(filepath.Join(dir, name))
	}
	m, err := Write(ctx, Output{Dir: dir, OnFile: onFile, names: u.names}, in)
	if err != nil {
		return err
	}
	m.WriteQuorum = u.writeQuorum
	if err := cat.UploadManifest(ctx, tenant, m); err != nil {
		return err
	}
	u.manifest = m
	return nil
}

// edit returns the catalog commit for the block of tr. It retires (takes out of the catalog) those of s.Replaces that
// have the same range. If one of them has lost its manifest, nobody else can tell that the new block supersedes it.
func (s Shipper) edit(meta tsdb.BlockMeta, tr block.TimeRange) catalog.Edit {
	return func(v *catalog.Version) (*catalog.Commit, error) {
		if s.Admit != nil {
			if err := s.Admit(v); err != nil {
				return nil, err
			}
		}
		c := &catalog.Commit{Kind: catalog.KindUpload, Reason: "TSDB block " + meta.ULID.String()}
		for _, ref := range s.Replaces {
			if ref.TimeRange() == tr && slices.Contains(v.Blocks, ref) {
				c.Retire = append(c.Retire, ref)
			}
		}
		return c, nil
	}
}

// split returns the time ranges of the blocks to write for b: the base range that contains it or, if there is none,
// every day that it overlaps.
func split(ranges block.Ranges, b tsdb.BlockMeta) []block.TimeRange {
	tr := block.TSDBRange(b)
	if base := ranges.Base(tr.From); tr.To <= base.To {
		return []block.TimeRange{base}
	}
	return ranges.Days(tr)
}
