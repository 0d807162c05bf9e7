package block

import "unsafe"

// MemorySize estimates the bytes of heap that a decoded manifest retains. For a day of a monthly block, it returns
// those of the whole block.
//
// Manifests share their metric names, label names and selectors, so the true cost depends on what else is loaded. The
// estimate counts the text of each metric name, but not its entry in the shared table. It is thus somewhat too high for
// the days of one tenant, and too low for a manifest that shares no name with any other.
func (m *Manifest) MemorySize() int64 {
	whole := m.WholeBlock()
	size := whole.fieldsSize()
	for _, day := range whole.Days {
		size += day.fieldsSize() + int(unsafe.Sizeof(*day)) // SplitDays makes a copy.
	}

	sets := map[*MetricSet]bool{}
	dictionaries := map[*dictionary]bool{}
	for _, f := range whole.fileEntries() {
		size += len(f.Name)
		if f.Metrics != nil {
			sets[f.Metrics] = true
		}
	}
	for s := range sets {
		size += int(unsafe.Sizeof(*s)) + len(s.bitmap)
		dictionaries[s.dictionary] = true
	}
	for d := range dictionaries {
		size += arraySize(*d)
		for _, name := range *d {
			size += len(name.Value())
		}
	}
	return int64(size)
}

// fieldsSize is the part of MemorySize that is neither in the days nor referred to by files.
func (m *Manifest) fieldsSize() int {
	size := int(unsafe.Sizeof(*m)) + len(m.name) + arraySize(m.Shards) + arraySize(m.Data)
	size += arraySize(m.Sources) + arraySize(m.OpeningSources) + arraySize(m.NextSources)
	size += arraySize(m.Labels) + arraySize(m.Omitted) + mapSize(m.Kinds) + m.namesSize()
	for i := range m.Shards {
		size += m.Shards[i].namesSize()
	}
	size += arraySize(m.Replacements)
	for _, r := range m.Replacements {
		size += int(unsafe.Sizeof(*r) + unsafe.Sizeof(*r.tombstone))
	}
	return size
}

func (s *Shard) namesSize() int { return mapSize(s.LargeMetrics) + arraySize(s.MixedMetrics) }

func arraySize[S ~[]T, T any](s S) int {
	var element T
	return cap(s) * int(unsafe.Sizeof(element))
}

// mapSize assumes that two thirds of the slots are in use. A map doubles when seven eighths are.
func mapSize[V any](m map[string]V) int {
	var value V
	slot := int(unsafe.Sizeof("")+unsafe.Sizeof(value)) + 1
	return len(m) * slot * 3 / 2
}
