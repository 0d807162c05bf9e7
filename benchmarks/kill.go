package main

import (
	"context"
	"fmt"
	"net/http"
	"time"
)

// killResult describes recovery from a SIGKILL sent immediately after an acknowledged write.
type killResult struct {
	ReadySeconds float64 // time from restart to readiness
	CPUSeconds   float64 // CPU time used until ready
	Series       int     // active series before the kill
	Lost         float64 // fraction of the last acknowledged scrape's samples that were missing afterward
}

// kill sends one more scrape of the fleet, kills p, restarts it in the same directory and checks how many of those
// samples survived. It returns the new process.
func (m *measurement) kill(ctx context.Context, f runFlags, p *process, dir string, l *load) (*process, error) {
	s := newSender(p.target.WriteURL, l.protocol, f.Senders)
	defer s.close()
	last := l.extraRounds[len(l.extraRounds)-1]
	if _, err := s.send(ctx, last); err != nil {
		return p, fmt.Errorf("send samples before kill: %w", err)
	}
	p.kill()
	start := time.Now()
	restarted, err := startProcess(ctx, p.target, dir, f.TargetCPUs, f.ReadyTimeout)
	if err != nil {
		return p, fmt.Errorf("restart after kill: %w", err)
	}
	ready := time.Since(start)
	u, err := restarted.usage()
	if err != nil {
		return restarted, err
	}
	client := &http.Client{Timeout: time.Minute}
	defer client.CloseIdleConnections()
	recovered, err := countSamples(ctx, client, restarted.target, "DCGM_FI_DEV_GPU_TEMP", l.lastFrom, l.lastTo)
	if err != nil {
		return restarted, fmt.Errorf("query after kill: %w", err)
	}
	m.Kill = killResult{
		ReadySeconds: ready.Seconds(), CPUSeconds: u.CPU.Seconds(), Series: l.series + m.Burst.Series,
		Lost: 1 - recovered/float64(l.gpus),
	}
	return restarted, nil
}
