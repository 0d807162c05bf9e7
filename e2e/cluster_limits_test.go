package e2e

import (
	"fmt"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// sender writes one sample of each of many series at a time.
type sender struct {
	t       *testing.T
	to      *node
	begin   time.Time
	seconds int
}

// write sends the next second of the series numbered from up to below to, and returns how many
// were refused for the tenant's limit, and the answer.
func (s *sender) write(from, to int) (refused int, text string) {
	s.t.Helper()
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	s.seconds++
	for i := from; i < to; i++ {
		e.Series(series.FromStrings("__name__", "m", "pod", fmt.Sprintf("pod-%d", i)))
		e.Sample(0, s.begin.Add(time.Duration(s.seconds)*time.Second).UnixMilli(), float64(i))
	}
	code, text := 503, ""
	waitFor(s.t, "the write is answered", func() bool { // where the machine is slow it is to be sent again
		code, text = s.to.post(remotewrite.Protocol2, e.Snappy())
		return code != 503
	})
	if code == 204 {
		return 0, text
	}
	require.Equal(s.t, 400, code, text)
	n := regexp.MustCompile(`series_limit: (\d+)`).FindStringSubmatch(text)
	require.Len(s.t, n, 2, text)
	refused, err := strconv.Atoi(n[1])
	require.NoError(s.t, err)
	return refused, text
}

// Case LM-01: a tenant's limit is for the whole cluster, however many ingesters there are. When one
// joins no known series is refused, and no new one below the limit; above it new ones are.
func TestClusterLimitsSeries(t *testing.T) {
	t.Parallel()
	for _, rf := range []int{1, 3} {
		t.Run(fmt.Sprintf("replication factor %d", rf), func(t *testing.T) {
			t.Parallel()
			if rf > 1 && testing.Short() {
				t.Skip("the other one is enough for a short run")
			}
			const (
				limit = 20_000
				grace = 15 * time.Second // for what moved
				// With four ingesters and series of no node an ingester is in doubt about 5 % of the whole
				// at RF=1; it is less if each owns more.
				tolerance = limit * 8 / 100
			)
			c := newCluster(t, fmt.Sprint("--replication-factor=", rf), fmt.Sprint("--limits.max-global-series-per-tenant=", limit), fmt.Sprint("--limits.series-grace=", grace))
			distributor, querier := c.usual()
			s := &sender{t: t, to: distributor, begin: time.Now().Add(-20 * time.Minute).Truncate(time.Second)}
			none := func(from, to int) {
				t.Helper()
				refused, text := s.write(from, to)
				require.Zero(t, refused, text)
			}
			// Known series go on while an ingester joins, and are then on their new owners, too.
			join := func(name string, ingesters int) {
				t.Helper()
				c.start(name, "ingester")
				for owns := 0; owns == 0; {
					none(0, limit*95/100)
					st, err := distributor.status()
					require.NoError(t, err)
					for _, m := range st.Members {
						if m.Name == name {
							owns = m.SlotsOwned
						}
					}
				}
				c.settled(ingesters)
				for range 3 {
					none(0, limit*95/100)
				}
			}
			none(0, limit*95/100)
			join("ingester-3", 4)
			none(0, limit)

			time.Sleep(grace + 2*time.Second)
			refused, text := s.write(limit, 2*limit)
			t.Logf("%d series were taken above the limit of %d; %s", limit-refused, limit, text)
			require.LessOrEqual(t, limit-refused, tolerance)
			require.Contains(t, text, "the tenant's limit is 20000 series in the cluster")
			require.Contains(t, text, `pod="pod-`)
			none(0, limit)

			// At its limit, too.
			join("ingester-4", 5)
			none(0, limit)
			at := s.begin.Add(time.Duration(s.seconds) * time.Second)
			got := querier.instant(fmt.Sprintf(`count(m < %d)`, limit), at)
			require.Equal(t, fmt.Sprintf(`"%d"`, limit), string(got[0].Value[1]))
		})
	}
}

// A tenant's rate is divided among the distributors that are there.
func TestClusterLimitsRate(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--replication-factor=1", "--limits.ingestion-rate=100", "--limits.ingestion-burst-size=100")
	c.start("ingester-0", "ingester")
	first, second := c.start("distributor", "distributor"), c.start("distributor-2", "distributor")
	c.settled(1)
	for _, d := range []*node{first, second} {
		waitFor(t, d.name+" knows the other one", func() bool {
			s, err := d.status()
			active := 0
			for _, m := range s.Members {
				if m.Roles == "distributor" && m.State == "active" {
					active++
				}
			}
			return err == nil && active == 2
		})
	}
	s := &sender{t: t, to: first, begin: time.Now().Add(-20 * time.Minute).Truncate(time.Second)}
	refused, text := s.write(0, 5000)
	require.Zero(t, refused, text)
	code, text := first.post(remotewrite.Protocol2, nil)
	require.Equal(t, 429, code, text)
	require.Contains(t, text, "its rate of 100 samples per second, of which this distributor has a share of 50, is used up")
	s.to = second
	refused, text = s.write(0, 5000)
	require.Zero(t, refused, text)

	second.kill()
	waitFor(t, "the other one has the whole rate", func() bool {
		code, text := first.post(remotewrite.Protocol2, nil)
		return code == 429 && regexp.MustCompile(`its rate of 100 samples per second is used up`).MatchString(text)
	})
}
