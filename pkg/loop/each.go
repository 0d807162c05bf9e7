package loop

import (
	"context"

	"golang.org/x/sync/errgroup"
)

// Each calls f with each item and its index, at most limit at a time. It returns the first error, which cancels the
// calls in progress and skips the rest.
func Each[T any](ctx context.Context, limit int, items []T, f func(ctx context.Context, i int, item T) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(limit)
	for i, item := range items {
		group.Go(func() error {
			if ctx.Err() != nil {
				return ctx.Err()
			}
			return f(ctx, i, item)
		})
	}
	return group.Wait()
}

// All is like Each for calls that do not affect one another, so it skips no item.
func All[T any](limit int, items []T, f func(i int, item T)) {
	_ = Each(context.Background(), limit, items, func(_ context.Context, i int, item T) error {
		f(i, item)
		return nil
	})
}
