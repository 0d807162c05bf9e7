package compactor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// daysOf returns what there is of the tenant's days. The error is a corrupt one only if that is all. blocks are those
// in the bucket.
func (c *Compactor) daysOf(
	ctx context.Context, tenant string, seen *tenantSeen, blocks []*bucket.Meta,
) (days.Choice, error) {
	written, err := days.List(ctx, c.bucket, tenant, seen.days)
	seen.days = written
	metas := make([]tsdb.BlockMeta, 0, len(blocks))
	for _, b := range blocks {
		metas = append(metas, b.BlockMeta)
	}
	return days.Choose(written, metas, func(m *days.Manifest) bool { return c.faulty[m.Name()] }), err
}

// columnTables is how many bytes of label sets stay in memory while days are merged.
const columnTables = 64 << 20

// merge makes one manifest of several: all series as they were sent, and, if that is a day with HA twins, once more
// with these made one series. That is done from the first version, as twins are merged from twins only. needed are all
// days that queries read.
func (c *Compactor) merge(
	ctx context.Context, tenant string, j job, needed []*days.Manifest, replica []string,
) (err error) {
	defer func() {
		if err != nil {
			from := time.UnixMilli(j.From).UTC().Format(time.RFC3339)
			err = fmt.Errorf("merge %d parts from %s: %w", len(j.parts), from, err)
		}
	}()
	dir, err := c.makeRoom("merge-*", 4*j.bytes()) // the parts, two versions of what is made of them, and levels
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	reader := days.NewReader(days.Folder(dir), columnTables, nil)
	in := days.Input{From: j.From, To: j.To, Now: c.now().UnixMilli()}
	for _, m := range j.parts {
		in.Sources = append(in.Sources, m.Sources...)
	}
	if in.Days, err = c.bring(ctx, tenant, dir, j.parts, reader); err != nil {
		return err
	}
	first := j.parts[0]
	sent := len(j.parts) == 1 && first.From == j.From && first.To == j.To // it was written already
	merged := slices.ContainsFunc(j.parts, func(m *days.Manifest) bool { return len(m.ReplicaLabels) > 0 })
	if !sent && !merged {
		in.Apart = replica
		m, err := c.write(ctx, tenant, dir, in)
		if err != nil || j.Span != c.cfg.Grid.Day(j.From) {
			return err
		}
		in.Days, in.Sources = []days.Day{{Manifest: m, Reader: reader, Tenant: tenant}}, m.Sources
		if m.Merged(replica) {
			return c.writeAllLevels(ctx, dir, in.Days[0])
		}
	}
	// What is shown of twins at the ends of a day depends on the hours around it.
	in.ReplicaLabels, in.Apart = replica, nil
	from, to := dedup.Around(j.From, j.To-1, in.Now)
	around := slices.DeleteFunc(slices.Clone(needed), func(m *days.Manifest) bool {
		return m.From > to || m.To <= from || m.From < j.To && m.To > j.From
	})
	more, err := c.bring(ctx, tenant, dir, around, reader)
	if err != nil {
		return err
	}
	in.Days = append(in.Days, more...)
	m, err := c.write(ctx, tenant, dir, in)
	if err != nil {
		return err
	}
	return c.writeAllLevels(ctx, dir, days.Day{Manifest: m, Reader: reader, Tenant: tenant})
}

// bring brings columns here, to be read.
func (c *Compactor) bring(
	ctx context.Context, tenant, dir string, parts []*days.Manifest, reader *days.Reader,
) (all []days.Day, err error) {
	for _, m := range parts {
		// Days of a month share its files, of which each may hide others.
		if !slices.ContainsFunc(all, func(d days.Day) bool { return d.Name() == m.Name() }) {
			if err := c.hasRoom(m.Stored().Bytes()); err != nil { // that of one day may not be enough
				return nil, err
			}
			if err := c.fetch(ctx, tenant, dir, m.Stored()); err != nil {
				return nil, fmt.Errorf("fetch %s: %w", m.Name(), err)
			}
		}
		all = append(all, days.Day{Manifest: m, Reader: reader, Tenant: tenant})
	}
	return all, nil
}

// fetch is days.Fetch within its time. It notes what is damaged.
func (c *Compactor) fetch(ctx context.Context, tenant, dir string, m *days.Manifest) error {
	ctx, cancel := context.WithTimeout(ctx, bucket.TimeFor(m.Bytes()))
	defer cancel()
	err := days.Fetch(ctx, c.bucket, tenant, dir, m)
	if series.KindOf(err) == series.Corrupt {
		c.foundFault(m)
	}
	return err
}

// foundFault notes that a day is damaged. If others have its samples, these are read, and stay.
func (c *Compactor) foundFault(m *days.Manifest) {
	c.faulty[m.Name()] = true
	delete(c.compared, m.Name())
}

// write writes and uploads a day, or a part of one.
func (c *Compactor) write(ctx context.Context, tenant, dir string, in days.Input) (*days.Manifest, error) {
	return c.writeAs(ctx, tenant, dir, func() (*days.Manifest, error) { return days.Write(ctx, dir, in) })
}

// writeAs uploads what write leaves in dir.
func (c *Compactor) writeAs(
	ctx context.Context, tenant, dir string, write func() (*days.Manifest, error),
) (*days.Manifest, error) {
	started := time.Now()
	m, err := write()
	if err != nil {
		return nil, err
	}
	uploading, cancel := context.WithTimeout(ctx, min(bucket.TimeFor(m.Bytes()), c.cfg.DeletionDelay/2))
	defer cancel()
	if err := days.Upload(uploading, c.bucket, tenant, dir, m); err != nil {
		return nil, err
	}
	c.wrote(m)
	c.log.Info("columns written", "tenant", tenant,
		"from", time.UnixMilli(m.From).UTC(), "to", time.UnixMilli(m.To).UTC(),
		"series", m.Series, "samples", m.Samples, "bytes", m.Bytes(), "window", time.Duration(m.Window)*time.Millisecond,
		"twins", strings.Join(m.ReplicaLabels, ","), "took", time.Since(started).Round(time.Millisecond))
	return m, nil
}

// wrote notes what was uploaded.
func (c *Compactor) wrote(m *days.Manifest) {
	delete(c.faulty, m.Name()) // it may have been written anew, byte by byte
	c.metrics.written.Inc()
	c.metrics.samples.Add(float64(m.Samples))
}

// makeRoom makes a folder for so many bytes, unless that may fill the disk, on which there may be an ingester's log.
func (c *Compactor) makeRoom(pattern string, need int64) (string, error) {
	if err := os.MkdirAll(c.cfg.Dir, 0o777); err != nil {
		return "", err
	}
	if err := c.hasRoom(need); err != nil {
		return "", err
	}
	return os.MkdirTemp(c.cfg.Dir, pattern)
}

// hasRoom returns an error if so many bytes may fill the disk.
func (c *Compactor) hasRoom(need int64) error {
	need += c.cfg.MinFreeDisk
	free, err := disk.Free(c.cfg.Dir)
	if err == nil && free < need {
		err = series.Errorf(series.Unavailable, "%s has %d MiB free, %d are needed", c.cfg.Dir, free>>20, need>>20)
	}
	return err
}
