package importer

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
)

var baseTime = time.Date(2025, 6, 15, 0, 0, 0, 0, time.UTC)

func testULID(n int) ulid.ULID { return ulid.ULID{6: byte(n)} }

// testBlock returns TSDB block n, covering [from, to) in hours since baseTime. It is 1000 bytes in size and was
// compacted from the blocks numbered in sources, if any.
func testBlock(n, from, to int, sources ...int) *sourceBlock {
	b := &sourceBlock{Meta: &bucket.Meta{BlockMeta: tsdb.BlockMeta{
		ULID:    testULID(n),
		Version: 1,
		MinTime: baseTime.Add(time.Duration(from) * time.Hour).UnixMilli(),
		MaxTime: baseTime.Add(time.Duration(to) * time.Hour).UnixMilli(),
	}}, bytes: 1000}
	for _, s := range sources {
		b.Compaction.Sources = append(b.Compaction.Sources, testULID(s))
	}
	if len(sources) == 0 {
		b.Compaction.Sources = []ulid.ULID{b.ULID}
	}
	return b
}

func (b *sourceBlock) with(modify func(*sourceBlock)) *sourceBlock {
	modify(b)
	return b
}

// shard marks a block as one of Mimir's compactor shards. It round-trips the metadata through bucket.ParseMeta, which
// gives each shard its own source IDs.
func shard(name string) func(*sourceBlock) {
	return func(b *sourceBlock) {
		b.Thanos.Labels = map[string]string{bucket.ShardLabel: name, "__org_id__": "x"}
		data, err := json.Marshal(b.Meta)
		if err != nil {
			panic(err)
		}
		b.Meta, err = bucket.ParseMeta(data)
		if err != nil {
			panic(err)
		}
	}
}

func noFingerprint(*sourceBlock, block.TimeRange) string { return "" }

func markCorrupt(b *sourceBlock) { b.skip = skipCorrupt }

func markDownsampled(b *sourceBlock) { b.Thanos.Downsample.Resolution = 300_000 }

func markHourly(b *sourceBlock) { b.Thanos.Downsample.Resolution = 3_600_000 }

func sentBy(cluster, replica string) func(*sourceBlock) {
	return func(b *sourceBlock) { b.Thanos.Labels = map[string]string{"cluster": cluster, "replica": replica} }
}

func testPlanner(existing []*block.Manifest, now time.Time) planner {
	return planner{
		within: block.TimeRange{From: math.MinInt64, To: math.MaxInt64}, replicaLabels: []string{"replica"},
		existing: existing, fingerprint: noFingerprint, now: now,
	}
}

// format renders each day as, for example, "15: 1 2 of 3": June 15 is built from blocks 1 and 2, which have 3
// compaction sources in total. The skipped days and blocks follow.
func (p *plan) format() string {
	numbers := func(blocks []*sourceBlock) string {
		var all []string
		for _, b := range blocks {
			all = append(all, fmt.Sprint(b.ULID[6]))
		}
		slices.Sort(all)
		return strings.Join(all, " ")
	}
	var lines []string
	for _, d := range p.days {
		line := fmt.Sprintf("%s: %s", cliutil.Day(d.from)[8:], numbers(d.blocks))
		if d.downsampled {
			lines = append(lines, line+" downsampled")
		} else {
			lines = append(lines, fmt.Sprintf("%s of %d", line, len(d.sources)))
		}
	}
	for _, from := range p.tooRecent {
		lines = append(lines, cliutil.Day(from)[8:]+": too recent")
	}
	if p.existingDays > 0 {
		lines = append(lines, fmt.Sprintf("existing: %d", p.existingDays))
	}
	for reason, blocks := range p.skipped {
		lines = append(lines, fmt.Sprintf("%s: %s", reason, numbers(blocks)))
	}
	slices.Sort(lines[len(p.days):])
	return strings.Join(lines, "; ")
}

