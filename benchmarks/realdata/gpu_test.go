package realdata

import (
	"encoding/csv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestExporterPages(t *testing.T) {
	pages, err := ExporterPages()
	require.NoError(t, err)
	require.Len(t, pages, 10)
	total := 0
	for _, page := range pages {
		first, last, samples := Bounds(page)
		require.Equal(t, time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli(), first)
		require.Equal(t, first, last)
		total += samples
	}
	// This pins the number of series in the embedded file, each of which has one sample.
	require.Equal(t, 493, total)
}

// XID 79 is NVIDIA's error code for a GPU that has fallen off the bus. The rows of IncidentsCSV (start, exclusive end,
// node) must cover exactly the samples with that code.
func TestIncidentsMatchXID79(t *testing.T) {
	type sample struct {
		node string
		t    int64
	}
	series, err := Load("dcgm-sparse")
	require.NoError(t, err)
	want, got := map[sample]bool{}, map[sample]bool{}
	for _, s := range series {
		for i, v := range s.Values {
			if v == 79 && s.Labels.Get("__name__") == "DCGM_FI_DEV_XID_ERRORS" {
				want[sample{s.Labels.Get("Hostname"), s.Times[i]}] = true
			}
		}
	}
	rows, err := csv.NewReader(strings.NewReader(IncidentsCSV)).ReadAll()
	require.NoError(t, err)
	require.Len(t, rows, 15) // a header and 14 incidents
	for _, row := range rows[1:] {
		at, err := time.Parse(time.RFC3339, row[0])
		require.NoError(t, err)
		// The dataset has a sample every 10 minutes. RFC 3339 times in one zone sort as strings.
		for ; at.Format(time.RFC3339) < row[1]; at = at.Add(10 * time.Minute) {
			got[sample{row[2], at.UnixMilli()}] = true
		}
	}
	require.Equal(t, want, got)
}
