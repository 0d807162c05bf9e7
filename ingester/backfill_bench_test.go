package ingester

import (
	"syscall"
	"testing"
	"time"
)

// BenchmarkHistory writes the past as fast as it is taken: 2,000 series with a sample a minute, all in order, until it
// is in blocks. One op is a day.
func BenchmarkHistory(b *testing.B) {
	w := newBenchWorld(b, 0)
	x := newSeries(0)
	minute := time.Minute.Milliseconds()
	end := at(0) / minute * minute
	hours, blocks, before := 0.0, 0, cpu()
	look := func() float64 {
		t := w.tenants["a"]
		head := float64(t.db.Head().MaxTime()-t.db.Head().MinTime()) / float64(time.Hour.Milliseconds())
		hours, blocks = max(hours, head), max(blocks, len(t.db.Blocks()))
		return head
	}
	b.ResetTimer()
	for n := range b.N * 24 * 60 {
		w.send(x, end-int64(b.N*24*60-n)*minute)
		if n%60 == 0 {
			look()
		}
	}
	b.ReportMetric(b.Elapsed().Seconds(), "s-to-write")
	for t, due := w.tenants["a"], true; due || t.compacting.Load(); _, _, due = t.nextBlock() {
		time.Sleep(10 * time.Millisecond)
	}
	look()
	b.ReportMetric((cpu()-before).Seconds()/float64(b.N), "cpu-s/day")
	b.ReportMetric(hours, "max-head-hours")
	b.ReportMetric(float64(blocks), "max-blocks")
}

// cpu is what this process has used.
func cpu() time.Duration {
	var use syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &use); err != nil {
		panic(err)
	}
	return time.Duration(use.Utime.Nano() + use.Stime.Nano())
}
