package importer

import (
	"context"
	"fmt"
	"io"
	"maps"
	"path"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// Thanos keeps the external labels of a sender, such as {cluster="eu-1", replica="a"}, in the meta.json of its blocks.

// internalLabels are external labels that Cortex and Mimir use for bookkeeping. They are not added to series.
var internalLabels = []string{bucket.ShardLabel, "__org_id__", "__ingester_id__", "__shard_id__", "__out_of_order__"}

// externalLabels returns the labels that b adds to its series.
func (b *sourceBlock) externalLabels() labels.Labels {
	return labels.NewBuilder(labels.FromMap(b.Thanos.Labels)).Del(internalLabels...).Labels()
}

// site identifies the senders whose external labels differ only in HA replica labels.
type site string

func (b *sourceBlock) site(replicaLabels []string) site {
	return site(labels.NewBuilder(b.externalLabels()).Del(replicaLabels...).Labels().String())
}

// likelyReplicaLabels returns the sorted names of the labels that seem to tell HA replicas apart: those that say so,
// and those in which two senders differ like the pods of a StatefulSet, such as prometheus-0 and prometheus-1.
func likelyReplicaLabels(senders []labels.Labels) []string {
	isSender := map[string]bool{}
	for _, ls := range senders {
		isSender[ls.String()] = true
	}
	found := map[string]bool{}
	for _, ls := range senders {
		ls.Range(func(l labels.Label) {
			prefix, isFirstPod := strings.CutSuffix(l.Value, "-0")
			hasSecondPod := isFirstPod && isSender[labels.NewBuilder(ls).Set(l.Name, prefix+"-1").Labels().String()]
			if saysReplica(l) || hasSecondPod {
				found[l.Name] = true
			}
		})
	}
	return slices.Sorted(maps.Keys(found))
}

func saysReplica(l labels.Label) bool {
	words := strings.Split(strings.ToLower(l.Name), "_")
	return slices.Contains(words, "ha") || strings.Contains(strings.ToLower(l.Name+" "+l.Value), "replica")
}

// checkReplicas rejects a plan in which two sites with downsampled blocks of one day differ only in labels that name
// HA replicas. Their series would count twice for good, because aggregates cannot be deduplicated later.
func checkReplicas(days []dayPlan, replicaLabels []string) error {
	for _, d := range days {
		if !d.downsampled {
			continue
		}
		sites := map[site]*sourceBlock{} // By what the site would be without those labels.
		for _, b := range d.blocks {
			suspects := slices.Clone(replicaLabels)
			b.externalLabels().Range(func(l labels.Label) {
				if saysReplica(l) {
					suspects = append(suspects, l.Name)
				}
			})
			if other := sites[b.site(suspects)]; other != nil && other.site(replicaLabels) != b.site(replicaLabels) {
				return series.Errorf(series.Invalid, "the downsampled blocks of %s and %s look like an HA pair; set "+
					"--deduplication.replica-label, or else import each by itself with --match",
					other.externalLabels(), b.externalLabels())
			}
			sites[b.site(suspects)] = b
		}
	}
	return nil
}

// findConflicts returns the sorted names of the external labels for which some series of the blocks has another value.
// It ignores corrupt blocks, which the import reports when it opens them.
func findConflicts(ctx context.Context, source *bucket.Client, blocks []*sourceBlock) ([]string, error) {
	conflicts := make([][]string, len(blocks))
	const concurrency = 4 // A table has all label values of its block.
	err := loop.Each(ctx, concurrency, blocks, func(ctx context.Context, i int, b *sourceBlock) error {
		external := b.externalLabels()
		if external.IsEmpty() {
			return nil
		}
		err := b.eachLabel(ctx, source, func(name, value []byte) {
			want := external.Get(string(name))
			if want != "" && want != string(value) && !slices.Contains(conflicts[i], string(name)) {
				conflicts[i] = append(conflicts[i], string(name))
			}
		})
		if err != nil && !source.IsObjNotFoundErr(err) {
			return fmt.Errorf("read the labels of block %s: %w", b.ULID, err)
		}
		return nil
	})
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(conflicts...)))), err
}

// eachLabel calls f for each distinct label of the series in b, unless its index is corrupt. It downloads only the end
// of the index, which has the postings offset table; see tsdb/docs/format/index.md in Prometheus' repository.
func (b *sourceBlock) eachLabel(ctx context.Context, source *bucket.Client, f func(name, value []byte)) error {
	i := slices.IndexFunc(b.files, func(f bucket.File) bool { return f.RelPath == bucket.IndexFile })
	const tocBytes = 6*8 + 4
	if i < 0 || b.files[i].SizeBytes < tocBytes {
		return nil
	}
	size := b.files[i].SizeBytes
	readFrom := func(offset int64) (byteSlice, error) {
		r, err := source.GetRange(ctx, path.Join(b.ULID.String(), bucket.IndexFile), offset, size-offset)
		if err != nil {
			return nil, err
		}
		defer r.Close()
		return io.ReadAll(r)
	}

	data, err := readFrom(size - tocBytes)
	if err != nil {
		return err
	}
	toc, corruption := index.NewTOCFromByteSlice(data)
	if corruption != nil || toc.PostingsTable >= uint64(size) {
		return nil
	}
	if data, err = readFrom(int64(toc.PostingsTable)); err != nil {
		return err
	}
	_ = index.ReadPostingsOffsetTable(data, 0, func(name, value []byte, _ uint64, _ int) error {
		f(name, value)
		return nil
	})
	return nil
}

// byteSlice implements index.ByteSlice.
type byteSlice []byte

func (b byteSlice) Len() int                  { return len(b) }
func (b byteSlice) Range(from, to int) []byte { return b[from:to] }
