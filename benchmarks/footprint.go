package main

import (
	"context"
	"errors"
)

// footprint is what a Varve process holds at one time. Unlike CPU time, it hardly depends on the machine's load.
type footprint struct {
	anonymous             int64 // bytes of RssAnon, which includes garbage
	liveHeap              int64 // bytes
	goroutines, openFiles int
}

// footprint makes the process collect its garbage, so it disturbs any later measurement of anonymous memory.
func (p *process) footprint(ctx context.Context) (footprint, error) {
	anonymous, err := readKilobytes(p.procFile("status"), "RssAnon")
	if err != nil {
		return footprint{}, errors.Join(err, p.checkAlive())
	}
	heap, heapErr := p.liveHeap(ctx)
	self := []*process{p}
	goroutines, goroutinesErr := sumMetrics(ctx, self, "go_goroutines")
	files, filesErr := sumMetrics(ctx, self, "process_open_fds")
	f := footprint{anonymous: anonymous, liveHeap: heap, goroutines: int(goroutines), openFiles: int(files)}
	return f, errors.Join(heapErr, goroutinesErr, filesErr)
}

// processesOf returns the processes that the target lists under a name, such as ingester.
func (s *store) processesOf(name string) (processes []*process) {
	for _, p := range s.processes {
		if p.spec.Name == name {
			processes = append(processes, p)
		}
	}
	return processes
}

// ingesters returns the ingesters of a cluster, or the only process of any other store.
func (s *store) ingesters() []*process {
	if len(s.processes) == 1 {
		return s.processes
	}
	return s.processesOf("ingester")
}
