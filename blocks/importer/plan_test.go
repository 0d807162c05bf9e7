package importer

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/pkg/bucket"
	tell "github.com/varvedb/varve/pkg/cliutil"
)

// first is the midnight before all blocks of these tests.
var first = time.Date(2025, 6, 15, 0, 0, 0, 0, time.UTC)

func idOf(n int) ulid.ULID { return ulid.ULID{6: byte(n)} }

// a returns block number n, of some hours after first, that was made of others.
func a(n, from, to int, sources ...int) *block {
	b := &block{Meta: &bucket.Meta{BlockMeta: tsdb.BlockMeta{
		ULID:    idOf(n),
		Version: 1,
		MinTime: first.Add(time.Duration(from) * time.Hour).UnixMilli(),
		MaxTime: first.Add(time.Duration(to) * time.Hour).UnixMilli(),
	}}, bytes: 1000}
	for _, s := range sources {
		b.Compaction.Sources = append(b.Compaction.Sources, idOf(s))
	}
	if len(sources) == 0 {
		b.Compaction.Sources = []ulid.ULID{b.ULID}
	}
	return b
}

func (b *block) with(change func(*block)) *block {
	change(b)
	return b
}

func shard(name string) func(*block) {
	return func(b *block) {
		b.Thanos.Labels = map[string]string{bucket.ShardLabel: name, "__org_id__": "x"}
		document, err := json.Marshal(b.Meta)
		if err == nil {
			b.Meta, err = bucket.ParseMeta(document)
		}
		if err != nil {
			panic(err)
		}
	}
}

func coarse(b *block) { b.Thanos.Downsample.Resolution = 300_000 }

// text draws a plan: each day with its blocks, and the number of its sources.
func (p *plan) text() string {
	numbers := func(blocks []*block) string {
		var all []string
		for _, b := range blocks {
			all = append(all, fmt.Sprint(b.ULID[6]))
		}
		slices.Sort(all)
		return strings.Join(all, " ")
	}
	var lines []string
	for _, d := range p.days {
		line := fmt.Sprintf("%s: %s", tell.Day(d.from)[8:], numbers(d.blocks))
		lines = append(lines, fmt.Sprintf("%s of %d", line, len(d.sources)))
	}
	for _, from := range p.open {
		lines = append(lines, tell.Day(from)[8:]+": open")
	}
	for _, from := range p.coarse {
		lines = append(lines, tell.Day(from)[8:]+": coarse")
	}
	if p.there > 0 {
		lines = append(lines, fmt.Sprintf("there: %d", p.there))
	}
	for why, blocks := range p.leftOut {
		lines = append(lines, fmt.Sprintf("%.7s: %s", why, numbers(blocks)))
	}
	slices.Sort(lines[len(p.days):])
	return strings.Join(lines, "; ")
}

func TestPlan(t *testing.T) {
	written := func(day int, sources ...int) *days.Manifest {
		from := first.AddDate(0, 0, day)
		m := &days.Manifest{From: from.UnixMilli(), To: from.UnixMilli() + dayWidth}
		for _, s := range sources {
			m.Sources = append(m.Sources, idOf(s))
		}
		return m
	}
	for name, c := range map[string]struct {
		blocks  []*block
		written []*days.Manifest
		hours   int // after first; 0: much later
		want    string
	}{
		"blocks of a day": {blocks: []*block{a(1, 0, 2), a(2, 2, 4)}, want: "15: 1 2 of 2"},
		"a block of several days": {
			blocks: []*block{a(1, 12, 60, 5, 6, 7)},
			want:   "17: 1 of 3; 16: 1 of 3; 15: 1 of 3",
		},
		"a block that ends at midnight": {blocks: []*block{a(1, 0, 24)}, want: "15: 1 of 1"},
		"a block of one moment":         {blocks: []*block{a(1, 24, 24)}, want: "16: 1 of 1"},
		"blocks that overlap": {
			blocks: []*block{a(1, 0, 30), a(2, 20, 48)},
			want:   "16: 1 2 of 2; 15: 1 2 of 2",
		},
		"before 1970": {blocks: []*block{a(1, -24*30000, -24*30000+2)}, want: "27: 1 of 1"},
		"a day that is not over": {
			blocks: []*block{a(1, 0, 48)}, hours: 26,
			want: "15: open; 16: open",
		},
		"a day that has settled": {
			blocks: []*block{a(1, 0, 48)}, hours: 27,
			want: "15: 1 of 1; 16: open",
		},
		"what a larger one replaced": {
			blocks: []*block{a(1, 0, 2), a(2, 2, 4), a(3, 0, 4, 1, 2)},
			want:   "15: 3 of 2; replace: 1 2",
		},
		"the same was merged twice": {
			blocks: []*block{a(3, 0, 4, 1, 2), a(4, 0, 4, 1, 2)},
			want:   "15: 3 of 2; replace: 4",
		},
		"the larger one is damaged": {
			blocks: []*block{a(1, 0, 2), a(2, 2, 4), a(3, 0, 4, 1, 2).with(func(b *block) { b.without = damaged })},
			want:   "15: 1 2 of 2; damaged: 3",
		},
		"the larger one is downsampled": {
			blocks: []*block{a(1, 0, 2), a(3, 0, 4, 1, 2).with(coarse)},
			want:   "15: 1 of 1; downsam: 3",
		},
		"samples of the past are gone": {
			blocks: []*block{a(1, 24, 26), a(3, 0, 48).with(coarse)},
			want:   "16: 1 of 1; 15: coarse; downsam: 3",
		},
		"shards have the same sources": {
			blocks: []*block{a(3, 0, 4, 1, 2).with(shard("1_of_2")), a(4, 0, 4, 1, 2).with(shard("2_of_2"))},
			want:   "15: 3 4 of 4",
		},
		"a day that is there": {
			blocks:  []*block{a(1, 0, 2), a(2, 24, 26)},
			written: []*days.Manifest{written(0, 1, 9)},
			want:    "16: 2 of 1; there: 1",
		},
		"a day that lacks a block": {
			blocks:  []*block{a(1, 0, 2), a(2, 2, 4)},
			written: []*days.Manifest{written(0, 1)},
			want:    "15: 1 2 of 2",
		},
	} {
		now := first.AddDate(1, 0, 0)
		if c.hours > 0 {
			now = first.Add(time.Duration(c.hours) * time.Hour)
		}
		p := planOf(c.blocks, c.written, now)
		if got := p.text(); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

// The work folder has copies of the blocks that this day or a later one needs, and the files of the day.
func TestRoom(t *testing.T) {
	p := planOf([]*block{a(1, 0, 48), a(2, 0, 24), a(3, 24, 48), a(4, 72, 96)}, nil, first.AddDate(1, 0, 0))
	for _, c := range []struct {
		copies       bool
		atOnce, want int
	}{{true, 1, 2000 + 1500}, {true, 2, 3000 + 3000}, {false, 1, 1500}, {false, 2, 3000}, {false, 9, 4000}} {
		if got := p.room(c.copies, c.atOnce); got != int64(c.want) {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}
