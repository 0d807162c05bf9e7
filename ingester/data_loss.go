package ingester

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path/filepath"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
)

// An ingester that is alone writes down of what time it has lost samples for good, and each answer about that time
// has a warning. In a cluster others have copies: see Options.Damaged.

// lossesFile has a tenant's losses, as JSON. Who deletes it ends the warnings.
const lossesFile = "losses.json"

// loss is a time, in Unix ms, of which samples may be lost.
type loss struct {
	From int64 `json:"from"`
	To   int64 `json:"to"`
}

func (l loss) touches(o loss) bool { return l.From <= o.To && o.From <= l.To }

func (l loss) and(o loss) loss { return loss{min(l.From, o.From), max(l.To, o.To)} }

// lossIn returns the time of what was lost in the logs. No sample is taken that is more than window (ms) older than the
// newest one, so the samples next to a hole bound what was in it.
func lossIn(r walrepair.Report, window, now int64) loss {
	all := loss{math.MaxInt64, math.MinInt64}
	for _, d := range r.Faults {
		if !acknowledged(d) {
			continue
		}
		from, to := cmp.Or(d.LastBefore, d.FirstAfter), d.FirstAfter
		if to == 0 || r.OrphanedSamples > 0 {
			to = now
		}
		all = all.and(loss{from - window, to + window})
	}
	all.To = min(all.To, now)
	return all
}

// losses returns what was lost of a tenant. If that cannot be read it may be anything.
func losses(dir string) []loss {
	content, err := os.ReadFile(filepath.Join(dir, lossesFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var all []loss
	if err != nil || json.Unmarshal(content, &all) != nil {
		return []loss{{0, math.MaxInt64}}
	}
	return all
}

// noteLoss writes down that samples are lost.
func (t *tenantDB) noteLoss(l loss) error {
	var others []loss
	for _, o := range losses(t.dir) {
		if o.touches(l) {
			l = l.and(o)
		} else {
			others = append(others, o)
		}
	}
	content, err := json.Marshal(append(others, l))
	if err == nil {
		err = os.MkdirAll(t.dir, 0o777) // it may have been deleted
	}
	if err == nil {
		err = disk.WriteFile(filepath.Join(t.dir, lossesFile), content)
	}
	if err != nil {
		return fmt.Errorf("write down that samples from %s to %s are lost: %w", formatTime(l.From), formatTime(l.To), err)
	}
	return nil
}

// loseDeleted tells of blocks that were deleted from the disk and are not in the bucket.
func (t *tenantDB) loseDeleted() error {
	if t.owner.damaged != nil {
		return t.owner.damaged()
	}
	var errs []error
	for _, b := range t.db.Blocks() {
		if _, err := os.Stat(b.Dir()); errors.Is(err, fs.ErrNotExist) && !t.visible(b.Meta().ULID) {
			errs = append(errs, t.noteLoss(loss{b.MinTime(), b.MaxTime()}))
		}
	}
	return errors.Join(errs...)
}

// inBlocksBefore returns the time (Unix ms) before which no samples are in the logs only: the end of the newest
// local block, less the window for late samples. 0 if there is none.
func (t *tenantDB) inBlocksBefore() (ms int64) {
	for _, name := range blockDirs(t.dir) {
		if _, to, ok := t.timeOf(name); ok {
			ms = max(ms, to-t.owner.cfg.OutOfOrderTimeWindow.Milliseconds())
		}
	}
	return ms
}

// timeOf returns the time of the samples in a local block, in Unix ms, if its meta.json can be read.
func (t *tenantDB) timeOf(block string) (from, to int64, ok bool) {
	text, err := os.ReadFile(filepath.Join(t.dir, block, bucket.MetaFile))
	if err != nil {
		return 0, 0, false
	}
	meta, err := bucket.ParseMeta(text)
	if err != nil {
		return 0, 0, false
	}
	return meta.MinTime, meta.MaxTime, true
}

// Losses returns a warning for each time between mint and maxt (Unix ms) of which samples of a tenant may be lost.
func (i *Ingester) DataLossWarnings(tenant string, mint, maxt int64) (warnings annotations.Annotations) {
	t, err := i.tenant(tenant, false)
	if t == nil || err != nil {
		return nil
	}
	for _, l := range losses(t.dir) {
		if l.touches(loss{mint, maxt}) {
			warnings.Add(fmt.Errorf("samples from %s to %s may be missing: this disk has lost some (%s)",
				formatTime(l.From), formatTime(l.To), lossesFile))
		}
	}
	return warnings
}
