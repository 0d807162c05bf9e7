package bucket

import (
	"context"
	"fmt"

	"github.com/prometheus/prometheus/model/labels"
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
	ix, err := b.Index()
	if err != nil {
		return err
	}
	defer ix.Close()
	reader, err := b.Chunks()
	if err != nil {
		return err
	}
	defer reader.Close()
	name, value := index.AllPostingsKey()
	postings, err := ix.Postings(ctx, name, value)
	if err != nil {
		return err
	}
	builder := labels.NewScratchBuilder(0)
	var metas []chunks.Meta
	for postings.Next() {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := ix.Series(postings.At(), &builder, &metas); err != nil {
			return err
		}
		for _, m := range metas {
			if _, _, err := reader.ChunkOrIterable(m); err != nil {
				return err
			}
		}
	}
	return postings.Err()
}
