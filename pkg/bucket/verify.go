package bucket

import (
	"context"
	"errors"
	"fmt"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
)

// VerifyTSDBBlock reads every series and chunk of b, which verifies their checksums.
func VerifyTSDBBlock(ctx context.Context, b *tsdb.Block) (err error) {
	// The index reader can panic on malformed input.
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("read index: %v", p)
		}
	}()
	reader, err := b.Chunks()
	if err != nil {
		return err
	}
	defer reader.Close()
	var metas []chunks.Meta
	return EachSeries(ctx, b, &metas, func(storage.SeriesRef, labels.Labels) error {
		for _, m := range metas {
			if _, _, err := reader.ChunkOrIterable(m); err != nil {
				return err
			}
		}
		return nil
	})
}

// IndexSource is a head, a range of a head, or a block.
type IndexSource interface {
	Index() (tsdb.IndexReader, error)
}

// EachSeries calls f for each series in src until f returns an error. If metas is not nil, it holds the series'
// chunks during the call.
func EachSeries(
	ctx context.Context, src IndexSource, metas *[]chunks.Meta, f func(ref storage.SeriesRef, ls labels.Labels) error,
) error {
	ix, err := src.Index()
	if err != nil {
		return err
	}
	defer ix.Close()
	name, value := index.AllPostingsKey()
	postings, err := ix.Postings(ctx, name, value)
	if err != nil {
		return err
	}
	var builder labels.ScratchBuilder
	symbols := labels.NewSymbolTable()
	for postings.Next() {
		err := ix.Series(postings.At(), &builder, metas)
		if errors.Is(err, storage.ErrNotFound) {
			continue // The series was just removed from the head.
		}
		if err != nil {
			return err
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		builder.SetSymbolTable(symbols) // A block has set its own, which would retain the labels until it is closed.
		if err := f(postings.At(), builder.Labels()); err != nil {
			return err
		}
	}
	return postings.Err()
}
