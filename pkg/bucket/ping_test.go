package bucket

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/loop"
)

const forever = 1000 * time.Hour

// delayedBucket answers Get and Iter after a delay.
type delayedBucket struct {
	objstore.Bucket
	delay        func(name string) time.Duration
	calls, pings atomic.Int64
}

func (b *delayedBucket) wait(ctx context.Context, name string) error {
	if name == pingObject || name == pingDir {
		b.pings.Add(1)
	} else {
		b.calls.Add(1)
	}
	return loop.Sleep(ctx, b.delay(name))
}

func (b *delayedBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	if err := b.wait(ctx, name); err != nil {
		return nil, err
	}
	return io.NopCloser(strings.NewReader("x")), nil
}

func (b *delayedBucket) Iter(ctx context.Context, dir string, _ func(string) error, _ ...objstore.IterOption) error {
	return b.wait(ctx, dir)
}

func (b *delayedBucket) IterWithAttributes(
	ctx context.Context, dir string, _ func(objstore.IterObjectAttributes) error, _ ...objstore.IterOption,
) error {
	return b.wait(ctx, dir)
}

func newDelayedClient(t *testing.T, delay func(name string) time.Duration) (*Client, *delayedBucket) {
	b := &delayedBucket{Bucket: objstore.NewInMemBucket(), delay: delay}
	c := newClient(b, "")
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c, b
}

func readWith(ctx context.Context, c *Client) error {
	_, err := ReadObject(ctx, c, "a", MaxMetadataBytes)
	return err
}

func readFast(t *testing.T, c *Client) error { return readWith(FailFast(t.Context()), c) }

func TestLimitWait(t *testing.T) {
	for _, c := range []struct {
		name           string
		stall, latency time.Duration
		want           error
	}{
		{name: "short stall", stall: pingTimeout - time.Second},
		{name: "slow store", latency: pingTimeout - time.Second},
		{name: "lasting hang", stall: time.Hour, want: ErrHanging},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				end := time.Now().Add(c.stall)
				client, b := newDelayedClient(t, func(string) time.Duration { return max(time.Until(end), c.latency) })
				for range 10 {
					require.ErrorIs(t, readWith(LimitWait(t.Context()), client), c.want)
				}
				if c.want != nil {
					require.EqualValues(t, 1, b.calls.Load(), "only the first call may wait for the bucket")
				}
				time.Sleep(2 * time.Hour)
				require.NoError(t, readWith(LimitWait(t.Context()), client))
			})
		})
	}
}

func TestOnlyOneKindOfRequestHangs(t *testing.T) {
	for name, listingsHang := range map[string]bool{"listings": true, "reads": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c, _ := newDelayedClient(t, func(name string) time.Duration {
					if isListing := strings.HasSuffix(name, "/"); isListing == listingsHang {
						return forever
					}
					return 0
				})
				for range 2 {
					_, listErr := List(FailFast(t.Context()), c, "dir/")
					require.Equal(t, listingsHang, errors.Is(listErr, ErrHanging))
					require.Equal(t, !listingsHang, errors.Is(readFast(t, c), ErrHanging))
				}
			})
		})
	}
}

func TestFailFast(t *testing.T) {
	t.Run("the bucket hangs, and returns", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			end := time.Now().Add(time.Hour)
			c, b := newDelayedClient(t, func(string) time.Duration {
				if time.Now().Before(end) {
					return forever // Even after the end, as on a dead connection.
				}
				return 0
			})
			for range 100 {
				require.ErrorIs(t, readFast(t, c), ErrHanging)
			}
			require.EqualValues(t, 1, b.calls.Load(), "only the first call may wait for the bucket")
			require.True(t, c.Hanging())
			require.ErrorContains(t, readWith(t.Context(), c), "no progress", "other calls wait as usual")

			time.Sleep(time.Hour)
			require.False(t, c.Hanging())
			require.NoError(t, readFast(t, c))
		})
	})
	t.Run("one request is slow", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, _ := newDelayedClient(t, func(name string) time.Duration {
				if name == pingObject {
					return 0
				}
				return stallTimeout / 2
			})
			require.NoError(t, readFast(t, c))
		})
	})
	t.Run("all requests are slow", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, _ := newDelayedClient(t, func(string) time.Duration { return 2 * minPingWait })
			require.ErrorIs(t, readFast(t, c), ErrHanging)
			time.Sleep(pingTimeout)
			for range 10 {
				require.NoError(t, readFast(t, c))
			}
		})
	})
	t.Run("a healthy bucket gets no pings", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, b := newDelayedClient(t, func(string) time.Duration { return pingAfter / 2 })
			require.NoError(t, readFast(t, c))
			time.Sleep(time.Hour)
			require.Zero(t, b.pings.Load())
		})
	})
}
