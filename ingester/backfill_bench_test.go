package ingester

import (
	"syscall"
	"testing"
	"time"
)

// BenchmarkBackfill measures an in-order backfill of 2,000 series with one sample per minute, including compaction. One
// op is one day.
func BenchmarkBackfill(b *testing.B) {
	ti := newBenchIngester(b, 0)
	x := newBenchBatch(0)
	minute := time.Minute.Milliseconds()
	end := at(0) / minute * minute
	var hours float64 // The widest that the head has been.
	var blocks int    // The most local blocks so far.
	before := cpuTime()
	observe := func() {
		t := ti.head("a")
		times := t.db.Stats().Times
		head := float64(times.Max-times.Min) / float64(time.Hour.Milliseconds())
		hours = max(hours, head)
		blocks = max(blocks, len(t.db.Blocks()))
	}
	b.ResetTimer()
	for n := range b.N * 24 * 60 {
		ti.send(x, end-int64(b.N*24*60-n)*minute)
		if n%60 == 0 {
			observe()
		}
	}
	b.ReportMetric(b.Elapsed().Seconds(), "s-to-write")
	// Wait until the head has been cut into blocks in the background, so that the CPU time includes that.
	for t := ti.head("a"); t.scheduler.cutting.Load(); {
		time.Sleep(10 * time.Millisecond)
	}
	observe()
	b.ReportMetric((cpuTime()-before).Seconds()/float64(b.N), "cpu-s/day")
	b.ReportMetric(hours, "max-head-hours")
	b.ReportMetric(float64(blocks), "max-blocks")
}

// cpuTime returns the CPU time used by this process.
func cpuTime() time.Duration {
	var use syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &use); err != nil {
		panic(err)
	}
	return time.Duration(use.Utime.Nano() + use.Stime.Nano())
}
