package build

import (
	"context"
	"os"
	"path"
	"path/filepath"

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
}

// Upload converts and uploads b and returns the published manifests. dir must be empty. To limit disk usage, each file
// is uploaded and removed as soon as it is complete.
func (s Shipper) Upload(
	ctx context.Context, cat *catalog.Catalog, tenant, dir string, b tsdb.BlockReader,
) (written []*block.Manifest, err error) {
	// While the catalog is damaged, each retry would otherwise leave another copy of the files.
	if err := cat.Create(ctx, tenant); err != nil {
		return nil, err
	}
	meta := b.Meta()
	in := Input{
		TSDBBlocks: []tsdb.BlockReader{b}, Sources: meta.Compaction.Sources,
		KeepReplicaLabels: s.KeepReplicaLabels, targetFileSize: s.TargetFileSize, MinShards: s.MinShards,
	}
	out := Output{Dir: dir, OnFile: func(f block.File) error {
		if err := catalog.UploadFile(ctx, cat.Bucket, tenant, dir, f); err != nil {
			return err
		}
		return os.Remove(filepath.Join(dir, path.Base(f.Name)))
	}}
	for _, tr := range split(s.Ranges, meta) {
		in.From, in.To = tr.From, tr.To
		m, err := Write(ctx, out, in)
		if err != nil {
			return written, err
		}
		reason := catalog.Because(catalog.KindUpload, "TSDB block "+meta.ULID.String())
		if _, err := cat.Publish(ctx, tenant, m, reason); err != nil {
			return written, err
		}
		written = append(written, m)
	}
	return written, nil
}

// split returns the time ranges of the blocks to write for b: the base range (normally 2h) that contains it or, if
// there is none, every day that it overlaps.
func split(ranges block.Ranges, b tsdb.BlockMeta) []block.TimeRange {
	tr := block.TSDBRange(b)
	if base := ranges.Base(tr.From); tr.To <= base.To {
		return []block.TimeRange{base}
	}
	return ranges.Days(tr)
}
