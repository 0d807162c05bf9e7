package state

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// observer is the member a1, which derives one state from another.
type observer struct {
	*State
	t   *testing.T
	cfg Config
}

func newObserver(t *testing.T) *observer {
	return &observer{State: Initial(3), t: t, cfg: Config{
		NodeName: "a1", ClusterID: "prod", Roles: gossip.Ingester | gossip.Querier, ReplicationFactor: 3,
		RestartTimeout: 10 * time.Minute, PropagationDelay: time.Minute, CreationGracePeriod: 10 * time.Minute,
	}}
}

// clusterAt returns an observation at a time after noon, with a fresh copy of the registry. The lines of cluster are
// separated by semicolons; see TestDataDriven.
func (o *observer) clusterAt(offset time.Duration, cluster string) Input {
	members, entries, _ := parseCluster(o.t, strings.ReplaceAll(cluster, "; ", "\n"))
	now := noon.Add(offset)
	return Input{Now: now, Gossip: members, Registry: entries, RegistryReadAt: now, StartedAt: noon}
}

func (o *observer) see(offset time.Duration, cluster string) *State {
	o.State = Next(o.State, o.cfg, o.clusterAt(offset, cluster))
	return o.State
}

func TestNeedsRegistryRead(t *testing.T) {
	const self = "ingesters a1; "
	for _, c := range []struct {
		name, before, after string
		want                bool
	}{
		{"no change", "ingesters a2", "ingesters a2", false},
		{"querier joins", "", "member q roles=querier", false},
		{"ingester starts", "", "ingesters a2 state=starting", false},
		{"ingester joins", "", "ingesters a2", true},
		{"ingester becomes active", "ingesters a2 state=starting", "ingesters a2", true},
		{"ingester leaves", "ingesters a2", "", true},
		{"data loss", "ingesters a2", "ingesters a2 data-loss", true},
		{"one failure", "ingesters a2", "ingesters a2 dead=0", false},
		{"zone fails", "ingesters b1", "ingesters b1 dead=0", true},
		{"partition ends", "ingesters a2 a3 dead=0", "ingesters a2 a3", true},
		{"bucket mismatch begins", "ingesters a2", "ingesters a2 cluster=other", true},
		{"bucket mismatch lasts", "ingesters a2 cluster=other", "ingesters a2 cluster=other", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := newObserver(t)
			before := o.see(0, self+c.before)
			require.Equal(t, c.want, o.see(time.Second, self+c.after).NeedsRegistryRead(before))
		})
	}
}

func TestBucketMismatchNeedsASecondRead(t *testing.T) {
	o := newObserver(t)
	require.NoError(t, o.see(0, "member b1").BucketErr)
	require.Error(t, o.see(time.Second, "member b1").BucketErr)
	require.NoError(t, o.see(2*time.Second, "ingesters b1").BucketErr)
}

func TestClockMayBeOffByHalfTheGracePeriod(t *testing.T) {
	o := newObserver(t)
	check := func(lag time.Duration) error {
		in := o.clusterAt(0, "")
		in.ClockLag = lag
		return Next(o.State, o.cfg, in).ClockErr
	}
	require.NoError(t, check(5*time.Minute))
	require.ErrorContains(t, check(6*time.Minute), "6m0s behind")
	require.ErrorContains(t, check(-6*time.Minute), "6m0s ahead of")
}

func TestAllowsMinimalReads(t *testing.T) {
	for _, c := range []struct {
		name, cluster string
		registryAge   time.Duration
		marker, want  bool
	}{
		{name: "healthy", cluster: "ingesters a1", registryAge: time.Minute - 1, want: true},
		{name: "one failure", cluster: "ingesters b1 dead=0", want: true},
		{name: "possible partition", cluster: "ingesters b1 c1 dead=0"},
		{name: "stale registry", cluster: "ingesters a1", registryAge: time.Minute},
		{name: "joining ingester", cluster: "ingesters a1 joining"},
		{name: "under-replication", cluster: "entry b1", marker: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := newObserver(t)
			in := o.clusterAt(0, c.cluster)
			in.Registry[0].UnderReplicated = c.marker
			require.Equal(t, c.want, Next(o.State, o.cfg, in).AllowsMinimalReads(o.cfg, noon.Add(c.registryAge)))
		})
	}
}

