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

// dataLossFile lists the time ranges in which a tenant may have lost samples, as JSON. Queries that overlap one return
// a warning until an operator deletes the file. It is only used without a cluster; see Options.OnDataLoss.
const dataLossFile = "data-loss.json"

// lossRange is an inclusive time range, in Unix ms, in which samples may have been lost.
type lossRange struct {
	MinTime int64 `json:"min_time"`
	MaxTime int64 `json:"max_time"`
}

func (l lossRange) overlaps(o lossRange) bool {
	return l.MinTime <= o.MaxTime && o.MinTime <= l.MaxTime
}

func (l lossRange) union(o lossRange) lossRange {
	return lossRange{min(l.MinTime, o.MinTime), max(l.MaxTime, o.MaxTime)}
}

// walLossRange returns the time range in which the faults in r may have lost samples. Samples are logged at most window
// ms out of order, so the lost ones lie within window of those logged just before and after a fault. If a series record
// was lost, so are all later samples of its series (they are orphaned), and the range extends to now. In-order
// samples lag by at most inOrderWindow.
func walLossRange(r walrepair.Report, inOrderWindow, window, now int64) lossRange {
	total := lossRange{math.MaxInt64, math.MinInt64}
	for _, f := range r.Faults {
		if !losesAckedData(f) {
			continue
		}
		from, to := cmp.Or(f.LastBefore, f.FirstAfter), f.FirstAfter
		if to == 0 || r.OrphanedSamples > 0 {
			to = now
		}
		lag := inOrderWindow
		if f.InWBL() || r.OrphanedSamples > 0 {
			lag = window // Otherwise the WBL still has the out-of-order samples.
		}
		total = total.union(lossRange{from - lag, to + window})
	}
	total.MaxTime = min(total.MaxTime, now)
	return total
}

// readLossRanges reads dataLossFile from dir. If the file is unreadable, it returns a range that covers all time.
func readLossRanges(dir string) []lossRange {
	content, err := os.ReadFile(filepath.Join(dir, dataLossFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	var ranges []lossRange
	if err != nil || json.Unmarshal(content, &ranges) != nil {
		return []lossRange{{0, math.MaxInt64}}
	}
	return ranges
}

// recordLoss adds l to dataLossFile, merging it with overlapping ranges.
func (t *tenantDB) recordLoss(l lossRange) error {
	var others []lossRange
	for _, o := range readLossRanges(t.dir) {
		if o.overlaps(l) {
			l = l.union(o)
		} else {
			others = append(others, o)
		}
	}
	content, err := json.Marshal(append(others, l))
	if err == nil {
		err = os.MkdirAll(t.dir, 0o777) // The directory may have been deleted.
	}
	if err == nil {
		err = disk.WriteFile(filepath.Join(t.dir, dataLossFile), content)
	}
	if err != nil {
		return fmt.Errorf("record data loss from %s to %s: %w", formatTime(l.MinTime), formatTime(l.MaxTime), err)
	}
	return nil
}

// persistedBefore returns the time before which all samples are in blocks, in Unix ms: the end of the newest local
// block minus the out-of-order window. It returns 0 if there are no blocks.
func (t *tenantDB) persistedBefore() (ms int64) {
	for _, name := range blockDirs(t.dir) {
		if _, to, ok := t.blockTimeRange(name); ok {
			ms = max(ms, to-t.ing.cfg.OutOfOrderTimeWindow.Milliseconds())
		}
	}
	return ms
}

// blockTimeRange reads a local block's time range, in Unix ms, from its meta.json.
func (t *tenantDB) blockTimeRange(block string) (from, to int64, ok bool) {
	data, err := os.ReadFile(filepath.Join(t.dir, block, bucket.MetaFile))
	if err != nil {
		return 0, 0, false
	}
	meta, err := bucket.ParseMeta(data)
	if err != nil {
		return 0, 0, false
	}
	return meta.MinTime, meta.MaxTime, true
}

// DataLossWarnings returns a warning for each recorded data loss of the tenant that overlaps [mint, maxt] (Unix ms).
func (i *Ingester) DataLossWarnings(tenant string, mint, maxt int64) (warnings annotations.Annotations) {
	t, err := i.tenant(tenant, false)
	if t == nil || err != nil {
		return nil
	}
	for _, l := range readLossRanges(t.dir) {
		if l.overlaps(lossRange{mint, maxt}) {
			warnings.Add(fmt.Errorf("samples from %s to %s may be missing due to data loss on the ingester's disk; "+
				"to dismiss this warning, delete %s from the tenant's directory",
				formatTime(l.MinTime), formatTime(l.MaxTime), dataLossFile))
		}
	}
	return warnings
}
