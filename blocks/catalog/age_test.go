package catalog

import (
	"context"
	"crypto/sha256"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"reflect"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
)

// commitsPerDay are those of ingesters and compactors, and a correction of the GPU model every five minutes.
const commitsPerDay = 91 + 288

// agedRefs returns the raw block, the 5m block and the day of the monthly 1h block of a day, counted from 1970.
func agedRefs(day int64) []Ref {
	from := time.UnixMilli(day * 24 * hour).UTC()
	ref := func(dir, name string, resolution int64) Ref {
		hash := sha256.Sum256([]byte(name))
		manifest := fmt.Sprintf("%s/%s/%s-%x.json", block.TenantPrefix("t"), dir, name, hash[:8])
		return Ref{Manifest: manifest, From: day * 24 * hour, To: (day + 1) * 24 * hour, Resolution: resolution}
	}
	return []Ref{
		ref(block.RawDir, from.Format(time.DateOnly), 0),
		ref(block.DownsampledDir, from.Format(time.DateOnly)+"-5m", hour/12),
		ref(block.DownsampledDir, from.Format("2006-01")+"-01-1h-month", hour),
	}
}

// writeAgedLog gives tenant "t" a log that ends where a new reader has the most to do: just before a checkpoint, in a
// full directory. Each older directory has only one empty object. It returns the number of the last checkpoint.
func writeAgedLog(t testing.TB, bkt objstore.Bucket, days int64) (checkpoint int64) {
	const firstDay = 20_000 // In 2024.
	lastSegment := days * commitsPerDay / segmentSize
	checkpoint = (lastSegment+1)*segmentSize - checkpointInterval
	for n := int64(1); n < checkpoint; n++ {
		if n%segmentSize == 1 || n/segmentSize == lastSegment {
			require.NoError(t, bucket.WriteObject(t.Context(), bkt, CommitName("t", n), nil))
		}
	}

	v := &Version{Number: checkpoint - 1}
	for day := range days {
		v.Blocks = append(v.Blocks, agedRefs(firstDay+day)...)
	}
	writer := New(bkt)
	for i := range int64(checkpointInterval) {
		var err error
		v, err = writer.append(t.Context(), "t", v, Commit{Kind: KindUpload, Add: agedRefs(firstDay + days + i)[:1]})
		require.NoError(t, err)
	}
	return checkpoint
}

var ages = []struct {
	name string
	days int64
}{
	{"week", 7},
	{"year", 365},
	{"ten years", 3650},
}

func TestRequestsDoNotGrowWithAge(t *testing.T) {
	for _, age := range ages {
		t.Run(age.name, func(t *testing.T) {
			mem := objstore.NewInMemBucket()
			writeAgedLog(t, mem, age.days)
			var listings, reads atomic.Int64
			c := New(bucket.CacheListings(hookedBucket{Bucket: mem, before: func(name string) error {
				if strings.HasSuffix(name, "/") {
					listings.Add(1)
				} else if strings.HasSuffix(name, commitSuffix) {
					reads.Add(1)
				}
				return nil
			}}))

			v, err := c.Read(t.Context(), "t")
			require.NoError(t, err)
			require.Len(t, v.Blocks, int(3*age.days+checkpointInterval))
			require.EqualValues(t, 2, listings.Swap(0), "listings of a start")
			require.EqualValues(t, checkpointInterval, reads.Swap(0), "reads of a start")

			mustCommit(t, c, Commit{Kind: KindCleanup})
			require.EqualValues(t, 2, listings.Load(), "listings of a commit")
			require.EqualValues(t, 1, reads.Load(), "reads of a commit")
		})
	}
}

// To leave out an empty directory, a local bucket would have to open all of them, and each year adds 138.
func TestLastCommitSkipsEmptyDirectoriesItself(t *testing.T) {
	dir := t.TempDir()
	local, err := bucket.OpenDir(dir)
	require.NoError(t, err)
	mustCommit(t, New(local), Commit{}, Commit{})
	empty := path.Dir(CommitName("t", segmentSize))
	require.NoError(t, os.Mkdir(filepath.Join(dir, empty), 0o777))

	bkt := &listingRecorder{Bucket: local}
	last, err := LastCommit(t.Context(), bkt, "t")
	require.NoError(t, err)
	require.EqualValues(t, 2, last)
	require.Equal(t, []string{LogPrefix("t") + "/", empty + "/", path.Dir(CommitName("t", 1)) + "/"}, bkt.dirs)
}

type listingRecorder struct {
	objstore.Bucket
	dirs []string
}

func (b *listingRecorder) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	b.dirs = append(b.dirs, dir)
	return b.Bucket.Iter(ctx, dir, f, o...)
}

func TestApplyCopiesBlocksAtMostOnce(t *testing.T) {
	v := &Version{}
	for day := range int64(3650) {
		v.Blocks = append(v.Blocks, agedRefs(day)...)
	}
	listBytes := float64(len(v.Blocks)) * float64(reflect.TypeFor[Ref]().Size())
	for _, tc := range []struct {
		name   string
		commit Commit
		copies float64
	}{
		{"cleanup", Commit{Deleted: []string{"a"}}, 0},
		{"upload", Commit{Add: agedRefs(3650)}, 1},
		{"compaction", Commit{Add: agedRefs(3650), Retire: agedRefs(7)}, 1},
	} {
		t.Run(tc.name, func(t *testing.T) {
			const runs = 20 // Evens out the allocations of other goroutines.
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			for range runs {
				v.Apply(&tc.commit)
			}
			runtime.ReadMemStats(&after)
			require.InDelta(t, tc.copies, float64(after.TotalAlloc-before.TotalAlloc)/runs/listBytes, 0.4)
		})
	}
}

// BenchmarkAge measures the log in a local directory, for the table in docs/design/architecture.md.
func BenchmarkAge(b *testing.B) {
	for _, age := range ages {
		b.Run(age.name, func(b *testing.B) {
			bkt, err := bucket.OpenDir(b.TempDir())
			require.NoError(b, err)
			checkpoint, err := bkt.Attributes(b.Context(), CommitName("t", writeAgedLog(b, bkt, age.days)))
			require.NoError(b, err)
			read := func(b *testing.B, c *Catalog) *Version {
				v, err := c.Read(b.Context(), "t")
				require.NoError(b, err)
				return v
			}
			running := New(bkt)
			v := read(b, running)

			b.Run("start", func(b *testing.B) {
				for b.Loop() {
					read(b, New(bkt))
				}
				b.ReportMetric(float64(checkpoint.Size), "B/checkpoint")
			})
			b.Run("poll", func(b *testing.B) {
				for b.Loop() {
					read(b, running)
				}
			})
			b.Run("apply", func(b *testing.B) {
				upload := &Commit{Add: agedRefs(0)[:1]}
				for b.Loop() {
					v.Apply(upload)
				}
			})
		})
	}
}
