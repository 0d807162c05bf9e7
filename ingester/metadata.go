package ingester

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/metadata"

	"github.com/varvedb/varve/pkg/series"
)

const (
	metadataFile = "metadata.jsonl"
	// maxMetadataVariants limits the distinct (type, help, unit) tuples per family. Exporter versions legitimately
	// differ, but a broken exporter could send a new help text on every scrape.
	maxMetadataVariants = 16
)

// metadataLog holds a tenant's metric metadata in memory and in an append-only file with one JSON line per distinct
// entry. An entry is written before its request is acknowledged. Clients keep resending the same few entries, so the
// file stays small.
//
//	{"family":"up","type":"gauge","unit":"","help":"..."}\n
type metadataLog struct {
	maxFamilies int
	bytes       atomic.Int64 // The sum of series.Metadata.Size over families. Changing it requires mu.

	mu       sync.RWMutex // Guards the fields below.
	families map[string][]metadata.Metadata
	file     *os.File
	size     int64 // Total length of the complete lines in file.
}

// openMetadata loads the metadata file in dir, creating it if necessary. It ignores a torn final line, which the next
// entry overwrites.
func openMetadata(dir string, maxFamilies int, log *slog.Logger) (*metadataLog, error) {
	file, err := os.OpenFile(filepath.Join(dir, metadataFile), os.O_RDWR|os.O_CREATE, 0o666)
	if err != nil {
		return nil, fmt.Errorf("open metadata: %w", err)
	}
	m := &metadataLog{maxFamilies: maxFamilies, families: map[string][]metadata.Metadata{}, file: file}
	if err := m.load(log); err != nil {
		return nil, fmt.Errorf("read metadata: %w", errors.Join(err, file.Close()))
	}
	return m, nil
}

// load reads the file, up to series.MaxMetadataBytes of entries.
func (m *metadataLog) load(log *slog.Logger) error {
	lines := bufio.NewReader(m.file)
	for {
		line, err := lines.ReadBytes('\n')
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		var entry series.Metadata
		switch err := json.Unmarshal(line, &entry); {
		case err != nil:
			log.Warn("skipping corrupt metadata", "file", metadataFile, "offset", m.size, "err", err)
		case !m.hasRoomFor(&entry):
			log.Warn("ignoring metadata beyond the size limit", "file", metadataFile, "offset", m.size)
			return nil
		default:
			m.remember(&entry)
		}
		m.size += int64(len(line))
	}
}

func (m *metadataLog) hasRoomFor(f *series.Metadata) bool {
	return m.bytes.Load()+f.Size() <= series.MaxMetadataBytes
}

// remember adds an entry to the memory. The caller must hold mu.
func (m *metadataLog) remember(f *series.Metadata) {
	m.families[f.Family] = append(m.families[f.Family], f.Metadata)
	m.bytes.Add(f.Size())
}

// add stores the entries that are new. Entries that cannot be stored are counted in res.Dropped and do not fail the
// request. Senders repeat their metadata, so none is added while memory is full.
func (m *metadataLog) add(entries []series.Metadata, memoryFull bool, res *series.AppendResult) {
	for i := range entries {
		f := &entries[i]
		if f.Family == "" || f.IsEmpty() || m.has(f) {
			continue
		}
		if err := m.insert(f, memoryFull); err != nil {
			res.Dropped.Add(series.ReasonMetadataLimit, 1, func() string {
				return fmt.Sprintf("metadata of %.100q: %v", f.Family, err)
			})
		}
	}
}

func (m *metadataLog) has(f *series.Metadata) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.Contains(m.families[f.Family], f.Metadata)
}

func (m *metadataLog) insert(f *series.Metadata, memoryFull bool) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	known := m.families[f.Family]
	switch {
	case slices.Contains(known, f.Metadata):
		return nil
	case len(known) == 0 && len(m.families) >= m.maxFamilies:
		return fmt.Errorf("limit of %d metric families reached", m.maxFamilies)
	case len(known) >= maxMetadataVariants:
		return fmt.Errorf("limit of %d variants per metric family reached", maxMetadataVariants)
	case !m.hasRoomFor(f):
		return fmt.Errorf("limit of %d bytes of metadata reached", series.MaxMetadataBytes)
	case memoryFull:
		return errors.New("memory is full")
	}

	line, err := json.Marshal(f)
	if err != nil {
		return err
	}
	line = append(line, '\n')
	// Write after the last complete line, overwriting the remains of any torn write.
	if _, err := m.file.WriteAt(line, m.size); err != nil {
		return fmt.Errorf("write %s: %w", metadataFile, err)
	}
	m.size += int64(len(line))
	m.remember(f)
	return nil
}

// get returns a copy of the entries for family, or for all families if family is empty.
func (m *metadataLog) get(family string) map[string][]metadata.Metadata {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if family != "" {
		if known := m.families[family]; len(known) > 0 {
			return map[string][]metadata.Metadata{family: slices.Clone(known)}
		}
		return nil
	}
	families := make(map[string][]metadata.Metadata, len(m.families))
	for name, known := range m.families {
		families[name] = slices.Clone(known)
	}
	return families
}

func (m *metadataLog) close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.file.Close()
}
