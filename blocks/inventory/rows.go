package inventory

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Tenant summarizes a tenant's blocks.
type Tenant struct {
	Name    string    `json:"tenant"`
	From    time.Time `json:"from,omitzero"`
	To      time.Time `json:"to,omitzero"`
	Blocks  int       `json:"blocks"`
	Samples int64     `json:"samples"` // In live raw blocks. Each ingester's copy counts until they are merged.
	Bytes   int64     `json:"bytes"`   // Includes superseded blocks.
}

// Cells implements cliutil.Row.
func (t Tenant) Cells() [][2]string {
	return [][2]string{
		{"TENANT", t.Name},
		{"FROM", timeCell(t.From)},
		{"TO", timeCell(t.To)},
		{"BLOCKS", fmt.Sprint(t.Blocks)},
		{"SAMPLES", cliutil.Count(t.Samples)},
		{"BYTES", cliutil.Bytes(t.Bytes)},
	}
}

func timeCell(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.Format("2006-01-02 15:04")
}

func utcTime(ms int64) time.Time { return time.UnixMilli(ms).UTC() }

func (inv *Inventory) summary() Tenant {
	t := Tenant{Name: inv.tenant, Blocks: len(inv.Manifests)}
	last := int64(0)
	for _, m := range inv.Manifests {
		last = max(last, m.To)
		t.From, t.To = utcTime(inv.Manifests[0].From), utcTime(last)
		t.Bytes += m.Bytes()
	}
	for _, m := range inv.LiveSet(Raw).Live {
		t.Samples += m.Samples
	}
	return t
}

// Summaries returns a summary of every tenant in the bucket.
func Summaries(ctx context.Context, bkt objstore.BucketReader, progress *cliutil.Progress) ([]Tenant, error) {
	names, err := catalog.Tenants(ctx, bkt)
	if err != nil {
		return nil, err
	}
	rows := make([]Tenant, 0, len(names))
	for i, name := range names {
		progress.Show(fmt.Sprintf("%d of %d tenants%s; listing %s", i, len(names),
			progress.ETA(int64(i), int64(len(names))), name))
		inv, err := Load(ctx, bkt, name, nil)
		if err != nil {
			return nil, err
		}
		rows = append(rows, inv.summary())
	}
	return rows, nil
}

// Block is a row of the block listing.
type Block struct {
	Name           string    `json:"name"` // Manifest object name.
	From           time.Time `json:"from"`
	To             time.Time `json:"to"`
	Resolution     string    `json:"resolution"`
	Partial        bool      `json:"partial,omitempty"` // Some metrics are omitted on some days to save space.
	Series         int       `json:"series"`
	LabelSets      int       `json:"label_sets"` // Distinct label sets, ignoring the metric name.
	Samples        int64     `json:"samples"`
	Bytes          int64     `json:"bytes"`
	BytesPerSample float64   `json:"bytes_per_sample"`
	HAReplicas     string    `json:"ha_replicas"` // "none", "separate", "deduplicated", or "-" if unknown.
	State          string    `json:"state"`       // "live", "superseded" or "corrupt".
}

// Cells implements cliutil.Row.
func (b Block) Cells() [][2]string {
	if b.Partial {
		b.Resolution += " (partial)"
	}
	return [][2]string{
		{"FROM", timeCell(b.From)},
		{"TO", timeCell(b.To)},
		{"RESOLUTION", b.Resolution},
		{"SERIES", fmt.Sprint(b.Series)},
		{"LABEL SETS", fmt.Sprint(b.LabelSets)},
		{"SAMPLES", cliutil.Count(b.Samples)},
		{"BYTES", cliutil.Bytes(b.Bytes)},
		{"B/SAMPLE", perSampleCell(b.BytesPerSample)},
		{"HA REPLICAS", b.HAReplicas},
		{"STATE", b.State},
	}
}

// Blocks returns a row for each block, sorted by start time. replicaLabels are the tenant's HA replica labels.
func (inv *Inventory) Blocks(replicaLabels []string) []Block {
	rows := make([]Block, 0, len(inv.Manifests))
	states := inv.states(replicaLabels)
	for _, m := range inv.Manifests {
		rows = append(rows, Block{
			Name: m.Name(), From: utcTime(m.From), To: utcTime(m.To), Resolution: resolutionName(m),
			Series: m.Series, LabelSets: m.LabelSets, Samples: m.Samples, Bytes: m.Bytes(),
			Partial:        slices.ContainsFunc(m.SplitDays(), (*block.Manifest).Partial),
			BytesPerSample: perSample(m.Bytes(), m.Samples),
			HAReplicas:     haStatus(m, replicaLabels), State: states[m],
		})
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

func perSampleCell(bytes float64) string {
	if bytes == 0 {
		return "-"
	}
	return fmt.Sprintf("%.2f", bytes)
}

func haStatus(m *block.Manifest, replicaLabels []string) string {
	switch {
	case m.Err() != nil:
		return "-"
	case len(m.ReplicaLabels) > 0:
		return "deduplicated"
	case m.HasHAReplicas(replicaLabels):
		return "separate"
	}
	return "none"
}
