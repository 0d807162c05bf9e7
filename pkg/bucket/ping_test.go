package bucket

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/loop"
)

const forever = 1000 * time.Hour

// delayedBucket answers Exists after a delay.
type delayedBucket struct {
	objstore.Bucket
	delay        func(name string) time.Duration
	calls, pings atomic.Int64
}

func (b *delayedBucket) Exists(ctx context.Context, name string) (bool, error) {
	if name == pingObject {
		b.pings.Add(1)
	} else {
		b.calls.Add(1)
	}
	return false, loop.Sleep(ctx, b.delay(name))
}

func newDelayedClient(t *testing.T, delay func(name string) time.Duration) (*Client, *delayedBucket) {
	b := &delayedBucket{Bucket: objstore.NewInMemBucket(), delay: delay}
	c := newClient(b, "")
	t.Cleanup(func() { require.NoError(t, c.Close()) })
	return c, b
}

func existsFast(t *testing.T, c *Client) error {
	_, err := c.Exists(FailFast(t.Context()), "a")
	return err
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
				require.ErrorIs(t, existsFast(t, c), ErrHanging)
			}
			require.EqualValues(t, 1, b.calls.Load(), "only the first call may wait for the bucket")
			require.True(t, c.Hanging())
			_, err := c.Exists(t.Context(), "a")
			require.ErrorContains(t, err, "no progress", "other calls wait as usual")

			time.Sleep(time.Hour)
			require.False(t, c.Hanging())
			require.NoError(t, existsFast(t, c))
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
			require.NoError(t, existsFast(t, c))
		})
	})
	t.Run("all requests are slow", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, _ := newDelayedClient(t, func(string) time.Duration { return 2 * minPingWait })
			require.ErrorIs(t, existsFast(t, c), ErrHanging)
			time.Sleep(pingTimeout)
			for range 10 {
				require.NoError(t, existsFast(t, c))
			}
		})
	})
	t.Run("a healthy bucket gets no pings", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, b := newDelayedClient(t, func(string) time.Duration { return pingAfter / 2 })
			require.NoError(t, existsFast(t, c))
			time.Sleep(time.Hour)
			require.Zero(t, b.pings.Load())
		})
	})
}
