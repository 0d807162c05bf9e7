package state

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// TestDataDriven runs the files in testdata; pass -rewrite to update their expected output. Each command calls one
// function on the cluster described by its input lines:
//
//	member NAME [state=S] [roles=R] [dead=T] [started=T] [held=SLOTS] [owns=SLOTS] [fresh] [data-loss] [read-only]
//	entry NAME [cluster=ID] [written=T] [held=SLOTS] [lost=SLOTS] [lost-at=T] [joining] [has-compactor]
//	foreign NAME
//
// A member is known from gossip, and an entry from the registry in the bucket. A foreign ingester has been rejected
// because it uses another bucket.
//
// Times are offsets from noon and default to 0. Members are live, active ingesters by default. The restart timeout is
// 10 minutes, and the local member is "self" in cluster "prod".
func TestDataDriven(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		datadriven.RunTest(t, path, runCommand)
	})
}

func runCommand(t *testing.T, d *datadriven.TestData) string {
	s, entries, owned := parseCluster(t, d.Input)
	a := args{t, d}
	var out []string
	switch d.Cmd {
	case "candidates":
		for _, m := range candidates(s, entries, a.time("started"), a.time("now"), 10*time.Minute) {
			require.Equal(t, "z", m.Zone)
			require.Equal(t, "host-"+m.Name, m.Host)
			out = append(out, fmt.Sprintf("%s: down=%t", m.Name, m.Down))
		}
	case "replicas":
		for _, r := range findReplicas(s, entries, a.time("read"), owned, a.time("now")) {
			out = append(out, formatReplica(r))
		}
	case "check-bucket":
		if err := CheckBucket(s, entries, "self", "prod"); err != nil {
			return err.Error()
		}
		return "ok"
	default:
		d.Fatalf(t, "unknown command %q", d.Cmd)
	}
	return cmp.Or(strings.Join(out, "\n"), "none")
}

func parseCluster(t *testing.T, input string) (*gossip.Membership, []registry.Entry, map[string]slots.Set) {
	states := map[string]gossip.State{
		"": gossip.Active, "starting": gossip.Starting, "leaving": gossip.Leaving, "left": gossip.Left,
	}
	s := &gossip.Membership{}
	owned := map[string]slots.Set{}
	var entries []registry.Entry
	for line := range strings.Lines(input) {
		kind, fields, err := datadriven.ParseLine(line)
		require.NoError(t, err)
		name := fields[0].Key
		a := args{t, &datadriven.TestData{CmdArgs: fields[1:]}}
		switch kind {
		case "member":
			require.Contains(t, states, a.value("state"))
			m := ingesterMember(name, !a.HasArg("dead"), states[a.value("state")], a.time("dead"))
			m.Roles, err = gossip.ParseRole(cmp.Or(a.value("roles"), "ingester"))
			require.NoError(t, err)
			m.Started = a.time("started")
			m.Held = a.slots("held")
			owned[name] = a.slots("owns")
			m.FreshDisk = a.HasArg("fresh")
			m.DataLoss = a.HasArg("data-loss")
			m.ReadOnly = a.HasArg("read-only")
			s.Members = append(s.Members, m)
		case "foreign":
			s.Foreign = append(s.Foreign, name)
		case "entry":
			e := registry.Entry{
				Name: name, Zone: "z", Host: "host-" + name, Cluster: a.value("cluster"),
				Written: a.time("written"), Held: a.slots("held"), Joining: a.HasArg("joining"),
				HasCompactor: a.HasArg("has-compactor"),
			}
			if a.HasArg("lost") {
				e.Lost = a.slots("lost")
				e.LostAt = a.time("lost-at")
			}
			entries = append(entries, e)
		default:
			t.Fatalf("invalid input line %q", line)
		}
	}
	slices.SortFunc(s.Members, func(a, b gossip.Member) int { return cmp.Compare(a.Name, b.Name) })
	return s, entries, owned
}

// args reads optional key=value arguments.
type args struct {
	t *testing.T
	*datadriven.TestData
}

func (a args) value(key string) string {
	arg, _ := a.Arg(key)
	return strings.Join(arg.Vals, ",")
}

func (a args) time(key string) time.Time {
	offset, err := time.ParseDuration(cmp.Or(a.value(key), "0"))
	require.NoError(a.t, err)
	return noon.Add(offset)
}

func (a args) slots(key string) (set slots.Set) {
	if a.value(key) == "all" {
		return slots.All()
	}
	arg, _ := a.Arg(key)
	for _, v := range arg.Vals {
		n, err := strconv.Atoi(v)
		require.NoError(a.t, err)
		set.Add(slots.Slot(n))
	}
	return set
}

func formatSlots(set slots.Set) string {
	if set == slots.All() {
		return "all"
	}
	var list []slots.Slot
	for slot := range slots.Slot(slots.Count) {
		if set.Has(slot) {
			list = append(list, slot)
		}
	}
	return fmt.Sprint(list)
}

func formatReplica(r Replica) string {
	out := r.Name + ": held=" + formatSlots(r.Held)
	add := func(cond bool, field string) {
		if cond {
			out += " " + field
		}
	}
	add(r.reporting, "reporting")
	add(!r.reported.Empty(), "reported="+formatSlots(r.reported))
	add(!r.Lost.Empty(), "lost="+formatSlots(r.Lost))
	add(r.Unreachable, "unreachable")
	add(r.Suspect, "suspect")
	add(!r.since.IsZero(), "since="+r.since.Sub(noon).String())
	add(r.GRPC != "", "grpc="+r.GRPC)
	add(r.Reason != "", "("+r.Reason+")")
	return out
}
