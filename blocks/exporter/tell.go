package exporter

import (
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/days"
	"github.com/varvedb/varve/blocks/inventory"
	tell "github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// time returns what is exported in words.
func (e *exporting) time() string {
	text := "at any time"
	if e.From != math.MinInt64 {
		text = "from " + tell.Time(e.From)
	}
	if e.To != math.MaxInt64 {
		text += " to " + tell.Time(e.To)
	}
	return text
}

// has tells of what time there are samples.
func has(all []*days.Manifest) string {
	if len(all) == 0 {
		return ""
	}
	return fmt.Sprintf("; it has those from %s to %s", tell.Time(all[0].From), tell.Time(newest(all)))
}

func newest(all []*days.Manifest) (end int64) {
	for _, m := range all {
		end = max(end, m.To)
	}
	return end
}

// tell says what was done, and what is left out. It returns an error if something is damaged.
func (e *exporting) tell() error {
	say := func(format string, args ...any) { fmt.Fprintf(e.Out, format+"\n", args...) }
	say("%s of tenant %s: %d samples", tell.Many(e.done-e.there-len(e.failed), "day"), e.Tenant, e.samples)
	if e.there > 0 {
		say("there already: %s", tell.Many(e.there, "day"))
	}
	if len(e.merged) > 0 {
		say("HA twins are kept as one series of %s: %s", tell.Many(len(e.merged), "day"), strings.Join(e.merged, ", "))
	}
	for _, what := range e.to.rest() {
		say("left out: %s", what)
	}
	expired := slices.DeleteFunc(within(e.stock.Choose(inventory.Raw).Needed, e.From, e.To), (*days.Manifest).Whole)
	if len(expired) > 0 {
		say("left out: samples before %s that retention rules have deleted; windows are not exported",
			tell.Time(newest(expired)))
	}
	for _, b := range e.stock.Waiting() {
		if b.MinTime < e.To && b.MaxTime > e.From {
			say("left out: TSDB block %s, %s to %s, which no compactor has written as columns yet", b.ULID,
				tell.Time(b.MinTime), tell.Time(b.MaxTime))
		}
	}
	for id, err := range e.stock.Unreadable {
		say("left out: TSDB block %s: %v", id, err)
	}
	if end := newest(e.stock.Choose(inventory.Raw).Needed); end < min(e.To, e.Now().UnixMilli()) {
		say("the bucket has nothing after %s yet", tell.Time(end))
	}
	for _, m := range e.lost {
		say("left out: %s, which cannot be read", m.Name())
	}
	for _, err := range e.failed {
		say("left out: %v", err)
	}
	if n := len(e.lost) + len(e.failed); n > 0 {
		return series.Errorf(series.Corrupt, "%s could not be read: see above", tell.Many(n, "day"))
	}
	return nil
}
