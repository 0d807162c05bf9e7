package block

import (
	"errors"
	"path"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The table "t" must hold each sample once, so blocks whose samples will also be in a deduplicated daily block get a
// prefix: those shorter than a day (a base range is 2h), and those with several HA replicas.
func TestFileDir(t *testing.T) {
	const hour = 3_600_000
	from := time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC).UnixMilli()
	replica := []string{"replica"}
	for _, c := range []struct {
		name string
		m    Manifest // From and To are in hours since from.
		want string
	}{
		{"raw day", Manifest{To: 24}, "resolution=raw/t/type=double/period=2026-12-01"},
		{
			"base range",
			Manifest{From: 2, To: 4, Labels: replica},
			"resolution=raw/uncompacted_t/type=double/period=2026-12-01",
		},
		{"HA replicas", Manifest{To: 24, Labels: replica}, "resolution=raw/replica_t/type=double/period=2026-12-01"},
		{
			"single replica",
			Manifest{To: 24, Labels: replica, SingleReplicaLabels: replica},
			"resolution=raw/t/type=double/period=2026-12-01",
		},
		{"5m day", Manifest{From: 24, To: 48, Resolution: 300_000}, "resolution=5m/t/type=double/period=2026-12-02"},
		{
			"month",
			Manifest{To: 31 * 24, Resolution: hour, Days: []*Manifest{{}}},
			"resolution=1h/t/type=double/period=2026-12",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := &c.m
			m.From = from + m.From*hour
			m.To = from + m.To*hour
			require.Equal(t, c.want, m.FileDir("t", "double", replica))

			_, err := m.Encode("a") // Assigns the name, for tenant a.
			require.NoError(t, err)
			file := path.Join(TenantPrefix("a"), c.want, "x.parquet")

			// A corrupt manifest cannot list its files, so they are recognized by their directory.
			corrupt := []*Manifest{CorruptManifest(m.Name(), m.TimeRange(), m.Resolution, errors.New("corrupt"))}
			require.True(t, MayBelongToCorrupt(corrupt, file), file)
			require.False(t, MayBelongToCorrupt(corrupt, path.Join(file, "../../period=2026-12-03/x.parquet")), file)
			require.False(t, MayBelongToCorrupt([]*Manifest{m}, file), file)
		})
	}
}
