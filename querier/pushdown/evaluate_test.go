package leaves

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/days"
)

// opened counts how often objects are opened.
type opened struct {
	inMemory
	n atomic.Int64
}

func (c *opened) At(ctx context.Context, name string, size int64) io.ReaderAt {
	c.n.Add(1)
	return c.inMemory.At(ctx, name, size)
}

// A query reads the labels of a day once, however little the reader keeps.
func TestLabelsAreReadOnce(t *testing.T) {
	const n = 3
	objects, all := fleet(t, 96, n)
	c := &opened{inMemory: objects}
	expr, err := parser.NewParser(parser.Options{}).ParseExpr("sum by (namespace, pod) (util)")
	check(t, err)
	o := Options{Grid: Grid{begin, begin + n*day, 60 * minute}, Lookback: 5 * minute}
	q := Question{Leaves: Find(&expr, o), Tenant: "t", Pieces: days.Wholes(all), MaxSamples: math.MaxInt64}
	results, _, err := Evaluate(t.Context(), days.NewReader(c, 1, nil), q)
	check(t, err)
	workers := int64(runtime.GOMAXPROCS(0))
	// The table, two labels, which several workers may read at one time, the file, and its samples.
	if most := n * (2 + 3*workers); c.n.Load() > most || len(results[0]) < 100 {
		t.Errorf("%d series took %d readings, want %d at most", len(results[0]), c.n.Load(), most)
	}
}

// flipped are objects of which a cache has one wrong bit, until it is told to forget them.
type flipped struct {
	inMemory
	name   string
	at     int
	forgot bool
}

func (f *flipped) At(ctx context.Context, name string, size int64) io.ReaderAt {
	if strings.HasSuffix(name, f.name) && !f.forgot {
		damaged := slices.Clone(f.inMemory[f.name])
		damaged[f.at] ^= 1 << (f.at % 8)
		return bytes.NewReader(damaged)
	}
	return f.inMemory.At(ctx, name, size)
}

func (f *flipped) Forget(string, int64) { f.forgot = true }

// Whatever bit a cache has wrong, the answer is right: what looks damaged is read once more.
func TestOneWrongBitIsReadAgain(t *testing.T) {
	objects, all := fleet(t, 2, 1)
	expr, err := parser.NewParser(parser.Options{}).ParseExpr("sum by (pod) (sum_over_time(util[1h]))")
	check(t, err)
	o := Options{Grid: Grid{begin, begin + day, 60 * minute}, Lookback: 5 * minute}
	q := Question{Leaves: Find(&expr, o), Tenant: "t", Pieces: days.Wholes(all), MaxSamples: math.MaxInt64}
	want, _, err := Evaluate(t.Context(), days.NewReader(objects, 1<<20, nil), q)
	check(t, err)
	for name, object := range objects {
		for i := 0; i < len(object); i += 1 + (len(object)-i)/100 { // most of the places are in the end
			f := &flipped{inMemory: objects, name: name, at: i}
			got, _, err := Evaluate(t.Context(), days.NewReader(f, 1<<20, nil), q)
			if err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
				t.Errorf("%s, byte %d of %d: got %.300v, %v", name, i, len(object), got, err)
			}
		}
	}
}
