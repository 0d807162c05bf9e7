package site

import "fmt"

// The operations in this file need a job of a certain shape. Each adds temporary nodes that run only that job.

const (
	xidOffTheBus      = 79
	xidLinkFault      = 149
	xidDownstreamLink = 145
)

// reserve adds a rack, and a job that soon gets all of its GPUs for the given time.
func (p planner) reserve(nodes int, t, length int64) *job {
	start := t + p.rng.between(10*minute, 20*minute)
	j := &job{Span: Span{start, start + length}, id: p.nextJobID(), team: drawTeam(p.rng), stoppedAt: start + length}
	for range nodes {
		n := p.addNode(t)
		n.life.To = j.To + 4*hour // There is time for a repair.
		n.rack = fmt.Sprint("rack-", j.id)
		n.reservedFor = j
		n.retire(10*minute, "ToBeDeletedByClusterAutoscaler", "planned scale-down")
		j.parts = append(j.parts, part{node: n, gpus: []int{0, 1, 2, 3}})
	}
	p.addJob(j)
	return j
}

func (p planner) runIdleCluster(t int64) {
	j := p.reserve(2, t, min(p.rng.between(6*hour, 24*hour), p.span.To-t-5*hour))
	j.isCluster = true
	var pause Span
	for at := j.From; at < j.To-2*hour; at = pause.To {
		pause.From = at + p.rng.between(10*minute, 30*minute)
		pause.To = pause.From + p.rng.between(hour, 5*hour)
		j.segments = append(j.segments, segment{pause, idling})
	}
	if p.rng.oneIn(3) {
		return
	}

	// The cluster may work again on its other GPUs. The repair has to wait until the cluster is deleted.
	n := pick(p.rng, j.parts).node
	failsAt := pause.From + p.rng.between(8*minute, 45*minute)
	p.loseGPU(n, IdleCluster, failsAt, j.To+minute)
}

func (p planner) failLink(t int64) {
	j := p.reserve(nodesPerRack, t, p.rng.between(2*hour, 4*hour))
	j.stoppedAt = j.To - p.rng.between(12*minute, 15*minute)
	j.segments = []segment{{Span{j.stoppedAt, j.To}, hanging}}

	origin := pick(p.rng, j.parts).node
	rebootAt, end := p.repair(origin, j.To, "NHC: NVLink is down", "GpuNvlinkWatch")
	j.stoppedBy = p.fail(origin, Span{j.stoppedAt, end}, LinkFault, j.To, j.To)
	for n, gpu := range j.gpus {
		n.showsSpinning = true
		// The exporter repeats an XID until the node reboots.
		shown := xid{Span{j.stoppedAt, n.life.To}, xidDownstreamLink}
		if n == origin {
			shown.To = rebootAt
		}
		if n == origin && gpu == 0 {
			shown.code = xidLinkFault
		}
		n.xids[gpu] = append(n.xids[gpu], shown)
	}
}
