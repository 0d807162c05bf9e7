package ingester

import (
	"encoding/json"
	"path/filepath"
	"sync"
	"time"

	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// Tally counts samples and their time range, in Unix ms. The range is meaningless without samples.
type Tally struct {
	Samples int64 `json:"samples"`
	MinTime int64 `json:"minTime"`
	MaxTime int64 `json:"maxTime"`
}

func oneSampleAt(at int64) Tally { return Tally{Samples: 1, MinTime: at, MaxTime: at} }

// Add merges other into t.
func (t *Tally) Add(other Tally) {
	switch {
	case t.Samples == 0:
		*t = other
	case other.Samples > 0:
		t.Samples += other.Samples
		t.MinTime = min(t.MinTime, other.MinTime)
		t.MaxTime = max(t.MaxTime, other.MaxTime)
	}
}

// TooOld describes samples that were rejected as too old. Senders do not retry such samples, so the rejections leave a
// hole that queries cannot see.
type TooOld struct {
	Tally
	LastRejected int64 `json:"lastRejected"` // Unix ms.
}

// tooOldExpiry is how long rejections are reported after the last one.
const tooOldExpiry = 7 * 24 * time.Hour

// asOf returns r, or the zero value if it has expired by now (Unix ms).
func (r *TooOld) asOf(now int64) TooOld {
	if now-r.LastRejected > tooOldExpiry.Milliseconds() {
		return TooOld{}
	}
	return *r
}

// tooOldFile keeps a tenant's TooOld across restarts.
const tooOldFile = "too-old.json"

type tooOldLog struct {
	mu      sync.Mutex
	current TooOld
	saved   TooOld // The contents of tooOldFile. Only load and save use it.
}

func (l *tooOldLog) get(now int64) TooOld {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.current.asOf(now)
}

func (l *tooOldLog) add(at, now int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.current = l.current.asOf(now)
	l.current.Add(oneSampleAt(at))
	l.current.LastRejected = now
}

// load reads tooOldFile. The file is only informational, so the tenant can do without it.
func (l *tooOldLog) load(dir *datadir.Tenant) {
	if _, err := disk.ReadJSON(filepath.Join(dir.Path, tooOldFile), &l.saved); err != nil {
		dir.Log.Error("record of the samples that were rejected as too old is unreadable", "err", err)
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.current = l.saved
}

// save logs and saves the rejections, if there are new ones. Calls must not overlap.
func (l *tooOldLog) save(dir *datadir.Tenant, now int64) {
	r := l.get(now)
	if r.Samples == 0 || r == l.saved {
		return
	}
	dir.Log.Warn("rejected samples as too old",
		"samples", r.Samples, "mint", series.FormatTime(r.MinTime), "maxt", series.FormatTime(r.MaxTime))
	data, _ := json.Marshal(r) // It cannot fail.
	if err := disk.WriteFile(filepath.Join(dir.Path, tooOldFile), data); err != nil {
		dir.Log.Warn("failed to save the range of rejected samples, will retry", "err", err)
		return
	}
	l.saved = r
}
