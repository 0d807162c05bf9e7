package head_test

import (
	"fmt"
	"io/fs"
	"math"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// randomNames returns series whose labels sort on both sides of the metric name, and share strings in every role.
func randomNames(rng *rand.Rand) (names []seriesName) {
	value := func() string {
		if oneIn(rng, 4) { // These sizes are around those at which a length takes another byte.
			return fmt.Sprint(rng.IntN(10), strings.Repeat("x", pick(rng, 0, 126, 127, 16_382, 16_383, 70_000)))
		}
		return pick(rng, "a", "b", "ä", "pod", "float", "__name__", fmt.Sprint(rng.IntN(1000)))
	}
	for range 1 + rng.IntN(pick(rng, 3, 150)) {
		var before, after []string
		for _, name := range []string{"Hostname", "UUID", "__a"} {
			if oneIn(rng, 2) {
				before = append(before, name, pick(rng, "a", "b", value()))
			}
		}
		for _, name := range []string{"__replica__", "gpu", "pod", strings.Repeat("z", 200)} {
			if oneIn(rng, 2) {
				after = append(after, name, value())
			}
		}
		for range 1 + rng.IntN(4) {
			metric := pick(rng, "float", "steady", "histogram", "float_histogram", "mixed", value())
			names = append(names, named(append(append(before, "__name__", metric), after...)...))
		}
	}
	return names
}

// fillRandomly writes series of all types to a head, with late samples and several chunk files.
func fillRandomly(t *testing.T, rng *rand.Rand, h *head.Head) samples {
	written := samples{}
	var app head.Appender
	names := randomNames(rng)
	const rounds, width = 4, 2 * chunkRange
	for round := range int64(rounds) {
		app.Begin(t.Context(), h)
		for _, name := range names {
			isSteady := string(series.LabelBytes(name).Get("__name__")) == "steady"
			step := pick[int64](rng, 40, 700, width)
			if isSteady {
				step = pick[int64](rng, 20, 20, 20, 20, 25)
			}
			for at := round * width; at < (round+1)*width; at += step {
				p := point{name, at}
				if oneIn(rng, 200) {
					p.t = rng.Int64N(at + 1)
				}
				s := head.Sample{T: p.t, V: 7}
				if !isSteady {
					s = p.sample(0)
				}
				written[p] = contentOf(s)
				_, err := app.Append(app.GetOrCreate(series.LabelBytes(name)), &s)
				require.NoError(t, err)
			}
		}
		require.NoError(t, app.Commit())
		require.NoError(t, h.Checkpoint(t.Context(), round*width))
	}
	return written
}

// compactWithTSDB has Prometheus' compactor merge the blocks into a new one.
func compactWithTSDB(t *testing.T, blocks []*tsdb.Block) *tsdb.Block {
	opts := tsdb.LeveledCompactorOptions{MaxBlockChunkSegmentSize: testOptions().SegmentSize}
	compactor, err := tsdb.NewLeveledCompactorWithOptions(t.Context(), nil, nil, []int64{chunkRange}, nil, opts)
	require.NoError(t, err)
	var dirs []string
	for _, b := range blocks {
		dirs = append(dirs, b.Dir())
	}
	dir := t.TempDir()
	ids, err := compactor.Compact(dir, dirs, nil)
	require.NoError(t, err)
	b, err := tsdb.OpenBlock(nil, filepath.Join(dir, ids[0].String()), nil, nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, b.Close()) })
	return b
}

// requireSameBlock compares all files but meta.json, which has the ID of the block.
func requireSameBlock(t *testing.T, want, got *tsdb.Block) {
	read := func(b *tsdb.Block) map[string]string {
		files := map[string]string{}
		root := os.DirFS(b.Dir())
		require.NoError(t, fs.WalkDir(root, ".", func(path string, e fs.DirEntry, err error) error {
			if err != nil || e.IsDir() || path == "meta.json" {
				return err
			}
			content, err := fs.ReadFile(root, path)
			files[path] = string(content)
			return err
		}))
		return files
	}
	wantFiles, gotFiles := read(want), read(got)
	require.Equal(t, len(wantFiles), len(gotFiles))
	for path, content := range wantFiles {
		require.True(t, content == gotFiles[path], "%s differs", path)
	}
	require.Equal(t, want.Meta().Stats, got.Meta().Stats)
}

// cutRandomHead returns the blocks of the head that a seed stands for, and their samples.
func cutRandomHead(t *testing.T, seed uint64, maxBlockBytes int64) ([]*tsdb.Block, samples) {
	h := openHead(t, t.TempDir())
	t.Cleanup(func() { require.NoError(t, h.Close()) })
	written := fillRandomly(t, rand.New(rand.NewPCG(seed, 0)), h)
	opts := cutBefore(math.MaxInt64)
	opts.MaxBlockBytes = maxBlockBytes
	require.NoError(t, h.Cut(t.Context(), opts))
	return h.Blocks(), written
}

// TSDB's compactor copies the chunks of blocks that share no series, and writes the index anew with its own writer,
// which refuses series and chunk references that are out of order.
func TestBlocksAreThoseOfTSDB(t *testing.T) {
	t.Parallel()
	seeds := uint64(40)
	if testing.Short() {
		seeds = 2
	}
	for seed := range seeds {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			whole, written := cutRandomHead(t, seed, 0)
			require.Len(t, whole, 1)
			stored := samples{}
			require.NoError(t, stored.addBlock(whole[0]))
			require.NoError(t, stored.include(written))
			require.EqualValues(t, len(written), whole[0].Meta().Stats.NumSamples)
			requireSameBlock(t, compactWithTSDB(t, whole), whole[0])

			// A series is estimated at far more than 40 bytes, so no block has room for all.
			numSeries := int64(whole[0].Meta().Stats.NumSeries)
			parts, _ := cutRandomHead(t, seed, max(40*numSeries, whole[0].Size()/20))
			require.GreaterOrEqual(t, len(parts), int(min(numSeries, 2)))
			var inParts int64
			for _, part := range parts {
				inParts += int64(part.Meta().Stats.NumSeries)
			}
			require.Equal(t, numSeries, inParts)
			requireSameBlock(t, compactWithTSDB(t, parts[:1]), parts[0])
			requireSameBlock(t, compactWithTSDB(t, parts), whole[0])
		})
	}
}

func TestPromtoolAnalyzesBlocks(t *testing.T) {
	t.Parallel()
	const promtool = "../../.tools/promtool-2"
	if _, err := os.Stat(promtool); err != nil {
		require.Empty(t, os.Getenv("VARVE_TOOLS_REQUIRED"), "%s is missing: run make tools", promtool)
		t.Skip("promtool is missing: run make tools")
	}
	blocks, _ := cutRandomHead(t, 1, 0)
	meta := blocks[0].Meta()
	analyze := exec.CommandContext(t.Context(), promtool, "tsdb", "analyze", filepath.Dir(blocks[0].Dir()))
	out, err := analyze.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Contains(t, string(out), fmt.Sprintf("Series: %d\n", meta.Stats.NumSeries))
}
