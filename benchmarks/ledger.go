package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/series"
)

// The metrics that a capacity report reads from the ledger, in which Varve books each GPU's time to an owner and a
// state. See docs/guides/capacity.md.
const (
	failureDowntime = "varve:ledger_failure_down_seconds"
	failureRecords  = "varve:ledger_failure_end_timestamp_seconds"
	gpuFailures     = "varve:ledger_gpu_failures"
	gpuSeconds      = "varve:ledger_gpu_seconds"
	rackSeconds     = "varve:ledger_rack_seconds"
	recordedSeconds = "varve:ledger_recorded_seconds"
	teamJoules      = "varve:ledger_team_joules"
	teamSeconds     = "varve:ledger_team_seconds"
	totalSeconds    = "varve:ledger_total_seconds"
	workloadSeconds = "varve:ledger_workload_seconds"
)

// The metrics that the Jobs page reads.
const (
	runBilledSeconds = "varve:run_billed_seconds"
	runEnd           = "varve:run_end_timestamp_seconds"
	runGPUs          = "varve:run_gpus"
	runInfo          = "varve:run_info_timestamp_seconds"
	runInterruptions = "varve:run_interruptions"
	runSeconds       = "varve:run_seconds"
	runStart         = "varve:run_start_timestamp_seconds"
	runWaitSeconds   = "varve:run_attempt_wait_seconds"
	runTeamSeconds   = "varve:run_team_seconds"
)

const (
	hourMillis    = int64(time.Hour / time.Millisecond)
	workloadHours = 12
)

// ledgerDay provides a day of a simulated ledger to build.DownsampleFloats, with one sample per hour.
type ledgerDay struct {
	from int64
	rows []*ledgerRow // sorted by ID
}

// ledgerRow holds the series that have one label set.
type ledgerRow struct {
	id     encoding.ID
	labels labels.Labels
	hours  map[string]*[24]int64 // by metric; 0 stands for no sample
}

// ledgerBuilder sums amounts into rows.
type ledgerBuilder struct {
	day     time.Time
	teams   int64
	rows    map[encoding.ID]*ledgerRow
	hasher  encoding.Hasher
	builder labels.ScratchBuilder
}

// add adds an amount to each of the hours [from, to) of a series.
func (b *ledgerBuilder) add(metric string, from, to int, amount int64, pairs ...[]string) {
	ls := series.FromStrings(slices.Concat(pairs...)...).Labels(&b.builder)
	id := b.hasher.ID(ls)
	row := b.rows[id]
	if row == nil {
		row = &ledgerRow{id: id, labels: ls, hours: map[string]*[24]int64{}}
		b.rows[id] = row
	}
	if row.hours[metric] == nil {
		row.hours[metric] = new([24]int64)
	}
	for hour := from; hour < to; hour++ {
		row.hours[metric][hour] += amount
	}
}

func ledgerTeam(i int64) string { return fmt.Sprint("team-", i) }

// newLedgerDay simulates nodes that each start a workload every 12 hours, for one of 20 teams. A fifth of the nodes
// are free, and a quarter of the workloads are partly idle. A GPU fails once in 1,000 days, until its workload or
// the day ends.
func newLedgerDay(nodes int, tr block.TimeRange) *ledgerDay {
	return buildLedgerDay(nodes, 20, tr, (*ledgerBuilder).addWorkload)
}

// newDayOfTeams is like newLedgerDay for any number of teams, but has only the series that bills need.
func newDayOfTeams(nodes, teams int, tr block.TimeRange) *ledgerDay {
	return buildLedgerDay(nodes, teams, tr, (*ledgerBuilder).addTeamTime)
}

// buildLedgerDay calls book for the part of each workload that is within the day.
func buildLedgerDay(
	nodes, teams int, tr block.TimeRange, book func(b *ledgerBuilder, node, workload, from, to int),
) *ledgerDay {
	b := &ledgerBuilder{
		day: time.UnixMilli(tr.From).UTC(), rows: map[encoding.ID]*ledgerRow{}, builder: labels.NewScratchBuilder(16),
		teams: int64(teams),
	}
	b.add(recordedSeconds, 0, 24, 3600)
	b.add(totalSeconds, 0, 24, int64(nodes)*gpusPerNode*3600)
	for node := range nodes {
		for from := 0; from < 24; {
			// Adding the node's number staggers the hours at which nodes change their workloads.
			sinceEpoch := int(tr.From/hourMillis) + from + node
			hoursLeft := workloadHours - sinceEpoch%workloadHours
			to := min(24, from+hoursLeft)
			book(b, node, sinceEpoch/workloadHours, from, to)
			from = to
		}
	}
	day := &ledgerDay{from: tr.From}
	for _, row := range b.rows {
		day.rows = append(day.rows, row)
	}
	slices.SortFunc(day.rows, func(a, b *ledgerRow) int { return a.id.Compare(b.id) })
	return day
}

