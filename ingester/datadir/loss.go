package datadir

import (
	"fmt"
	"path/filepath"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// ReportLoss reports that samples of the tenant are lost.
func (t *Tenant) ReportLoss(lost series.LostRange) error {
	lost.Tenant = t.Name
	return t.root.opts.OnDataLoss(lost)
}

// ReportDamage implements head.Options.OnDamage.
func (t *Tenant) ReportDamage(d head.Damage) error {
	log := t.Log.With("path", d.Path)
	if d.Bytes > 0 {
		log = log.With("unreadable_bytes", d.Bytes)
	}
	if !d.Lost.Empty() {
		entry, _ := t.Inventory()
		d.Lost = entry.bound(d.Lost, t.root.opts.Now().UnixMilli())
	}
	if d.Lost.Empty() {
		log.Warn("file of the head is missing, incomplete or corrupt, but no acknowledged samples are lost")
		t.root.countDamage(d)
		return nil
	}

	lost := series.LostRange{MinTime: d.Lost.Min, MaxTime: d.Lost.Max}
	log.Error("file of the head is missing, incomplete or corrupt, acknowledged samples may be lost", "range", lost)
	if err := t.ReportLoss(lost); err != nil {
		return fmt.Errorf("report damage to %s: %w", d.Path, err)
	}
	t.root.countDamage(d)
	return nil
}

// The values of the label "kind".
const (
	damageTorn    = "torn tail"
	damageCorrupt = "corruption"
)

func (d *Dir) countDamage(damage head.Damage) {
	kind := damageCorrupt
	if damage.Torn {
		kind = damageTorn
	}
	d.walCorruptions.WithLabelValues(kind).Inc()
	d.walLostBytes.WithLabelValues(kind).Add(float64(damage.Bytes))
}

// ReportLostHead reports the loss of the whole head.
func (t *Tenant) ReportLostHead() error {
	return t.ReportDamage(head.Damage{Path: filepath.Join(t.Path, head.Dir), Lost: head.AllTime()})
}
