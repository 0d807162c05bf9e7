package main

import (
	"context"
	"fmt"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// unnoticedFor is how long a crashed node stays ready, as with Slurm's default timeout.
const unnoticedFor = 5 * time.Minute

// crashTime returns when a node stops reporting for good, in Unix milliseconds.
func (l *load) crashTime(node int) int64 {
	return l.start + (2*int64(node)+1)*l.crashEvery.Milliseconds()/2
}

// crashesBefore returns the number of nodes that have crashed before t.
func (l *load) crashesBefore(t time.Time) (n int) {
	for l.crashEvery > 0 && n < l.nodes && l.crashTime(n) < t.UnixMilli() {
		n++
	}
	return n
}

// encodeReadiness adds what kube-state-metrics says about a node in a round.
func (s *sender) encodeReadiness(node, replica, round int) {
	s.enc.Series(series.FromStrings(model.MetricNameLabel, "kube_node_status_condition", "cluster", clusterName(node),
		"condition", "Ready", "job", "kube-state-metrics", "node", nodeName(node),
		fleet.ReplicaLabel, s.replicas[replica], "status", "true"))
	t, ready := s.roundStart(round)+1, 1.0
	if t >= s.crashTime(node)+unnoticedFor.Milliseconds() {
		ready = 0
	}
	s.enc.Sample(0, t, ready)
}

// checkCrashes verifies that the ledger has been corrected for each node that was found down well before a time.
func checkCrashes(ctx context.Context, stream *stream, at time.Time, step time.Duration) error {
	const stepsToCorrect = 3
	for node := range stream.crashesBefore(at.Add(-unnoticedFor - stepsToCorrect*step)) {
		afterCrash := stream.crashTime(node) + 2*step.Milliseconds()
		expr := fmt.Sprintf(`count(varve:ledger_gpu_seconds{node=%q, failure!=""})`, nodeName(node))
		down, err := stream.endpoints[0].value(ctx, expr, afterCrash)
		if err != nil {
			return err
		}
		if int(down) != stream.nodeSize {
			return fmt.Errorf("the ledger has %.0f GPUs of %s down after its crash", down, nodeName(node))
		}
	}
	return nil
}
