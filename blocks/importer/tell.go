package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/varvedb/varve/pkg/bucket"
	tell "github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

func (im *importing) tell(format string, args ...any) { fmt.Fprintf(im.Out, format+"\n", args...) }

func placeOf(b *bucket.Opened) string { return cmp.Or(b.Place, b.LocalDir) }

// tellPlan lists what an import would do.
func (im *importing) tellPlan() {
	bytes := int64(0)
	for _, d := range im.todo.days {
		im.tell("%s  %s, %s", tell.Day(d.from), tell.Many(len(d.blocks), "block"), tell.Bytes(d.bytes))
		bytes += d.bytes
	}
	im.tell("%s of %s, which have %s in blocks, would come to tenant %s of %s", tell.Many(len(im.todo.days), "day"),
		placeOf(im.Source), tell.Bytes(bytes), im.Tenant, placeOf(im.Bucket))
	room := im.todo.room(im.Source.LocalDir == "", im.AtOnce)
	im.tell("meanwhile up to %s would be needed in %s", tell.Bytes(room), im.Dir)
}

// tellDone says what an import has done.
func (im *importing) tellDone() {
	most, samples, bytes := 0, int64(0), int64(0)
	for _, m := range im.made {
		most, samples, bytes = max(most, m.Series), samples+m.Samples, bytes+m.Bytes()
	}
	im.tell("%s came to tenant %s of %s: %d samples, %s; up to %d label sets a day",
		tell.Many(len(im.made), "day"), im.Tenant, placeOf(im.Bucket), samples, tell.Bytes(bytes), most)
}

// tellRest says what is left out, and why.
func (im *importing) tellRest() {
	if im.there > 0 {
		im.tell("there already: %s", tell.Many(im.there, "day"))
	}
	if im.unread != nil {
		im.tell("not there, as it cannot be read: %v", im.unread)
	}
	for _, why := range slices.Sorted(maps.Keys(im.todo.leftOut)) {
		blocks := im.todo.leftOut[why]
		im.tell("left out: %s %s", tell.Many(len(blocks), "block"), why)
		for _, b := range blocks {
			if b.fault != nil {
				im.tell("  %s, %s to %s: %v", b.ULID, tell.Time(b.MinTime), tell.Time(b.MaxTime), b.fault)
			}
		}
	}
	if days := im.todo.coarse; len(days) > 0 {
		im.tell("left out: %s from %s to %s, of which there are only downsampled blocks", tell.Many(len(days), "day"),
			tell.Day(days[len(days)-1]), tell.Day(days[0]))
	}
	for _, err := range im.failed {
		im.tell("left out: %v", err)
	}
	for _, from := range im.todo.open {
		im.tell("left out: %s, which has not been over for %.0f hours: import it later", tell.Day(from), settled.Hours())
	}
	if hasLog(im.Source) {
		im.tell("left out: samples after %s, which are in Prometheus' write-ahead log and in no block yet",
			tell.Time(im.newest()))
	}
}

// newest returns the end of the newest block, Unix ms.
func (im *importing) newest() (end int64) {
	for _, b := range im.known {
		end = max(end, b.MaxTime)
	}
	return end
}

// faults returns an error if something was damaged.
func (im *importing) faults() error {
	if n := len(im.todo.leftOut[damaged]); n > 0 {
		return series.Errorf(series.Corrupt, "%s damaged and left out: see above", tell.Many(n, "block"))
	}
	if n := len(im.failed); n > 0 {
		return series.Errorf(series.Corrupt, "%s could not be written: see above", tell.Many(n, "day"))
	}
	return nil
}
