package walrepair

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/prometheus/prometheus/tsdb/wlog"

	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// tmpSuffix marks files that are being written. The TSDB ignores them, and removeTemporary deletes them after a crash.
const tmpSuffix = ".varve-repair"

const maxQuarantined = 8

// quarantine preserves the originals of repaired segments as <n>-<log>-<segment>, so that their names sort by age.
type quarantine struct{ dir string }

// rewrite atomically replaces the segment at path with the output of writePatched and returns the path of the
// quarantined original.
func (q quarantine) rewrite(
	ctx context.Context, path, prefixFile string, sc scanResult, trailer []byte,
) (string, error) {
	tmp := path + tmpSuffix
	defer os.Remove(tmp)
	if err := writePatched(path, tmp, prefixFile, sc, trailer); err != nil {
		return "", series.Errorf(series.Unavailable, "write repaired segment: %w", err)
	}
	if err := verify(ctx, tmp); err != nil {
		return "", err
	}
	quarantined, err := q.add(path)
	if err != nil {
		return "", series.Errorf(series.Unavailable, "quarantine segment: %w", err)
	}
	if err := fileutil.Rename(tmp, path); err != nil {
		return "", series.Errorf(series.Unavailable, "replace segment: %w", err)
	}
	return quarantined, nil
}

// writePatched writes and syncs dst with three parts, each optional: the contents of prefixFile, segment src, and the
// record trailer. In the copy of src, it blanks the corrupt regions (holes) in sc and truncates a torn tail.
func writePatched(src, dst, prefixFile string, sc scanResult, trailer []byte) (err error) {
	f, err := os.OpenFile(dst, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o666)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	base, err := copyFile(f, prefixFile)
	if err != nil {
		return err
	}
	if _, err := copyFile(f, src); err != nil {
		return err
	}
	size := base + sc.size
	for i := range sc.holes {
		if h := &sc.holes[i]; h.kind == TornTail {
			size = base + h.start()
			if err := f.Truncate(size); err != nil {
				return err
			}
		} else if err := fillSpans(f, base, h.spans); err != nil {
			return err
		}
	}
	if trailer != nil {
		if err := appendRecord(f, size, trailer); err != nil {
			return err
		}
	}
	return f.Sync()
}

// fillSpans overwrites each span, offset by base, with an all-zero record. A span too short for a frame header can only
// occur at the end of a page, where zeros are valid padding.
func fillSpans(f io.WriterAt, base int64, spans []span) error {
	for _, s := range spans {
		b := make([]byte, s.length)
		if s.length >= headerLen {
			b = encodeFrame(b[headerLen:])
		}
		if _, err := f.WriteAt(b, base+s.off); err != nil {
			return err
		}
	}
	return nil
}

// appendRecord appends rec to a segment of the given size, starting a new page if it does not fit. Skipped bytes read
// as zero padding.
func appendRecord(f io.WriterAt, size int64, rec []byte) error {
	b := encodeFrame(rec)
	if used := size % pageSize; used+int64(len(b)) > pageSize {
		size += pageSize - used
	}
	_, err := f.WriteAt(b, size)
	return err
}

// verify checks that a repaired segment has no corruption left.
func verify(ctx context.Context, path string) error {
	sc, err := newScanner(func([]byte, recordInfo) {}).scanFile(ctx, path)
	if err != nil {
		return err
	}
	if len(sc.holes) > 0 {
		return series.Errorf(series.Internal, "BUG: repaired segment has %d corrupt regions, first at offset %d: %s",
			len(sc.holes), sc.holes[0].start(), sc.holes[0].cause)
	}
	return nil
}

// add links the file at path into the quarantine and returns its new path. It deletes the oldest files to stay within
// maxQuarantined.
func (q quarantine) add(path string) (string, error) {
	if err := os.MkdirAll(q.dir, 0o777); err != nil {
		return "", err
	}
	old, _ := fs.Glob(os.DirFS(q.dir), "[0-9]*-*") // It fails only for an invalid pattern.
	last := 0
	if len(old) > 0 {
		_, _ = fmt.Sscanf(old[len(old)-1], "%d-", &last) // The pattern guarantees a number.
	}
	for ; len(old) >= maxQuarantined; old = old[1:] {
		if err := os.Remove(filepath.Join(q.dir, old[0])); err != nil {
			return "", err
		}
	}
	log, segment := filepath.Base(filepath.Dir(path)), filepath.Base(path)
	quarantined := filepath.Join(q.dir, fmt.Sprintf("%06d-%s-%s", last+1, log, segment))
	if err := os.Link(path, quarantined); err != nil {
		// Not all file systems support hard links. A crash during the copy is harmless because the original is still in
		// place.
		if err := writePatched(path, quarantined, "", scanResult{}, nil); err != nil {
			return "", err
		}
	}
	return quarantined, disk.SyncDir(q.dir)
}

// replaceSegment atomically creates or replaces the segment dst with the output of writePatched.
func replaceSegment(src, dst, prefixFile string, sc scanResult, trailer []byte) error {
	tmp := dst + tmpSuffix
	defer os.Remove(tmp)
	if err := writePatched(src, tmp, prefixFile, sc, trailer); err != nil {
		return err
	}
	return fileutil.Rename(tmp, dst)
}

// createCheckpoint atomically creates a checkpoint with one segment of only prefixFile and trailer, both optional.
func createCheckpoint(dir, prefixFile string, trailer []byte) error {
	tmp := dir + wlog.CheckpointTempFileSuffix // The TSDB removes these after a crash.
	if err := os.RemoveAll(tmp); err != nil {
		return err
	}
	if err := os.Mkdir(tmp, 0o777); err != nil {
		return err
	}
	if err := replaceSegment("", wlog.SegmentName(tmp, 0), prefixFile, scanResult{}, trailer); err != nil {
		return err
	}
	return fileutil.Rename(tmp, dir)
}

// removeTemporary deletes the temporary files of an interrupted repair.
func removeTemporary(dir string) error {
	names, _ := fs.Glob(os.DirFS(dir), "*"+tmpSuffix) // It fails only for an invalid pattern.
	for _, name := range names {
		if err := os.Remove(filepath.Join(dir, name)); err != nil {
			return series.Errorf(series.Unavailable, "remove temporary file: %w", err)
		}
	}
	return nil
}

// copyFile copies the file src to dst and returns its size. If src is "", it copies nothing.
func copyFile(dst io.Writer, src string) (int64, error) {
	if src == "" {
		return 0, nil
	}
	f, err := os.Open(src)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	return io.Copy(dst, f)
}