// draw returns the labels of a workload's team, or nil if the node is free, and the seconds of each hour that its GPUs
// spend in each state.
func (b *ledgerBuilder) draw(node, workload int) (team []string, states map[string]int64) {
	// mix is a hash, so a workload gets the same draws on both sides of midnight. 0, 1 and 2 tell the draws apart.
	if mix(node, workload, 1)%5 == 0 {
		return nil, map[string]int64{"free": 3600}
	}
	team = []string{"team", ledgerTeam(mix(node, workload, 0) % b.teams)}
	if idle := 60 * (mix(node, workload, 2) % 200); idle > 0 && idle <= 3000 {
		// 50 of the 200 draws get here, and are idle for 1 to 50 minutes of each hour.
		return team, map[string]int64{"busy": 3600 - idle, "idle": idle}
	}
	return team, map[string]int64{"busy": 3600}
}

// hasFailed reports whether a GPU is down for the part of a workload that begins at an hour. A day usually has parts of
// three workloads, so one draw in 3,000 is about one in 1,000 days.
func hasFailed(node, workload, gpu, from int) bool { return mix(node, workload, gpu, from)%3000 == 0 }

func modelOf(node int) []string {
	return []string{"cluster", clusterName(node), "model", fmt.Sprint("model-", node%2)}
}

// addTeamTime books the hours [from, to) of a node to its team alone.
func (b *ledgerBuilder) addTeamTime(node, workload, from, to int) {
	team, states := b.draw(node, workload)
	model := modelOf(node)
	healthy := int64(gpusPerNode)
	for i := range gpusPerNode {
		if hasFailed(node, workload, i, from) {
			healthy--
			failed := []string{"state", "unhealthy", "failure", b.failureID(node, i, from)}
			b.add(teamSeconds, from, to, 3600, model, failed, team)
		}
	}
	for state, seconds := range states {
		b.add(teamSeconds, from, to, healthy*seconds, model, []string{"state", state}, team)
	}
}

// addWorkload books the hours [from, to) of a node.
func (b *ledgerBuilder) addWorkload(node, workload, from, to int) {
	team, states := b.draw(node, workload)
	var name []string
	if team != nil {
		name = []string{"workload", fmt.Sprint("job-", node, "-", workload), "user", fmt.Sprint("user-", node%200)}
	}

	model := modelOf(node)
	rack := []string{"rack", fmt.Sprint("r", node/nodesPerRack)}
	type key struct{ state, failure string }
	sums := map[key]int64{}
	for i := range gpusPerNode {
		gpuStates := states
		failure := ""
		id := []string{"node", nodeName(node), "gpu", fmt.Sprint(i), "uuid", fmt.Sprint("GPU-", node, "-", i)}
		if hasFailed(node, workload, i, from) {
			gpuStates = map[string]int64{"unhealthy": 3600}
			failure = b.addFailure(node, i, from, to, slices.Concat(model, rack, id))
			id = append(id, "failure", failure)
		}
		for state, seconds := range gpuStates {
			b.add(gpuSeconds, from, to, seconds, model, []string{"state", state}, team, name, rack, id)
			sums[key{state, failure}] += seconds
		}
	}
	for k, seconds := range sums {
		common := slices.Concat(model, []string{"state", k.state})
		b.add(rackSeconds, from, to, seconds, common, rack)
		if k.failure != "" {
			common = append(common, "failure", k.failure)
		}
		b.add(teamSeconds, from, to, seconds, common, team)
		b.add(teamJoules, from, to, 500*seconds, common, team) // Each GPU draws 500 W.
		if name != nil {
			b.add(workloadSeconds, from, to, seconds, common, team, name)
		}
	}
	if name == nil {
		return
	}

	ofTeam := slices.Concat([]string{"cluster", clusterName(node)}, team)
	phases := map[string]string{"busy": "productive", "idle": "idle", "unhealthy": "blocked"}
	for k, seconds := range sums {
		phase := []string{"phase", phases[k.state]}
		b.add(runSeconds, from, to, seconds, ofTeam, name, phase)
		b.add(runTeamSeconds, from, to, seconds, ofTeam, phase)
		if k.failure == "" {
			b.add(runBilledSeconds, from, to, seconds, model, team, name)
		} else {
			b.add(runInterruptions, from, from+1, 1, ofTeam, name, []string{"failure", k.failure})
		}
	}
	start := int64(workload*workloadHours-node) * 3600
	b.addRun(start, from, to, slices.Concat(ofTeam, name))
}