func TestPartitionedPeersMayHoldAnySlot(t *testing.T) {
	const cluster = "ingesters a1 a2; ingesters a3 a4 dead=0"
	for _, c := range []struct {
		name                  string
		duration, registryAge time.Duration
		want                  bool
	}{
		{"short partition", time.Minute, time.Minute + 1, false},
		{"recent registry", time.Minute + 1, time.Minute, false},
		{"neither", time.Minute + 1, time.Minute + 1, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := newObserver(t)
			in := o.clusterAt(c.duration, cluster)
			in.RegistryReadAt = in.Now.Add(-c.registryAge)
			s := Next(o.see(0, cluster), o.cfg, in)
			require.Equal(t, c.want, s.Replicas[3].Held == slots.All())
		})
	}
}

func TestSlotsAreHandedOver(t *testing.T) {
	const others = "ingesters b1 c1 a2; "
	o := newObserver(t)
	o.see(0, "ingesters b1 c1; ingesters a1 held=(1,2)")
	moved := o.see(time.Hour, others+"ingesters a1 held=(1,2)")
	require.Equal(t, []string{"b1", "c1", "a2"}, moved.OtherIngesters)
	require.NotEqual(t, slots.All(), moved.Owned["a1"])

	s := o.see(time.Hour+HandoverPeriod, others+"ingesters a1 held=(1,2)")
	require.Same(t, moved.Owners, s.Owners)
	require.Equal(t, slots.All(), s.IncomingSlots("a1"))
	require.Equal(t, noon, s.CompleteSince)

	s = o.see(2*time.Hour, others+"ingesters a1 held=1")
	require.Equal(t, moved.Owned["a1"], s.IncomingSlots("a1"))
	require.Equal(t, noon.Add(time.Hour+HandoverPeriod), s.CompleteSince)
}

func TestLifeOfADeadIngester(t *testing.T) {
	const cluster = "ingesters a1 b1 c1; ingesters a2 dead=0"
	o := newObserver(t)
	require.True(t, o.see(10*time.Second-1, cluster).Replicas[1].Suspect)
	require.True(t, o.see(10*time.Second, cluster).Replicas[1].Unreachable)
	require.Equal(t, noon.Add(15*time.Minute).UnixMilli(), o.Replicas[1].MissingUntil)

	// Its peer in the zone registers its slots 20 seconds before the restart timeout.
	require.NotEqual(t, slots.All(), o.see(10*time.Minute-20*time.Second, cluster).IncomingSlots("a1"))
	require.Equal(t, slots.All(), o.see(10*time.Minute-19*time.Second, cluster).IncomingSlots("a1"))
	require.Equal(t, slots.All(), o.see(10*time.Minute, cluster).IncomingSlots("a1"))
	require.Len(t, o.Candidates, 4)
	require.Len(t, o.see(10*time.Minute+1, cluster).Candidates, 3)

	require.False(t, o.see(3*time.Hour-1, cluster).HasDataLoss())
	require.True(t, o.see(3*time.Hour, cluster).HasDataLoss())
}

