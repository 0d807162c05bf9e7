package e2e

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// sender writes one sample per series in each request. Timestamps advance by one second per request.
type sender struct {
	t       *testing.T
	to      *node
	start   time.Time
	seconds int
}

// write sends the next sample of series [from, to). It returns the number of series rejected by the tenant's series
// limit, and the response body.
func (s *sender) write(from, to int) (rejected int, text string) {
	s.t.Helper()
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	s.seconds++
	for i := from; i < to; i++ {
		e.Series(series.FromStrings("__name__", "m", "pod", fmt.Sprintf("pod-%d", i)))
		e.Sample(0, s.start.Add(time.Duration(s.seconds)*time.Second).UnixMilli(), float64(i))
	}
	var code int
	waitFor(s.t, "the write stops returning 503", func() bool { // A slow machine may need retries.
		code, text = s.to.post(remotewrite.Protocol2, e.Snappy())
		return code != 503
	})
	if code == 204 {
		return 0, text
	}
	require.Equal(s.t, 400, code, text)
	n := regexp.MustCompile(`series_limit: (\d+)`).FindStringSubmatch(text)
	require.Len(s.t, n, 2, text)
	rejected, err := strconv.Atoi(n[1])
	require.NoError(s.t, err)
	return rejected, text
}

// The series limit applies to the whole cluster, however many ingesters there are. When an ingester joins, existing
// series and new series within the limit are still accepted, and new series above it are rejected.
func TestClusterSeriesLimit(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	for _, rf := range []int{1, 3} {
		t.Run(fmt.Sprintf("replication factor %d", rf), func(t *testing.T) {
			t.Parallel()
			const (
				limit = 20_000
				// grace is how long a new ingester may exceed the limit, because the series that it takes over from other
				// ingesters look new to it, but must not be rejected.
				grace = 15 * time.Second
				// Each ingester enforces its share, and series are not spread quite evenly, so the limit is approximate.
				tolerance = limit * 5 / 100
				fits      = limit - tolerance
			)
			c := newCluster(t,
				fmt.Sprint("--replication-factor=", rf),
				fmt.Sprint("--limits.max-global-series-per-tenant=", limit),
				fmt.Sprint("--limits.series-grace=", grace))
			distributor, querier := c.startDefault()
			s := &sender{t: t, to: distributor, start: time.Now().Add(-20 * time.Minute).Truncate(time.Second)}
			mustAccept := func(from, to int) {
				t.Helper()
				rejected, text := s.write(from, to)
				require.Zero(t, rejected, text)
			}
			// join adds an ingester. Existing series must be accepted throughout, including by their new owners.
			join := func(name string, ingesters int) {
				t.Helper()
				c.start(name, "ingester")
				for owns := 0; owns == 0; {
					mustAccept(0, fits)
					st, err := distributor.status()
					require.NoError(t, err)
					for _, m := range st.Members {
						if m.Name == name {
							owns = m.SlotsOwned
						}
					}
				}
				c.waitSettled(ingesters)
				for range 3 {
					mustAccept(0, fits)
				}
			}
			mustAccept(0, fits)
			join("ingester-3", 4)

			time.Sleep(grace + 2*time.Second)
			// That makes 2*limit series in all, of which about half must be rejected.
			rejected, text := s.write(fits, 2*limit)
			require.InDelta(t, limit, rejected, tolerance, text)
			require.Contains(t, text, "per-tenant series limit of 20000 exceeded (cluster-wide")
			require.Contains(t, text, `pod="pod-`)
			mustAccept(0, fits)

			// Adding an ingester must also work when the tenant is at its limit.
			join("ingester-4", 5)
			mustAccept(0, fits)
			at := s.start.Add(time.Duration(s.seconds) * time.Second)
			// Series i has the value i, so this counts the series [0, fits).
			got := querier.instant(fmt.Sprintf(`count(m < %d)`, fits), at)
			require.Equal(t, fmt.Sprintf(`"%d"`, fits), string(got[0].Value[1]))
		})
	}
}

// A tenant's rate limit is divided among the active distributors.
func TestClusterRateLimit(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--replication-factor=1", "--limits.ingestion-rate=100", "--limits.ingestion-burst-size=100")
	c.start("ingester-0", "ingester")
	first := c.start("distributor", "distributor")
	second := c.start("distributor-2", "distributor")
	c.waitSettled(1)
	for _, d := range []*node{first, second} {
		d.waitStatus("sees both distributors", func(s clusterStatus) bool {
			active := 0
			for _, m := range s.Members {
				if m.Roles == "distributor" && m.State == "active" {
					active++
				}
			}
			return active == 2
		})
	}
	s := &sender{t: t, to: first, start: time.Now().Add(-20 * time.Minute).Truncate(time.Second)}
	// A request may exceed the burst size. This one uses up about 100 seconds of the distributor's rate, in which even
	// empty requests are rejected with a message that names that rate.
	rejected, text := s.write(0, 5000)
	require.Zero(t, rejected, text)
	code, text := first.post(remotewrite.Protocol2, nil)
	require.Equal(t, 429, code, text)
	require.Contains(t, text, "ingestion rate limit of 100 samples/s (50 on this distributor)")
	s.to = second
	rejected, text = s.write(0, 5000)
	require.Zero(t, rejected, text)

	second.kill()
	waitFor(t, "the remaining distributor has the full rate", func() bool {
		code, text := first.post(remotewrite.Protocol2, nil)
		return code == 429 && strings.Contains(text, "ingestion rate limit of 100 samples/s, retry in")
	})
}
