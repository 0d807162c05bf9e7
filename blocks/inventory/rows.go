package inventory

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/days"
	tell "github.com/varvedb/varve/pkg/cliutil"
)

// Rows are what is listed, for people and for programs. Each has its cells in the order of the heads.

// TenantHeads are those of a list of Tenant.
var TenantHeads = []string{"TENANT", "FROM", "TO", "MANIFESTS", "SAMPLES", "BYTES", "WAITING BLOCKS"}

// Tenant is what a tenant has.
type Tenant struct {
	Name      string    `json:"tenant"`
	From      time.Time `json:"from,omitzero"`
	To        time.Time `json:"to,omitzero"`
	Manifests int       `json:"manifests"`
	Samples   int64     `json:"samples"` // that queries read; until copies are merged, each counts
	Bytes     int64     `json:"bytes"`   // of all manifests, those that were replaced included
	Waiting   int       `json:"waiting_blocks"`
}

// Cells returns the row for people.
func (t Tenant) Cells() []string {
	return []string{
		t.Name, timeCell(t.From), timeCell(t.To), fmt.Sprint(t.Manifests), tell.Count(t.Samples), tell.Bytes(t.Bytes),
		fmt.Sprint(t.Waiting),
	}
}

func timeCell(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.Format("2006-01-02 15:04")
}

func timeOf(ms int64) time.Time { return time.UnixMilli(ms).UTC() }

// Summary returns the row of a tenant.
func (s *Stock) Summary() Tenant {
	t := Tenant{Name: s.Tenant, Manifests: len(s.Written), Waiting: len(s.Waiting()) + len(s.Unreadable)}
	last := int64(0)
	for i, m := range s.Written {
		if i == 0 {
			t.From = timeOf(m.From)
		}
		last = max(last, m.To)
		t.To = timeOf(last)
		t.Bytes += m.Bytes()
	}
	for _, m := range s.Choose(Raw).Needed {
		t.Samples += m.Samples
	}
	return t
}

// Summaries returns the rows of all tenants.
func Summaries(ctx context.Context, bkt objstore.BucketReader, progress *tell.Progress) ([]Tenant, error) {
	names, err := Tenants(ctx, bkt)
	if err != nil {
		return nil, err
	}
	rows := make([]Tenant, 0, len(names))
	for i, name := range names {
		progress.Show(fmt.Sprintf("%d of %d tenants%s; lists %s", i, len(names),
			progress.Left(int64(i), int64(len(names))), name))
		s, err := Look(ctx, bkt, name, nil)
		if err != nil {
			return nil, err
		}
		rows = append(rows, s.Summary())
	}
	return rows, nil
}

// ManifestHeads are those of a list of Manifest.
var ManifestHeads = []string{"FROM", "TO", "LEVEL", "SERIES", "SAMPLES", "BYTES", "B/SAMPLE", "TWINS", "STATE"}

// Manifest is a day, or a part of one.
type Manifest struct {
	Name           string    `json:"name"` // of the object
	From           time.Time `json:"from"`
	To             time.Time `json:"to"`
	Level          string    `json:"level"`
	Series         int       `json:"series"` // label sets without the name of the metric
	Samples        int64     `json:"samples"`
	Bytes          int64     `json:"bytes"`
	BytesPerSample float64   `json:"bytes_per_sample"`
	Twins          string    `json:"twins"`
	State          string    `json:"state"`
}

// What may stand in Manifest.Twins: there are no HA twins, or each has its series, or each pair has one.
const (
	NoTwins     = "none"
	TwinsAsSent = "as sent"
	TwinsMerged = "merged"
)

// Cells returns the row for people.
func (m Manifest) Cells() []string {
	return []string{
		timeCell(m.From), timeCell(m.To), m.Level, fmt.Sprint(m.Series), tell.Count(m.Samples), tell.Bytes(m.Bytes),
		fmt.Sprintf("%.2f", m.BytesPerSample), m.Twins, m.State,
	}
}

// Manifests returns the rows of all manifests, by time. These labels tell HA twins apart.
func (s *Stock) Manifests(replicaLabels []string) []Manifest {
	rows := make([]Manifest, 0, len(s.Written))
	states := s.states(replicaLabels)
	for _, m := range s.Written {
		rows = append(rows, Manifest{
			Name: m.Name(), From: timeOf(m.From), To: timeOf(m.To), Level: levelOf(m),
			Series: m.Series, Samples: m.Samples, Bytes: m.Bytes(),
			BytesPerSample: perSample(m.Bytes(), m.Samples),
			Twins:          twinsOf(m, replicaLabels), State: states[m],
		})
	}
	return rows
}

func perSample(bytes, samples int64) float64 { return float64(bytes) / float64(max(1, samples)) }

func twinsOf(m *days.Manifest, replicaLabels []string) string {
	apart := func(name string) bool { return slices.Contains(m.Labels, name) && !slices.Contains(m.Unpaired, name) }
	switch {
	case m.Table.Name == "": // it cannot be read
		return "-"
	case len(m.ReplicaLabels) > 0:
		return TwinsMerged
	case slices.ContainsFunc(replicaLabels, apart):
		return TwinsAsSent
	}
	return NoTwins
}
