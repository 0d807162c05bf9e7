package inventory

import (
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
)

// Tenant summarizes a tenant's blocks.
type Tenant struct {
	Name   string    `json:"tenant" column:"TENANT"`
	From   time.Time `json:"from,omitzero" column:"FROM"`
	To     time.Time `json:"to,omitzero" column:"TO"`
	Blocks int       `json:"blocks" column:"BLOCKS"`
	// Samples counts those in live raw blocks, with each ingester's copy until they are merged.
	Samples int64 `json:"samples" column:"SAMPLES"`
	Bytes   int64 `json:"bytes" column:"BYTES"` // Includes retired blocks.
}

func utcTime(ms int64) time.Time { return time.UnixMilli(ms).UTC() }

// Summary returns the row of the tenant.
func (inv *Inventory) Summary() Tenant {
	t := Tenant{Name: inv.tenant, Blocks: len(inv.Manifests)}
	last := int64(0)
	for _, m := range inv.Manifests {
		last = max(last, m.To)
		// Manifests is sorted by start time. Without any, From and To stay zero.
		t.From = utcTime(inv.Manifests[0].From)
		t.To = utcTime(last)
		t.Bytes += m.Bytes()
	}
	for _, m := range inv.blocksAt(Raw) {
		t.Samples += m.Samples
	}
	return t
}

// Block is a row of the block listing.
type Block struct {
	Name       string    `json:"name"` // Manifest object name.
	From       time.Time `json:"from" column:"FROM"`
	To         time.Time `json:"to" column:"TO"`
	Resolution string    `json:"resolution"`
	Detail     string    `json:"-" column:"RESOLUTION"` // Resolution and Partial.
	// Partial is set if the aggregates of some or all metrics are omitted on some days.
	Partial bool `json:"partial,omitempty"`
	Series  int  `json:"series" column:"SERIES"`
	// LabelSets counts distinct label sets, ignoring the metric name.
	LabelSets      int     `json:"label_sets" column:"LABEL SETS"`
	Samples        int64   `json:"samples" column:"SAMPLES"`
	Bytes          int64   `json:"bytes" column:"BYTES"`
	BytesPerSample float64 `json:"bytes_per_sample" column:"B/SAMPLE"`
	// HAReplicas is "none", "separate", "deduplicated", or "-" if unknown.
	HAReplicas string `json:"ha_replicas" column:"HA REPLICAS"`
	// State is "live", "disposable", "retired", "corrupt" or "unsupported".
	State string `json:"state" column:"STATE"`
}

// Blocks returns a row for each block, sorted by start time. replicaLabels are the tenant's HA replica labels.
func (inv *Inventory) Blocks(replicaLabels []string) []Block {
	rows := make([]Block, 0, len(inv.Manifests))
	states := inv.states()
	for _, m := range inv.Manifests {
		b := Block{
			Name: m.Name(), From: utcTime(m.From), To: utcTime(m.To), Resolution: resolutionName(m),
			Series: m.Series, LabelSets: m.LabelSets, Samples: m.Samples, Bytes: m.Bytes(),
			Partial:        slices.ContainsFunc(m.SplitDays(), (*block.Manifest).Partial),
			BytesPerSample: perSample(m.Bytes(), m.Samples),
			HAReplicas:     haStatus(m, replicaLabels), State: states[m.Name()],
		}
		b.Detail = b.Resolution
		switch {
		case m.OmitsAll() && len(m.Projections()) > 0:
			b.Detail = "projection"
		case m.OmitsAll():
			b.Detail += " (skipped)"
		case b.Partial:
			b.Detail += " (partial)"
		}
		rows = append(rows, b)
	}
	return rows
}

// perSample returns 0 if there are no samples.
func perSample(bytes, samples int64) float64 {
	if samples == 0 {
		return 0
	}
	return float64(bytes) / float64(samples)
}

func haStatus(m *block.Manifest, replicaLabels []string) string {
	switch {
	case m.Err() != nil:
		return "-"
	case m.HasRemovedReplicas():
		return "deduplicated"
	case m.HasHAReplicas(replicaLabels):
		return "separate"
	}
	return "none"
}
