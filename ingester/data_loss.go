package ingester

import (
	"cmp"
	"math"
	"path/filepath"

	"github.com/varvedb/varve/ingester/walrepair"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// walLossRange returns the time range in which the faults in r may have lost samples. Samples are logged at most window
// ms out of order, so the lost ones lie within window of those logged just before and after a fault. If a series record
// was lost, so are all later samples of its series (they are orphaned), and the range extends to now. In-order
// samples lag by at most inOrderWindow.
func walLossRange(r walrepair.Report, inOrderWindow, window, now int64) series.LostRange {
	total := series.LostRange{From: math.MaxInt64, To: math.MinInt64}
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
		total.From = min(total.From, from-lag)
		total.To = max(total.To, to+window)
	}
	total.To = min(total.To, now)
	return total
}

// persistedBefore returns the time before which all samples are in blocks, in Unix ms: the end of the newest local
// block minus the out-of-order window. It returns 0 if there are no blocks.
func (t *tenantEnv) persistedBefore() (ms int64) {
	for _, name := range blockDirs(t.dir) {
		if meta, err := t.blockMeta(name); err == nil {
			ms = max(ms, meta.MaxTime-t.ing.cfg.OutOfOrderTimeWindow.Milliseconds())
		}
	}
	return ms
}

// inOrderBlocksEnd returns the time before which local blocks have replaced the in-order head, in Unix ms, or 0.
func (t *tenantEnv) inOrderBlocksEnd() (ms int64) {
	for _, name := range blockDirs(t.dir) {
		if m, err := t.blockMeta(name); err == nil && !m.Compaction.FromOutOfOrder() && !isEvictionBlock(&m.BlockMeta) {
			ms = max(ms, m.MaxTime)
		}
	}
	return ms
}

// blockMeta reads a local block's meta.json.
func (t *tenantEnv) blockMeta(block string) (*bucket.Meta, error) {
	return bucket.ReadMetaFile(filepath.Join(t.dir, block))
}
