package head_test

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file simulates crashes, power cuts and damaged files for faults_test.go. Operations such as "write" and "close
// log" have the names that the head passes to Options.Intercept.

// image is a copy of a directory tree, by absolute path. Directories have the content nil.
type image map[string][]byte

func readImage(t *testing.T, root string) image {
	img := image{}
	require.NoError(t, filepath.WalkDir(root, func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			img[path] = nil
			return err
		}
		img[path], err = os.ReadFile(path)
		return err
	}))
	return img
}

// paths lists directories before their entries.
func (img image) paths() []string { return slices.Sorted(maps.Keys(img)) }

func (img image) has(path string) bool {
	_, ok := img[path]
	return ok
}

// hasBrokenSummary reports whether the summary of any WAL fails its checksum, which follows the length of its frame.
func (img image) hasBrokenSummary() bool {
	for path, data := range img {
		if strings.HasSuffix(path, ".committed") && binary.BigEndian.Uint32(data[4:]) != checksum(data[8:]) {
			return true
		}
	}
	return false
}

func checksum(data []byte) uint32 { return crc32.Checksum(data, crc32.MakeTable(crc32.Castagnoli)) }

func (img image) restore(t *testing.T, root string) {
	require.NoError(t, os.RemoveAll(root))
	for _, path := range img.paths() {
		if img[path] == nil {
			require.NoError(t, os.Mkdir(path, 0o777))
		} else {
			require.NoError(t, os.WriteFile(path, img[path], 0o666))
		}
	}
}

func glob(t *testing.T, pattern ...string) []string {
	paths, err := filepath.Glob(filepath.Join(pattern...))
	require.NoError(t, err)
	return paths
}

// divisible lists the operations that can stop halfway.
var divisible = []string{"remove", "write", "log", "close log", "write atomically", "create log", "write block"}

// doHalf leaves the files under root as if an operation had been interrupted.
// Except for a removal, it performs the whole operation, and then undoes part of the first path that has changed.
func doHalf(t *testing.T, rng *rand.Rand, root, op, path string, do func() error) {
	if op == "remove" {
		if entries := glob(t, path, "*"); len(entries) > 0 {
			require.NoError(t, os.RemoveAll(pick(rng, entries...)))
		}
		return
	}
	before := readImage(t, root)
	_ = do() // The caller returns an error anyway.
	after := readImage(t, root)
	for _, changed := range after.paths() {
		old := before[changed]
		data := after[changed]
		if before.has(changed) && bytes.Equal(old, data) {
			continue
		}
		switch op {
		case "write", "log", "close log":
			end := len(data) / 2 // An overwrite stops in the middle, and an append anywhere in the new bytes.
			if len(data) > len(old) {
				end = len(old) + rng.IntN(len(data)-len(old))
			}
			untouched := old[min(end, len(old)):]
			require.NoError(t, os.WriteFile(changed, append(data[:end], untouched...), 0o666))
		case "write atomically":
			require.NoError(t, os.Truncate(changed, int64(len(data)/2)))
			require.NoError(t, os.Rename(changed, changed+".tmp"))
			if before.has(changed) {
				require.NoError(t, os.WriteFile(changed, old, 0o666))
			}
		case "create log":
			require.NoError(t, os.Remove(filepath.Join(changed, firstSegment)))
		case "write block":
			require.NoError(t, os.Remove(filepath.Join(changed, "meta.json")))
			require.NoError(t, os.Rename(changed, changed+".tmp-for-creation"))
		}
		return
	}
}

// firstSegment is the only file of a log that is as short as those of the tests.
const firstSegment = "00000000"

// durability tracks what a power cut is certain to leave.
type durability struct {
	t       *testing.T
	root    string
	synced  image           // The content of each file at its last sync.
	entries map[string]bool // The entries of each directory at its last sync, and whether they are directories.
}

