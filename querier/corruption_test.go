package querier_test

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/pushdown"
)

// Wherever a bit of a file is another one, leaves have the same values, or an error.
func TestDamagedColumnsGiveNoOtherValues(t *testing.T) {
	s := serve(t, nil)
	s.writeDay(base, base+2*hour, s.Upload(func(app storage.AppenderV2) {
		for i := range int64(60) {
			for gpu := range 4 {
				for name, v := range map[string]float64{"energy_total": float64(int(i) * gpu), "ratio": 1 / float64(i+3)} {
					ls := labels.FromStrings("__name__", name, "gpu", fmt.Sprint(gpu), "node", fmt.Sprint("n", gpu%2))
					_, err := app.Append(0, ls, 0, base+i*120_000, v, nil, nil, storage.AppendV2Options{})
					if err != nil {
						t.Fatal(err)
					}
				}
			}
		}
	}))
	written, err := s.Store.Compacted(t.Context(), fleet, nil)
	if err != nil || len(written.Raw) != 1 {
		t.Fatalf("%d days, %v", len(written.Raw), err)
	}
	o := plan.Options{Steps: plan.Steps{Start: base, End: base + 2*hour, Step: 600_000}, Lookback: 300_000}
	evaluate := func() (values []string) {
		r := scan.NewReader(&s.Objects, 1<<20, nil)
		for _, text := range []string{"energy_total", `sum by (node) (rate(ratio{gpu!="3"}[20m]))`} {
			expr, err := corpusParser().ParseExpr(text)
			if err != nil {
				t.Fatal(err)
			}
			q := plan.Request{
				Scans:  plan.Find(&expr, o),
				Tenant: fleet, Ranges: scan.FullRanges(written.Raw), MaxSamples: math.MaxInt64,
			}
			found, _, err := pushdown.Evaluate(t.Context(), r, q)
			values = append(values, fmt.Sprint(found, err))
			if err != nil {
				values[len(values)-1] = ""
			}
		}
		return values
	}
	want := evaluate()
	if slices.Contains(want, "") {
		t.Fatal("there are no values to compare with")
	}
	for _, o := range append([]block.File{written.Raw[0].SeriesTable}, written.Raw[0].Data...) {
		name := filepath.Join(s.Bucket.LocalDir, block.TenantPrefix(fleet), o.Name)
		whole, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for i := 0; i < len(whole); i += 5 {
			damaged := slices.Clone(whole)
			damaged[i] ^= 1 << (i % 8)
			if err := os.WriteFile(name, damaged, 0o666); err != nil {
				t.Fatal(err)
			}
			for k, got := range evaluate() {
				if got != "" && got != want[k] {
					t.Errorf("%s, byte %d of %d: got %.300s", o.Name, i, len(whole), got)
				}
			}
		}
		if err := os.WriteFile(name, whole, 0o666); err != nil {
			t.Fatal(err)
		}
	}
}
