package queriertest

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series/seriestest"
)

// Tenant is the tenant that holds the test data.
const Tenant = "fleet"

// Times and durations of the test data, in milliseconds.
const (
	Base = int64(1_760_047_200_000) // 22:00 UTC, two hours before a day boundary
	Hour = int64(3_600_000)
	Step = int64(30_000) // scrape interval
)

// TSDBOptions returns options for a TSDB that uses enc for floats and keeps all test data in its head.
func TSDBOptions(enc chunkenc.Encoding) *tsdb.Options {
	opts := tsdb.DefaultOptions()
	opts.IsolationDisabled = true // as in the ingester
	opts.FloatChunkEncoding = enc
	opts.EnableSTStorage = enc == chunkenc.EncXOR2
	opts.EnableHistogramSTEncoding = enc == chunkenc.EncXOR2
	opts.EnableExemplarStorage = true
	opts.MaxExemplars = 1000
	opts.MinBlockDuration = (1000 * time.Hour).Milliseconds()
	opts.MaxBlockDuration = opts.MinBlockDuration
	opts.RetentionDuration = 0
	opts.StripeSize = 64
	opts.HeadChunksWriteBufferSize = chunks.MinWriteBufferSize
	opts.BlockChunkQuerierFunc = skipBlocks // DB.ChunkQuerier reads only the head.
	return opts
}

// OpenDB opens a TSDB that is closed when the test ends.
func OpenDB(t testing.TB, enc chunkenc.Encoding) *tsdb.DB {
	t.Helper()
	db, err := tsdb.Open(t.TempDir(), slog.New(slog.DiscardHandler), nil, TSDBOptions(enc), nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

// Fill calls f with an appender for db and commits it.
func Fill(t testing.TB, db *tsdb.DB, f func(storage.AppenderV2)) {
	t.Helper()
	app := db.AppenderV2(context.Background())
	f(app)
	require.NoError(t, app.Commit())
}

var symbols = seriestest.NewSharedSymbolTable()

// Labels is like labels.FromStrings, which allocates a large symbol table on each call and is too slow for loops.
func Labels(pairs ...string) labels.Labels {
	b := labels.NewScratchBuilderWithSymbolTable(symbols, len(pairs)/2)
	for i := 0; i < len(pairs); i += 2 {
		b.Add(pairs[i], pairs[i+1])
	}
	b.Sort()
	return b.Labels()
}

// Gauge returns a function that appends the value 1 every Step in [from, to). pairs are label names and values.
func Gauge(name string, from, to int64, pairs ...string) func(storage.AppenderV2) {
	ls := Labels(append([]string{"__name__", name}, pairs...)...)
	return func(app storage.AppenderV2) {
		for at := from; at < to; at += Step {
			if _, err := app.Append(0, ls, 0, at, 1, nil, nil, storage.AppendV2Options{}); err != nil {
				panic(fmt.Sprintf("append %s at %d: %v", ls, at, err))
			}
		}
	}
}

// Sample returns a function that appends one sample: h if it is not nil, and v otherwise.
func Sample(at int64, v float64, h *histogram.Histogram, name string, pairs ...string) func(storage.AppenderV2) {
	return func(app storage.AppenderV2) {
		ls := Labels(append([]string{"__name__", name}, pairs...)...)
		if _, err := app.Append(0, ls, 0, at, v, h, nil, storage.AppendV2Options{}); err != nil {
			panic(fmt.Sprintf("append %s at %d: %v", ls, at, err))
		}
	}
}