// observe is called after each successful operation.
func (d *durability) observe(op, path string) {
	switch op {
	case "create":
		delete(d.synced, path)
	case "rename": // path is the old name. A checkpoint's file gets its final name by dropping ".tmp".
		d.synced[strings.TrimSuffix(path, ".tmp")] = d.synced[path]
	case "sync", "close log":
		maps.Copy(d.synced, readImage(d.t, path))
	case "sync directory":
		d.syncDir(path)
	case "write atomically":
		maps.Copy(d.synced, readImage(d.t, path))
		d.syncDir(filepath.Dir(path))
	case "write block":
		for _, meta := range glob(d.t, d.root, "*", "meta.json") {
			block := filepath.Dir(meta)
			if filepath.Ext(block) != "" { // A failed deletion has left part of a block.
				continue
			}
			maps.Copy(d.synced, readImage(d.t, block))
			d.syncDir(filepath.Join(block, "chunks"))
			d.syncDir(block)
		}
		d.syncDir(d.root)
	}
}

func (d *durability) syncDir(dir string) {
	maps.DeleteFunc(d.entries, func(path string, _ bool) bool { return filepath.Dir(path) == dir })
	entries, err := os.ReadDir(dir)
	require.NoError(d.t, err)
	for _, e := range entries {
		d.entries[filepath.Join(dir, e.Name())] = e.IsDir()
	}
}

// cutPower returns a state in which each change that has not been synced may be lost, whatever happens to the others.
func (d *durability) cutPower(rng *rand.Rand) image {
	current := readImage(d.t, d.root)
	candidates := image{}
	for path, isDir := range d.entries { // Their removal may be lost.
		candidates[path] = nil
		// The copy is never nil, which would stand for a directory.
		if !isDir {
			candidates[path] = append([]byte{}, d.synced[path]...)
		}
	}
	maps.Copy(candidates, current)

	left := image{d.root: nil}
	for _, path := range candidates.paths() {
		parent := filepath.Dir(path)
		_, entrySynced := d.entries[path]
		// If the removal of a whole directory is lost, its synced entries return with it.
		unlinked := current.has(parent) && !current.has(path)
		certain := entrySynced && !unlinked
		if left.has(parent) && (certain || oneIn(rng, 2)) {
			left[path] = loseUnsynced(rng, d.synced[path], candidates[path])
		}
	}
	return left
}

// loseUnsynced returns what a power cut may leave of a file that has changed from synced to data since its last sync.
func loseUnsynced(rng *rand.Rand, synced, data []byte) []byte {
	if bytes.Equal(synced, data) {
		return data
	}
	if !bytes.HasPrefix(data, synced) { // It was overwritten.
		return pick(rng, synced, data, make([]byte, len(data)))
	}
	from := len(synced) + rng.IntN(len(data)-len(synced))
	zeroed := bytes.Clone(data)
	holeSize := pick(rng, sectorSize, len(data))
	clear(zeroed[from:min(len(data), from+holeSize)])
	return pick(rng, data, data[:len(synced)], data[:from], zeroed)
}

const sectorSize = 512

// extent is a part of a file. to is exclusive.
type extent struct {
	path     string
	from, to int
}

func (e extent) overlaps(o extent) bool { return e.path == o.path && e.from < o.to && o.from < e.to }

// damageFile damages a file with the given content in place, and returns the part that is affected.
func damageFile(t *testing.T, rng *rand.Rand, how, path string, data []byte) extent {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	require.NoError(t, err)
	defer f.Close()
	at := rng.IntN(len(bytes.TrimRight(data, "\x00"))) // Most of a closed log is padding.
	hit := extent{path: path, from: 0, to: len(data)}
	switch how {
	case "flip":
		hit = extent{path: path, from: at, to: at + 1}
		_, err = f.WriteAt([]byte{data[at] ^ 1<<rng.IntN(8)}, int64(at))
	case "zero":
		hit.from = at - at%sectorSize
		hit.to = min(hit.from+sectorSize, len(data))
		_, err = f.WriteAt(make([]byte, hit.to-hit.from), int64(hit.from))
	case "truncate":
		hit.from = pick(rng, at, at-at%sectorSize)
		err = f.Truncate(int64(hit.from))
	case "delete": // For a log, either its segment or its whole directory.
		err = os.RemoveAll(pick(rng, path, strings.TrimSuffix(path, firstSegment)))
	}
	require.NoError(t, err)
	return hit
}
