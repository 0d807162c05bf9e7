package head

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
)

// This file decides what Open loads. Anybody can leave a file in Dir, so a name proves nothing: a checkpoint or a WAL
// counts only if it has content with the right checksum, or if another file that counts says that it exists.
//
// Passing over a real checkpoint cannot lose samples silently. Checkpoint 7 only replaces the previous checkpoint and
// the WALs before 7, and WALs are numbered without gaps. Either those files are all still there, and hold the same
// samples, or Open notices that they are not.

// moveMisfits renames the entries that have the name of a log but are files, or the name of a file but are directories.
// The head has not written them, and they would keep the head from using the name. It returns the other entries.
func (h *Head) moveMisfits(entries []dirEntry) (rest []dirEntry, _ error) {
	for _, e := range entries {
		var misfit bool
		switch e.kind {
		case kindWAL, kindDefinitions:
			misfit = e.mode.IsRegular()
		case kindSummary, kindContinued, kindChunks, kindCheckpoint, kindCheckpointCopy:
			misfit = e.mode.IsDir()
		}
		if !misfit {
			rest = append(rest, e)
			continue
		}
		path := h.fs.path(e.number, e.kind)
		aside := unusedStrayPath(path)
		h.opts.Logger.Warn("renaming stray file or directory in the head", "from", path, "to", aside)
		if err := h.fs.rename(path, aside); err != nil {
			return nil, err
		}
	}
	return rest, nil
}

// unusedStrayPath adds the prefix "stray-" to the name of a file until nothing has that name. The head ignores such
// names, because they do not start with a number.
func unusedStrayPath(path string) string {
	for {
		path = filepath.Join(filepath.Dir(path), "stray-"+filepath.Base(path))
		if _, err := os.Lstat(path); err != nil {
			return path
		}
	}
}

// planRecovery returns the number of the checkpoint to load, or 0 if there is none, and the sorted numbers of the WALs
// to replay. The numbers include WALs that should exist but do not, so that the replay reports them.
func (h *Head) planRecovery(ctx context.Context, entries []dirEntry) (checkpoint uint32, wals []uint32, err error) {
	var numbers []uint32
	for _, e := range entries {
		numbers = append(numbers, e.number)
	}
	slices.Sort(numbers)
	numbers = slices.Compact(numbers)

	if checkpoint, err = h.newestCheckpoint(numbers); err != nil {
		return 0, nil, err
	}
	if checkpoint == 0 && !slices.ContainsFunc(entries, isOfFirstWAL) { // Only a checkpoint deletes the first WAL.
		return 0, nil, ErrUnrecoverable
	}

	last := max(checkpoint, 1) // Checkpoint 7 holds what came before WAL 7.
	wals = []uint32{last}
	for _, number := range numbers {
		if number > last {
			exists, err := h.hasWAL(ctx, number)
			if err != nil {
				return 0, nil, err
			}
			if exists {
				// If WALs are missing before this WAL, the last missing WAL stands for all of them.
				wals = append(wals, number-1, number)
				last = number
			}
		}
		if number == last && h.isContinued(number) {
			last++
			wals = append(wals, last)
		}
	}
	return checkpoint, slices.Compact(wals), nil
}

func isOfFirstWAL(e dirEntry) bool {
	return e.number == 1 && (e.kind == kindWAL || e.kind == kindDefinitions || e.kind == kindSummary)
}

// newestCheckpoint returns the highest of the sorted numbers whose checkpoint starts with an intact frame, or 0.
func (h *Head) newestCheckpoint(numbers []uint32) (uint32, error) {
	for _, number := range slices.Backward(numbers) {
		first, firstErr := h.startsIntact(h.fs.path(number, kindCheckpoint))
		second, secondErr := h.startsIntact(h.fs.path(number, kindCheckpointCopy))
		if first || second {
			return number, nil
		}
		if err := errors.Join(firstErr, secondErr); err != nil { // The error may be temporary.
			return 0, err
		}
	}
	return 0, nil
}

// startsIntact reports whether a copy of a checkpoint exists, and starts with an intact frame.
func (h *Head) startsIntact(path string) (bool, error) {
	c := checkpointCopy{path: path}
	err := c.open(h.fs)
	defer c.file.Close()
	if err != nil || c.file == nil {
		return false, err
	}
	payload, err := c.readFrame(h.fs, 0)
	if err != nil {
		return false, err
	}
	isIntact := payload != nil
	if !isIntact {
		h.opts.Logger.Warn("file is not a head checkpoint, or is corrupt", "path", path)
	}
	return isIntact, nil
}

// errHasRecord stops reading a log at its first record.
var errHasRecord = errors.New("log has a record")

// hasWAL reports whether a WAL has an intact summary or an intact record.
func (h *Head) hasWAL(ctx context.Context, number uint32) (bool, error) {
	summary, _, err := readSummary(h.fs, number)
	if summary != nil || err != nil {
		return summary != nil, err
	}
	reader := logReader{visit: func([]byte) error { return errHasRecord }}
	err = reader.readLog(ctx, h.fs, h.fs.path(number, kindWAL))
	if errors.Is(err, errHasRecord) {
		return true, nil
	}
	return false, err
}

// isContinued reports whether a WAL has the empty file that says that the next WAL exists.
func (h *Head) isContinued(number uint32) bool {
	info, err := os.Stat(h.fs.path(number, kindContinued))
	return err == nil && info.Size() == 0
}
