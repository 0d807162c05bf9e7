package bucket

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/disk"
)

// File names within a TSDB block directory.
const (
	MetaFile         = "meta.json"
	IndexFile        = "index"
	ChunksDir        = "chunks"
	DeletionMarkFile = "deletion-mark.json"
)

// Meta is a TSDB block's meta.json, including the extension written by Thanos, Mimir and Cortex.
type Meta struct {
	tsdb.BlockMeta
	Thanos Thanos `json:"thanos,omitzero"`
}

// Thanos is the part of the "thanos" section of meta.json that Varve uses. See Thanos's pkg/block/metadata.
type Thanos struct {
	Labels     map[string]string `json:"labels"`
	Downsample struct {
		Resolution int64 `json:"resolution"` // Milliseconds, or 0 for raw data.
	} `json:"downsample"`
	Files []File `json:"files,omitempty"`
	// Extensions may have any form. Cortex describes its partitions there.
	Extensions json.RawMessage `json:"extensions,omitempty"`
}

// File describes a file of a TSDB block. SizeBytes is 0 if unknown.
type File struct {
	RelPath   string `json:"rel_path"`
	SizeBytes int64  `json:"size_bytes,omitempty"`
}

// ShardLabel is the external label that identifies a Mimir compactor shard.
const ShardLabel = "__compactor_shard_id__"

// sources returns the IDs of the blocks that m was compacted from, or m's own ID if it lists none.
//
// Varve treats a block as redundant if another one has all of its sources. Mimir's shards and Cortex's partitions list
// the same sources but hold different series, so the name of the part is hashed into each ID to keep them apart.
func (m *Meta) sources() []ulid.ULID {
	if len(m.Compaction.Sources) == 0 {
		return []ulid.ULID{m.ULID}
	}
	sources := slices.Clone(m.Compaction.Sources)
	part := m.part()
	if part == "" {
		return sources
	}
	for i := range sources {
		hash := sha256.Sum256([]byte(sources[i].String() + " " + part))
		copy(sources[i][6:], hash[:]) // keep the 6-byte timestamp
	}
	return sources
}

// part names the share of the series of its sources that a block has. It is "" if the block has all of them.
func (m *Meta) part() string {
	var extensions struct {
		Partition struct {
			ID    int `json:"partition_id"`
			Count int `json:"partition_count"`
		} `json:"partition_info"`
	}
	err := json.Unmarshal(m.Thanos.Extensions, &extensions)
	if p := extensions.Partition; err == nil && p.Count > 1 {
		return fmt.Sprintf("partition %d of %d", p.ID, p.Count)
	}
	return m.Thanos.Labels[ShardLabel]
}

// ReadMetaFile is ParseMeta for dir/meta.json.
func ReadMetaFile(dir string) (*Meta, error) {
	data, err := os.ReadFile(filepath.Join(dir, MetaFile))
	if err != nil {
		return nil, err
	}
	return ParseMeta(data)
}

// WriteMeta writes meta to dir/meta.json.
func WriteMeta(meta *Meta, dir string) error {
	data, err := json.MarshalIndent(meta, "", "\t")
	if err != nil {
		return err
	}
	return disk.WriteFile(filepath.Join(dir, MetaFile), data)
}

// ParseMeta parses and validates a meta.json. It normalizes Compaction.Sources to be non-empty and distinct between
// the parts of a split block.
func ParseMeta(data []byte) (*Meta, error) {
	var m Meta
	if err := json.Unmarshal(data, &m); err != nil {
		return nil, fmt.Errorf("parse meta.json: %w", err)
	}
	switch {
	case m.ULID == (ulid.ULID{}):
		return nil, fmt.Errorf("parse meta.json: missing ulid")
	case m.Version != 1:
		return nil, fmt.Errorf("parse meta.json of %s: unsupported version %d, expected 1", m.ULID, m.Version)
	case m.MinTime > m.MaxTime:
		return nil, fmt.Errorf("parse meta.json of %s: minTime %d is after maxTime %d", m.ULID, m.MinTime, m.MaxTime)
	}
	m.Compaction.Sources = m.sources()
	return &m, nil
}