func TestPlan(t *testing.T) {
	// existing returns an imported daily block, day days after baseTime, built from the numbered TSDB blocks.
	existing := func(day int, sources ...int) *block.Manifest {
		from := baseTime.AddDate(0, 0, day)
		m := &block.Manifest{From: from.UnixMilli(), To: from.UnixMilli() + dayMillis}
		for _, s := range sources {
			m.Sources = append(m.Sources, block.ImportSources([]ulid.ULID{testULID(s)}, "", baseTime)...)
		}
		return m
	}
	for name, c := range map[string]struct {
		blocks   []*sourceBlock
		existing []*block.Manifest
		nowHours int // Current time since baseTime; 0 means a year later.
		want     string
	}{
		"single day": {blocks: []*sourceBlock{testBlock(1, 0, 2), testBlock(2, 2, 4)}, want: "15: 1 2 of 2"},
		"multi-day block": {
			blocks: []*sourceBlock{testBlock(1, 12, 60, 5, 6, 7)},
			want:   "17: 1 of 3; 16: 1 of 3; 15: 1 of 3",
		},
		"block ends at midnight": {blocks: []*sourceBlock{testBlock(1, 0, 24)}, want: "15: 1 of 1"},
		"zero-length block":      {blocks: []*sourceBlock{testBlock(1, 24, 24)}, want: "16: 1 of 1"},
		"overlapping blocks": {
			blocks: []*sourceBlock{testBlock(1, 0, 30), testBlock(2, 20, 48)},
			want:   "16: 1 2 of 2; 15: 1 2 of 2",
		},
		// 30,000 days before baseTime is April 27, 1943.
		"before 1970": {blocks: []*sourceBlock{testBlock(1, -24*30000, -24*30000+2)}, want: "27: 1 of 1"},
		// A day must have ended at least minDayAge (3h) ago, which June 15 has at hour 27.
		"day too recent": {
			blocks: []*sourceBlock{testBlock(1, 0, 48)}, nowHours: 26,
			want: "15: too recent; 16: too recent",
		},
		"day just old enough": {
			blocks: []*sourceBlock{testBlock(1, 0, 48)}, nowHours: 27,
			want: "15: 1 of 1; 16: too recent",
		},
		"superseded blocks": {
			blocks: []*sourceBlock{testBlock(1, 0, 2), testBlock(2, 2, 4), testBlock(3, 0, 4, 1, 2)},
			want:   "15: 3 of 2; superseded: 1 2",
		},
		"duplicate compaction": {
			blocks: []*sourceBlock{testBlock(3, 0, 4, 1, 2), testBlock(4, 0, 4, 1, 2)},
			want:   "15: 3 of 2; superseded: 4",
		},
		"compacted block is corrupt": {
			blocks: []*sourceBlock{testBlock(1, 0, 2), testBlock(2, 2, 4), testBlock(3, 0, 4, 1, 2).with(markCorrupt)},
			want:   "15: 1 2 of 2; corrupt: 3",
		},
		"raw block has been downsampled": {
			blocks: []*sourceBlock{testBlock(1, 0, 24, 8, 9), testBlock(3, 0, 24, 8, 9).with(markDownsampled)},
			want:   "15: 1 of 2",
		},
		"raw blocks cover only a part of the day": {
			blocks: []*sourceBlock{testBlock(1, 0, 2), testBlock(3, 0, 4, 1, 2).with(markDownsampled)},
			want:   "15: 1 of 1; 15: 3 downsampled",
		},
		"5m blocks are preferred to 1h blocks": {
			blocks: []*sourceBlock{testBlock(3, 24, 48, 2).with(markDownsampled), testBlock(4, 0, 48, 1, 2).with(markHourly)},
			want:   "16: 3 downsampled; 15: 4 downsampled",
		},
		"only another cluster has raw blocks": {
			blocks: []*sourceBlock{
				testBlock(1, 0, 24).with(sentBy("us", "a")), testBlock(2, 0, 24, 1).with(sentBy("us", "a")).with(markHourly),
				testBlock(3, 0, 24).with(sentBy("eu", "a")).with(markDownsampled),
			},
			want: "15: 1 of 1; 15: 3 downsampled",
		},
		"only the other replica has raw blocks": {
			blocks: []*sourceBlock{
				testBlock(1, 0, 24).with(sentBy("eu", "a")), testBlock(2, 0, 24, 1).with(sentBy("eu", "a")).with(markHourly),
				testBlock(3, 0, 24).with(sentBy("eu", "b")).with(markHourly),
			},
			want: "15: 1 of 1; 15: 2 3 downsampled",
		},
		"raw block is corrupt": {
			blocks: []*sourceBlock{testBlock(1, 0, 24).with(markCorrupt), testBlock(3, 0, 24, 1).with(markDownsampled)},
			want:   "15: 3 downsampled; corrupt: 1",
		},
		"same sources with other series": {
			blocks: []*sourceBlock{
				testBlock(3, 0, 4, 1, 2), testBlock(4, 0, 4, 1, 2).with(func(b *sourceBlock) { b.Stats.NumSeries = 7 }),
			},
			want: "15: 3 4 of 2",
		},
		// Each shard gets its own IDs for sources 1 and 2 (see shard), so there are four, and neither block supersedes
		// the other.
		"shards have the same sources": {
			blocks: []*sourceBlock{
				testBlock(3, 0, 4, 1, 2).with(shard("1_of_2")), testBlock(4, 0, 4, 1, 2).with(shard("2_of_2")),
			},
			want: "15: 3 4 of 4",
		},
		// June 15 has block 1 already. Source 9, which is not part of this import, is no reason to import it again.
		"already imported": {
			blocks:   []*sourceBlock{testBlock(1, 0, 2), testBlock(2, 24, 26)},
			existing: []*block.Manifest{existing(0, 1, 9)},
			want:     "16: 2 of 1; existing: 1",
		},
		"imported day is missing a source": {
			blocks:   []*sourceBlock{testBlock(1, 0, 2), testBlock(2, 2, 4)},
			existing: []*block.Manifest{existing(0, 1)},
			want:     "15: 2 of 1",
		},
		// Both blocks have source 1, but with different external labels, neither supersedes the other.
		"copies with different labels": {
			blocks: []*sourceBlock{testBlock(1, 0, 2), testBlock(2, 0, 2, 1).with(func(b *sourceBlock) {
				b.Thanos.Labels = map[string]string{"cluster": "eu"}
			})},
			want: "15: 1 2 of 1",
		},
	} {
		t.Run(name, func(t *testing.T) {
			now := baseTime.AddDate(1, 0, 0)
			if c.nowHours > 0 {
				now = baseTime.Add(time.Duration(c.nowHours) * time.Hour)
			}
			p := testPlanner(c.existing, now).plan(c.blocks)
			if got := p.format(); got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

// The peak is the size of the downloaded blocks plus the estimated output of the days in progress.
func TestPeakDiskUsage(t *testing.T) {
	// Each block has 1000 bytes. The first two days each get 1500 bytes of input: half of block 1 and one other block.
	blocks := []*sourceBlock{testBlock(1, 0, 48), testBlock(2, 0, 24), testBlock(3, 24, 48), testBlock(4, 72, 96)}
	p := testPlanner(nil, baseTime.AddDate(1, 0, 0)).plan(blocks)
	for _, c := range []struct {
		download          bool
		concurrency, want int
	}{
		{download: true, concurrency: 1, want: 2000 + 1500},
		{download: true, concurrency: 2, want: 3000 + 3000},
		{concurrency: 1, want: 1500},
		{concurrency: 2, want: 3000},
		{concurrency: 9, want: 4000},
	} {
		if got := p.peakDiskUsage(c.download, c.concurrency); got != int64(c.want) {
			t.Errorf("peakDiskUsage(%t, %d) = %d, want %d", c.download, c.concurrency, got, c.want)
		}
	}
}
