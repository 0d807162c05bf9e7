package ingester

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/prometheus/prometheus/tsdb/wlog"

	"github.com/varvedb/varve/pkg/tenant"
)

// ErrOldWAL refuses a directory in which an earlier build, whose head was Prometheus', may have left samples.
var ErrOldWAL = errors.New("has a WAL of an earlier build of Varve, which this build cannot read")

const oldWALAdvice = `Nothing was changed; do not delete the WAL. To empty it: (1) start the earlier build with its ` +
	`usual flags and --ingester.min-free-disk=1PiB --ingester.idle-timeout=1s, so that it answers writes with 503 and ` +
	`moves its samples to blocks; (2) wait until it logs "started" and /metrics shows varve_ingester_memory_series 0; ` +
	`(3) stop it with SIGTERM, and wait until it exits; (4) start this build without those two flags. In a cluster, ` +
	`do this for one ingester at a time. See "Upgrade from format 1" in docs/reference/compatibility.md`

// OldWALs lists the remains of empty heads of an earlier build, in the order in which they can be deleted.
type OldWALs []string

// CheckOldWALs returns ErrOldWAL unless all old WALs in dir, which is Config.Dir, are empty. It changes nothing.
func CheckOldWALs(dir string) (OldWALs, error) {
	entries, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list tenants: %w", err)
	}
	var all OldWALs
	for _, e := range entries {
		if !e.IsDir() || tenant.Validate(e.Name()) != nil {
			continue
		}
		paths, err := checkOldWAL(filepath.Join(dir, e.Name()))
		if err != nil {
			return nil, err
		}
		all = append(all, paths...)
	}
	return all, nil
}

func checkOldWAL(tenantDir string) (OldWALs, error) {
	entries, err := os.ReadDir(tenantDir)
	if err != nil {
		return nil, fmt.Errorf("look for an old WAL: %w", err)
	}
	var data, snapshots OldWALs
	for _, e := range entries {
		switch name := e.Name(); {
		case name == "wal" || name == "wbl" || name == "chunks_head":
			data = append(data, filepath.Join(tenantDir, name))
		case strings.HasPrefix(name, "chunk_snapshot."):
			snapshots = append(snapshots, filepath.Join(tenantDir, name))
		}
	}
	if len(data) > 0 && !oldHeadWasEmpty(tenantDir) {
		return nil, fmt.Errorf("%s %w. %s", tenantDir, ErrOldWAL, oldWALAdvice)
	}
	// The snapshots prove that the WAL is empty. They go last, so that an interrupted deletion can continue.
	return append(data, snapshots...), nil
}

// oldHeadWasEmpty reports whether there is proof that all samples of a tenant's old WAL are in blocks.
//
// The WAL keeps records long after they were compacted. But on a clean shutdown, the earlier build wrote the head's
// number of series to a file such as chunk_snapshot.000007.0000032768/seal-1f, where 7 is the WAL's last segment. Each
// start began a new segment, so that number still holds unless there is a segment 8.
func oldHeadWasEmpty(tenantDir string) bool {
	snapshotDir, sealedSegment, _, err := tsdb.LastChunkSnapshot(tenantDir)
	if err != nil {
		return false
	}
	_, lastSegment, err := wlog.Segments(filepath.Join(tenantDir, "wal"))
	// An interrupted Remove may have deleted "wal" but not yet "wbl".
	walRemoved := errors.Is(err, fs.ErrNotExist)
	unchangedSinceSeal := err == nil && lastSegment <= sealedSegment
	if !walRemoved && !unchangedSinceSeal {
		return false
	}

	snapshot := os.DirFS(snapshotDir)
	seals, _ := fs.Glob(snapshot, "seal-*") // The pattern is valid.
	if len(seals) != 1 {
		return false
	}
	numSeries, err := fs.ReadFile(snapshot, seals[0])
	return err == nil && string(numSeries) == "0"
}

// Remove deletes the files. The caller must have held the directory's lock since before CheckOldWALs.
func (paths OldWALs) Remove() error {
	for _, path := range paths {
		// Rename, because a partly deleted WAL would fail the next check. Start deletes what is left in trashDir.
		trash := filepath.Join(filepath.Dir(path), trashDir)
		if err := os.RemoveAll(trash); err != nil {
			return err
		}
		if err := fileutil.Rename(path, trash); err != nil {
			return err
		}
	}
	return nil
}
