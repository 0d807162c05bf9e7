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
//		[zone=Z] [alive-since=T]
//	entry NAME [cluster=ID] [written=T] [held=SLOTS] [lost=SLOTS] [lost-at=T] [joining] [has-compactor] [zone=Z]
//		[reservation]
//	ingesters NAME... [ARGS]
//	foreign NAME
//
// A member is known from gossip, and an entry from the registry in the bucket. A foreign ingester has been rejected
// because it uses another bucket. "ingesters" is short for a member and an entry for each name, with the same
// arguments. Their zone is the first letter of the name, and they have been up for a day.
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
		known := State{Gossip: s, Entries: entries}
		for _, m := range known.candidatesAt(a.time("now"), Config{RestartTimeout: 10 * time.Minute}, a.time("started")) {
			require.Equal(t, "z", m.Zone)
			require.Equal(t, "host-"+m.Name, m.Host)
			out = append(out, fmt.Sprintf("%s: down=%t", m.Name, m.Down))
		}
	case "owners":
		cfg := Config{NodeName: "a1", Roles: gossip.Ingester, ReplicationFactor: 3, RestartTimeout: 10 * time.Minute}
		d.MaybeScanArgs(t, "rf", &cfg.ReplicationFactor)
		in := Input{Now: noon, Gossip: s, Registry: entries, RegistryReadAt: a.time("read"), StartedAt: a.time("started")}
		out = formatOwners(Next(Initial(cfg.ReplicationFactor), cfg, in))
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
	for _, line := range expandIngesters(input) {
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
			m.Zone = a.zone()
			if m.Alive {
				m.Since = a.time("alive-since")
			}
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
				Name: name, Zone: a.zone(), Host: "host-" + name, Cluster: a.value("cluster"),
				Written: a.time("written"), Held: a.slots("held"), Joining: a.HasArg("joining"),
				HasCompactor: a.HasArg("has-compactor"),
			}
			if a.HasArg("reservation") {
				e.Name += registry.ReservationSuffix
				e.Reservation = true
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

// expandIngesters returns the lines of input, with each "ingesters" line replaced by what it is short for.
func expandIngesters(input string) (lines []string) {
	for line := range strings.Lines(input) {
		rest, ok := strings.CutPrefix(line, "ingesters ")
		if !ok {
			lines = append(lines, line)
			continue
		}
		fields := strings.Fields(rest)
		isName := func(field string) bool { return len(field) == 2 }
		given := strings.Join(slices.DeleteFunc(slices.Clone(fields), isName), " ")
		for _, name := range fields {
			if isName(name) {
				// Of two arguments with the same key, the first counts.
				tail := fmt.Sprintf("%s %s zone=%c started=-24h alive-since=-24h", name, given, name[0])
				lines = append(lines, "member "+tail, "entry "+tail)
			}
		}
	}
	return lines
}

// formatOwners lists the combinations of zones that the owners of a slot have, and what else concerns zones.
func formatOwners(s *State) []string {
	var combinations, down, add []string
	for slot := range slots.Slot(slots.Count) {
		var zones []string
		for _, i := range s.Owners.Of(slot) {
			zones = append(zones, cmp.Or(s.Owners.Members()[i].Zone, "-"))
		}
		slices.Sort(zones)
		combinations = append(combinations, strings.Join(zones, ""))
	}
	slices.Sort(combinations)
	for _, m := range s.Candidates {
		if m.Down {
			down = append(down, m.Name)
		}
	}
	toAdd, remove := s.ReservationChanges()
	for _, m := range toAdd {
		add = append(add, m.Name)
	}

	var out []string
	list := func(title string, names []string) {
		if len(names) > 0 {
			out = append(out, strings.TrimSpace(title+": "+strings.Join(names, " ")))
		}
	}
	list("owners", slices.Compact(combinations))
	list("keep their slots", down)
	list("unreachable zones", s.UnreachableZones)
	list("add reservations", add)
	list("remove reservations", remove)
	if s.IncomingSlots("a1") != s.Owned["a1"] {
		out = append(out, "a1 registers more slots in advance")
	}
	return out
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

// zone returns "z" by default, and no zone for "-".
func (a args) zone() string { return strings.Trim(cmp.Or(a.value("zone"), "z"), "-") }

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
