package head_test

import (
	"math"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
)

// stoppedHead is the directory of a closed head, and the samples that it must have.
type stoppedHead struct {
	t    *testing.T
	dir  string
	want samples
}

// run opens the head, commits a sample, calls then, and closes it. It returns whether Open has reported a loss.
func (s *stoppedHead) run(then ...func(*head.Head)) (lost bool) {
	opts := testOptions()
	opts.OnDamage = func(d head.Damage) error {
		lost = lost || !d.Lost.Empty()
		return nil
	}
	opts.Intercept = func(op, _ string, do func() error) error {
		if op == "sync" || op == "sync directory" { // They would only take time.
			return nil
		}
		return do()
	}
	h, err := head.Open(s.t.Context(), s.dir, opts)
	require.NoError(s.t, err)
	p := point{named("__name__", "power"), int64(len(s.want)) * chunkRange}
	require.NoError(s.t, write(h, p))
	s.want[p] = contentOf(p.sample(0))
	for _, f := range then {
		f(h)
	}
	require.NoError(s.t, h.Close())
	return lost
}

func (s *stoppedHead) checkpoint(h *head.Head) {
	require.NoError(s.t, h.Checkpoint(s.t.Context(), math.MaxInt64))
}

func (s *stoppedHead) requireAllSamples(h *head.Head) {
	got, err := readAndClose(h.View(head.AllTime()))
	require.NoError(s.t, err)
	require.Equal(s.t, s.want, got)
}

// writeJunk writes four bytes to a file of the head.
func (s *stoppedHead) writeJunk(name string) {
	path := filepath.Join(s.dir, head.Dir, name)
	require.NoError(s.t, os.MkdirAll(filepath.Dir(path), 0o777))
	require.NoError(s.t, os.WriteFile(path, []byte("junk"), 0o666))
}

// newStoppedHead returns a head with checkpoint 2, and the WALs 2 and 3.
func newStoppedHead(t *testing.T) *stoppedHead {
	s := &stoppedHead{t: t, dir: t.TempDir(), want: samples{}}
	s.run(s.checkpoint)
	s.run()
	return s
}

func TestStrayFilesCostNothing(t *testing.T) {
	names := []string{
		"7.checkpoint", "2.checkpoint", "7.wal", "00000003.checkpoint", "00000003.checkpoint/file", "00000003.continued",
		"00000003.continued/file", "00000003.wal/00000001", "00000003.wal/00000001/file", "00000004.committed/file",
		"00000004.wal/00000000", "4294967295.committed",
	}
	for _, kind := range []string{"checkpoint", "checkpoint-copy", "wal", "series", "committed", "continued", "chunks"} {
		names = append(names, "00000005."+kind)
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			s := newStoppedHead(t)
			s.writeJunk(name)
			for range 2 { // The head passes number 5.
				require.False(t, s.run(s.requireAllSamples), "a loss was reported")
			}
			require.False(t, s.run(s.checkpoint, s.requireAllSamples), "a loss was reported")
		})
	}
}

func TestStrayDirectoryIsKept(t *testing.T) {
	s := newStoppedHead(t)
	for range 2 {
		s.writeJunk("00000003.checkpoint/notes")
		s.run()
	}
	s.run(s.checkpoint)
	kept, err := filepath.Glob(filepath.Join(s.dir, head.Dir, "*", "notes"))
	require.NoError(t, err)
	require.Len(t, kept, 2)
}

// A real checkpoint can be so damaged that it looks like a stray file.
func TestCheckpointReplacedByJunk(t *testing.T) {
	// prepare returns a head whose checkpoint 5 is junk, and in which the files that match a pattern have escaped the
	// cleanup after that checkpoint.
	prepare := func(t *testing.T, pattern string) *stoppedHead {
		s := newStoppedHead(t)
		var before image
		s.run(func(*head.Head) { before = readImage(t, filepath.Join(s.dir, head.Dir)) }, s.checkpoint)
		after := readImage(t, s.dir)
		for path, content := range before {
			name, _ := filepath.Rel(filepath.Join(s.dir, head.Dir), path)
			matchesEntry, _ := filepath.Match(pattern, name)
			matchesSegment, _ := filepath.Match(pattern, filepath.Dir(name))
			if matchesEntry || matchesSegment {
				after[path] = content
			}
		}
		after.restore(t, s.dir)
		s.writeJunk("00000005.checkpoint")
		s.writeJunk("00000005.checkpoint-copy")
		return s
	}

	t.Run("nothing earlier is left", func(t *testing.T) {
		s := prepare(t, "none")
		_, err := head.Open(t.Context(), s.dir, testOptions())
		require.ErrorIs(t, err, head.ErrUnrecoverable)
	})
	t.Run("the previous checkpoint is left", func(t *testing.T) {
		require.True(t, prepare(t, "00000002.checkpoint*").run(), "no loss was reported")
	})
	t.Run("only a WAL in between is gone", func(t *testing.T) {
		require.True(t, prepare(t, "0000000[23].*").run(), "no loss was reported")
	})
	t.Run("everything earlier is left", func(t *testing.T) {
		s := prepare(t, "0*")
		require.False(t, s.run(s.requireAllSamples), "a loss was reported")
	})
}
