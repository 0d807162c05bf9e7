package backup

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/loop"
)

// upload writes a block that prepare has returned to dst, once. For a day of a monthly block, it may return the month.
func (r *restorer) upload(ctx context.Context, m *block.Manifest) (*block.Manifest, error) {
	// The files can be copied as they are, unless prepare has attached tombstones or added sources.
	write := r.copyFiles
	unchanged := func(d *block.Manifest) bool { return d.From == m.From && slices.Equal(d.Sources, m.Sources) }
	if len(m.MaskingTombstones(nil)) > 0 || !slices.ContainsFunc(m.WholeBlock().SplitDays(), unchanged) {
		write = r.rewrite
	} else {
		m = m.WholeBlock()
	}
	key := fmt.Sprint(m.Name(), m.TimeRange(), m.Sources)
	if c := r.copies[key]; c != nil {
		return c, nil
	}
	c, err := write(ctx, m)
	if err != nil {
		return c, err
	}
	if err := r.dst.UploadManifest(ctx, r.tenant, c); err != nil {
		return c, err
	}
	r.copies[key] = c
	return c, nil
}

// copyFiles gives the files new names, because a paused compactor may yet delete the old ones.
func (r *restorer) copyFiles(ctx context.Context, m *block.Manifest) (*block.Manifest, error) {
	c := *m
	id := block.NewUploadID()
	c.Shards = slices.Clone(m.Shards)
	c.Data = slices.Clone(m.Data)
	var files []*block.File
	if len(c.Shards) == 0 {
		files = append(files, &c.SeriesTable, &c.Projection)
	}
	for i := range c.Shards {
		files = append(files, &c.Shards[i].SeriesTable, &c.Shards[i].Projection)
	}
	for i := range c.Data {
		files = append(files, &c.Data[i])
	}
	files = slices.DeleteFunc(files, func(f *block.File) bool { return f.Name == "" })

	return &c, loop.Each(ctx, r.concurrency(), files, func(ctx context.Context, _ int, f *block.File) error {
		from := *f
		// A file is named <hash>.<upload ID>.<extension>. Only the upload ID changes.
		hash, _, _ := strings.Cut(path.Base(f.Name), ".")
		f.Name = path.Join(path.Dir(f.Name), hash+"."+id+path.Ext(f.Name))
		err := copyFile(ctx, r.src, r.dst.Bucket, r.tenant, from, *f)
		if isLostProjection(from, err) { // A projection only speeds up queries, so the copy can do without it.
			*f = block.File{}
			return nil
		}
		return err
	})
}

// rewrite writes a block, or a day of a monthly one, without what its tombstones mask.
func (r *restorer) rewrite(ctx context.Context, m *block.Manifest) (*block.Manifest, error) {
	dir, err := os.MkdirTemp("", "varve-copy-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	out := build.Output{Dir: dir, OnFile: func(f block.File) error {
		defer os.Remove(filepath.Join(dir, path.Base(f.Name)))
		return catalog.UploadFile(ctx, r.dst.Bucket, r.tenant, dir, f)
	}}
	inputs := filepath.Join(dir, "inputs")
	if err := os.Mkdir(inputs, 0o777); err != nil {
		return nil, err
	}
	if err := catalog.Fetch(ctx, r.src, r.tenant, inputs, m); err != nil {
		return nil, err
	}

	in := build.Block{Manifest: m, Reader: scan.NewReader(scan.Dir(inputs), math.MaxInt64, nil), Tenant: r.tenant}
	if !m.IsRaw() {
		return build.PlanRewrite(in).Write(ctx, out)
	}
	return build.Write(ctx, out, build.Input{
		From: m.From, To: m.To, Blocks: []build.Block{in}, Now: r.dst.Now().UnixMilli(),
		KeepReplicaLabels:   m.SingleReplicaLabels,
		TenantReplicaLabels: cmp.Or(r.live.Version.Settings, &catalog.Settings{}).ReplicaLabels,
	})
}