// addRun records the state of a run in the hours [from, to). start is in Unix seconds.
func (b *ledgerBuilder) addRun(start int64, from, to int, owner []string) {
	b.add(runGPUs, from, to, gpusPerNode, owner)
	b.add(runStart, from, to, start, owner)
	for hour := from; hour < to; hour++ {
		end := b.day.Add(time.Duration(hour+1) * time.Hour).Unix()
		state := "running"
		switch age := (end - start) / 3600; age {
		case 1:
			b.add(runWaitSeconds, hour, hour+1, 600, owner)
		case workloadHours:
			state = "completed"
		}
		b.add(runEnd, hour, hour+1, end, owner)
		b.add(runInfo, hour, hour+1, end, owner, []string{"state", state})
	}
}

func (b *ledgerBuilder) failureID(node, gpu, from int) string {
	start := b.day.Add(time.Duration(from) * time.Hour)
	return fmt.Sprintf("%s-%08x", start.Format("20060102-150405"), node*gpusPerNode+gpu)
}

// addFailure records that a GPU is down in the hours [from, to), and returns the ID of that failure.
func (b *ledgerBuilder) addFailure(node, gpu, from, to int, gpuLabels []string) string {
	start := b.day.Add(time.Duration(from) * time.Hour)
	id := b.failureID(node, gpu, from)
	reason := []string{"failure", id, "reason", "xid"}
	b.add(gpuFailures, from, from+1, 1, gpuLabels, reason)
	b.add(failureDowntime, from, to, 3600, []string{"cluster", clusterName(node), "node", nodeName(node), "failure", id})
	record := []string{"since", fmt.Sprint(start.Unix()), "cause", "xid"}
	for hour := from; hour < to; hour++ {
		end := b.day.Add(time.Duration(hour+1) * time.Hour)
		b.add(failureRecords, hour, hour+1, end.Unix(), gpuLabels, reason, record)
	}
	return id
}

func (day *ledgerDay) shards(nodes int) (shards []build.FloatSource) {
	for _, rows := range splitShards(nodes, day.rows, func(row *ledgerRow) encoding.ID { return row.id }) {
		shards = append(shards, &ledgerDay{from: day.from, rows: rows})
	}
	return shards
}

// LabelSets implements build.FloatSource.
func (day *ledgerDay) LabelSets() (ids []encoding.ID, sets []labels.Labels) {
	for _, row := range day.rows {
		ids = append(ids, row.id)
		sets = append(sets, row.labels)
	}
	return ids, sets
}

// Metrics implements build.FloatSource, which requires sorted names.
func (day *ledgerDay) Metrics() []string {
	return slices.Sorted(slices.Values([]string{
		failureDowntime, failureRecords, gpuFailures, gpuSeconds, rackSeconds, recordedSeconds, teamJoules, teamSeconds,
		totalSeconds, workloadSeconds, runBilledSeconds, runEnd, runGPUs, runInfo, runInterruptions,
		runSeconds, runStart, runTeamSeconds, runWaitSeconds,
	}))
}

// EachSeries implements build.FloatSource.
func (day *ledgerDay) EachSeries(metric string, f func(encoding.ID, uint32, *downsample.Samples) error) error {
	var buf downsample.Samples
	for i, row := range day.rows {
		amounts := row.hours[metric]
		if amounts == nil {
			continue
		}
		buf = downsample.Samples{Times: buf.Times[:0], Values: buf.Values[:0]}
		for hour, amount := range amounts {
			if amount > 0 {
				buf.Times = append(buf.Times, day.from+int64(hour)*hourMillis+hourMillis/2)
				buf.Values = append(buf.Values, amount)
			}
		}
		if err := f(row.id, uint32(i), &buf); err != nil {
			return err
		}
	}
	return nil
}