func TestRecoveryFromDataLoss(t *testing.T) {
	const survivor = "; ingesters b1 held=1"
	o := newObserver(t)
	o.cfg.ReplicationFactor = 2
	requireStatus := func(wantUploaded bool, want string) {
		t.Helper()
		require.True(t, o.HasDataLoss())
		uploaded, status := o.RecoveryStatus(&o.Replicas[0], o.cfg)
		require.Equal(t, wantUploaded, uploaded)
		require.Contains(t, status, want)
	}
	o.see(0, "ingesters a1 data-loss"+survivor)
	requireStatus(false, "will start shortly")
	o.see(0, "ingesters a1 data-loss lost=1 written=-48h"+survivor) // The entry describes an earlier loss.
	requireStatus(false, "will start shortly")

	o.see(0, "ingesters a1 data-loss held=1 lost=1"+survivor)
	requireStatus(false, "pending on b1")
	require.True(t, o.Losses[0].HasSurvivor(o.Entries))
	require.False(t, o.Losses[0].HasSurvivor(o.Entries[:1]))

	o.Entries[1].RecoveryUploads = map[string]int64{"a1": noon.UnixMilli()}
	requireStatus(true, "are complete")

	o.see(time.Hour, "ingesters a1"+survivor)
	require.False(t, o.HasDataLoss())
	require.Equal(t, noon.Add(time.Hour), o.CompleteSince, "the recovered samples are only in the bucket")
}

func TestLostRangeIsUnrecordedUntilAllTenantsHaveIt(t *testing.T) {
	o := newObserver(t)
	in := o.clusterAt(0, "entry record; ingesters a1 b1 lost=1")
	lost := series.LostRange{MaxTime: noon.UnixMilli()}
	in.Registry[0].LostRange = &series.LostRange{MaxTime: lost.MaxTime, Tenant: "a"}
	require.Equal(t, &lost, Next(o.State, o.cfg, in).UnrecordedRange)
	in.Registry[0].LostRange = &lost
	require.Nil(t, Next(o.State, o.cfg, in).UnrecordedRange)
}

// The local member is "m".
func TestWhatAMemberCountsAs(t *testing.T) {
	for _, c := range []struct {
		name, member              string
		peer, leavesLater, ruling bool
	}{
		{name: "self", member: "m state=leaving"},
		{name: "active", member: "z roles=(ingester,ruler)", peer: true, ruling: true},
		{name: "starting", member: "z roles=(ingester,ruler) state=starting", peer: true},
		{name: "dead", member: "z roles=(ingester,ruler) state=leaving dead=0"},
		{name: "leaving, earlier name", member: "a state=leaving", peer: true},
		{name: "leaving, later name", member: "z state=leaving", peer: true, leavesLater: true},
		{name: "leaving ruler", member: "z roles=ruler state=leaving", ruling: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			members, _, _ := parseCluster(t, "member "+c.member)
			require.Equal(t, c.peer, HasPeerIngester(members, "m"))
			require.Equal(t, c.leavesLater, CountLeavingAfter(members, "m") == 1)
			require.Equal(t, c.ruling, len(Rulers(members)) == 1)
		})
	}
}

func TestSkewedRulersAreTheLastResort(t *testing.T) {
	members, _, _ := parseCluster(t, "member a roles=ruler\nmember b roles=ruler")
	members.Members[0].Skewed = true
	require.Equal(t, slots.Rendezvous{"b"}, Rulers(members))
	members.Members[1].Skewed = true
	require.Equal(t, slots.Rendezvous{"a", "b"}, Rulers(members))
}

func TestFormatNames(t *testing.T) {
	require.Equal(t, "a, b, c, d, e", FormatNames(strings.Fields("a b c d e")))
	require.Equal(t, "a, b, c, d, e and 1 more", FormatNames(strings.Fields("a b c d e f")))
}

func TestRestartWithFewerSlots(t *testing.T) {
	o := newObserver(t)
	before := o.see(0, "ingesters a1 held=(1,2)")
	in := o.clusterAt(time.Hour, "ingesters a1 held=1")
	in.Gossip.Members[0].Process++
	after := Next(before, o.cfg, in)
	require.Equal(t, in.Now, after.CompleteSince)
	require.True(t, after.NeedsRegistryRead(before))
}
