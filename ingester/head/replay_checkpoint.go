package head

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// definitions are new label sets and series that have yet to enter the index.
type definitions struct {
	sets   []*labelSet
	series []*Series
}

func (d *definitions) link(x *seriesIndex) {
	for _, set := range d.sets {
		x.linkSet(set)
	}
	for _, s := range d.series {
		x.linkSeries(s)
	}
}

// checkpointCopy reads one copy of a checkpoint.
type checkpointCopy struct {
	path    string
	file    *os.File // Nil if it is missing.
	size    int64
	buf     []byte
	damaged bool
}

func (c *checkpointCopy) open(fs fileSystem) (err error) {
	c.file, err = fs.open(c.path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	c.size, err = c.file.Seek(0, io.SeekEnd)
	return err
}

// readFrame returns the payload of the frame at offset, or nil if it is damaged.
func (c *checkpointCopy) readFrame(fs fileSystem, offset int64) ([]byte, error) {
	if c.file == nil {
		return nil, nil
	}
	header, err := fs.readAt(c.file, make([]byte, frameHeaderSize), offset)
	if err != nil {
		return nil, err
	}
	size := frameSize(header)
	if offset+size > c.size {
		return nil, nil
	}
	c.buf = slices.Grow(c.buf[:0], int(size))
	frame, err := fs.readAt(c.file, c.buf[:size], offset)
	if err != nil {
		return nil, err
	}
	if payload, ok := parseFrame(frame); ok {
		return payload, nil
	}
	return nil, nil
}

// loadCheckpoint takes each frame from whichever copy has it intact. The copies are identical, so a frame has the same
// offset in both.
func (r *replayer) loadCheckpoint(ctx context.Context) error {
	fs := r.head.fs
	copies := []*checkpointCopy{
		{path: fs.path(r.checkpoint, kindCheckpoint)},
		{path: fs.path(r.checkpoint, kindCheckpointCopy)},
	}
	for _, c := range copies {
		err := c.open(fs)
		defer c.file.Close()
		if err != nil {
			return err
		}
	}
	if err := r.applyFrames(ctx, copies); err != nil {
		return err
	}
	for _, c := range copies {
		if !c.damaged {
			continue
		}
		// A crash between the two renames leaves one copy missing.
		if err := r.report(Damage{Path: c.path, Torn: c.file == nil, Lost: emptyRange()}); err != nil {
			return err
		}
	}
	return nil
}

// applyFrames decodes a checkpoint on one core, and builds the index on another.
func (r *replayer) applyFrames(ctx context.Context, copies []*checkpointCopy) error {
	const queuedFrames = 64 // Enough for either core to go on while the other helps the garbage collector.
	queue := make(chan *definitions, queuedFrames)
	var linker sync.WaitGroup
	linker.Go(func() {
		for d := range queue {
			d.link(r.head.index)
		}
	})
	defer linker.Wait()
	defer close(queue)

	for offset := int64(0); !r.complete; {
		if err := ctx.Err(); err != nil {
			return err
		}
		payload, err := readEitherCopy(r.head.fs, copies, offset)
		if err != nil {
			return err
		}
		r.unlinked = new(definitions)
		if err := r.applyEntries(payload); err != nil {
			return err
		}
		queue <- r.unlinked
		offset += frameHeaderSize + int64(len(payload))
	}
	r.unlinked = nil
	return nil
}

// readEitherCopy returns the payload of the frame at offset. It reads all copies, to mark those that are damaged.
func readEitherCopy(fs fileSystem, copies []*checkpointCopy, offset int64) ([]byte, error) {
	var intact []byte
	var readErr error
	for _, c := range copies {
		payload, err := c.readFrame(fs, offset)
		readErr = errors.Join(readErr, err)
		if payload == nil {
			c.damaged = true
		} else {
			intact = payload
		}
	}
	switch {
	case intact != nil:
		return intact, nil
	case readErr != nil: // A read error may be temporary, so the checkpoint is not given up.
		return nil, readErr
	default:
		return nil, fmt.Errorf("%w at offset %d", ErrUnrecoverable, offset)
	}
}

// restoreState restores the open chunk of a series, and what the series knows about its newest samples.
// s is not nil: only checkpoints have states, and checkpoint.write puts each after the definitions of its series, label
// set and metric.
func (r *replayer) restoreState(s *Series, state seriesState) error {
	if state.open.encoding == encFloatState {
		saved := Series{pace: state.pace}
		saved.setFloatState(state.open.data)
		if times := saved.floatTimes(); AlignDown(times.Max, r.head.opts.ChunkRange) <= times.Min {
			s.floats, s.buf = saved.floats, saved.buf
			r.app.added.add(buffered{times: times})
			state.open = chunk{}
		} else { // The chunk range has changed since the checkpoint, and now divides the chunk.
			state.open = saved.floatChunk(new([maxSteadyBytes]byte))
		}
	}
	if state.open.encoding != chunkenc.EncNone { // Appending the samples again restores the state of their encoder.
		r.it = state.open.decoder().Iterator(r.it)
		for typ := r.it.Next(); typ != chunkenc.ValNone; typ = r.it.Next() {
			sample := sampleAt(r.it, typ)
			if _, _, err := r.app.store(s, &sample); err != nil {
				return err
			}
		}
		if err := r.it.Err(); err != nil {
			return err
		}
	}
	// Restore the pace last. With pace.Last already set, store would take the samples above for late ones.
	s.pace = state.pace
	s.forgetSums(s.pace.Last)
	// The series' closed chunks up to this checkpoint are in chunk files.
	s.filed = r.checkpoint
	r.head.setStale(s, state.stale)
	return nil
}
