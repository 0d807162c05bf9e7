package distributor

import (
	"context"
	"fmt"
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// fleetBodies returns decompressed requests of 2,000 distinct series each, labeled like DCGM exporter on Kubernetes.
func fleetBodies(p remotewrite.Protocol, requests int) [][]byte {
	enc := remotewrite.NewEncoder(p)
	bodies := make([][]byte, requests)
	kinds := []string{"CRC_FLIT", "CRC_DATA", "REPLAY", "RECOVERY"} // Real names, so that values are range-checked.
	for r := range bodies {
		enc.Reset()
		for i := range 2000 {
			n := r*2000 + i
			gpu := n / 40 // A GPU has 4 kinds of errors on 10 links, and a node has 8 GPUs.
			enc.Series(rawLabels(
				"DCGM_FI_DRIVER_VERSION", "570.133.20",
				"Hostname", fmt.Sprintf("gpu-node-%04d", gpu/8),
				"UUID", fmt.Sprintf("GPU-%08x-1f3a-4c5d-9e7b-%012x", gpu, gpu*7919),
				"__name__", fmt.Sprintf("DCGM_FI_DEV_NVLINK_%s_ERROR_COUNT_L%d", kinds[n%4], n%40/4),
				"cluster", "eu-1",
				"device", fmt.Sprintf("nvidia%d", gpu%8),
				"gpu", fmt.Sprint(gpu%8),
				"instance", fmt.Sprintf("10.1.%d.%d:9400", gpu/8/250, gpu/8%250),
				"job", "dcgm-exporter",
				"modelName", "NVIDIA H100 80GB HBM3",
				"pci_bus_id", fmt.Sprintf("00000000:%02X:00.0", gpu%8),
			))
			enc.Sample(0, ms(testNow), float64(n%100))
		}
		bodies[r] = enc.AppendBody(nil)
	}
	return bodies
}

// newPusher returns a function that writes a body to a distributor whose cache has been warmed with bodies.
func newPusher(b *testing.B, p remotewrite.Protocol, bodies [][]byte, configure func(*Config)) func(body []byte) {
	d := newTestDistributor(b, nopAppender{}, configure)
	d.SetCatalog(catalog.New(objstore.NewInMemBucket()))
	push := func(body []byte) {
		var res series.AppendResult
		if err := d.push(context.Background(), "anonymous", p, body, &res); err != nil || res.Samples != 2000 {
			b.Errorf("got error %v and %d samples, want 2000", err, res.Samples)
		}
	}
	for range 2 {
		for _, body := range bodies {
			push(body)
		}
	}
	return push
}

func benchmarkPush(b *testing.B, p remotewrite.Protocol, configure func(*Config)) {
	bodies := fleetBodies(p, 50)
	push := newPusher(b, p, bodies, configure)
	b.SetBytes(int64(len(bodies[0])))
	b.ReportAllocs()
	b.ResetTimer()
	for i := range b.N {
		push(bodies[i%len(bodies)])
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/2000, "ns/sample")
}

func BenchmarkPushV1(b *testing.B) { benchmarkPush(b, remotewrite.Protocol1, nil) }
func BenchmarkPushV2(b *testing.B) { benchmarkPush(b, remotewrite.Protocol2, nil) }

// BenchmarkPushLate is like BenchmarkPushV1 for a backlog.
func BenchmarkPushLate(b *testing.B) {
	benchmarkPush(b, remotewrite.Protocol1, func(c *Config) {
		// The samples are dated at the fixed clock's time, so this makes all of them late.
		c.LateAfter = 0
		c.ClusterLabels = []string{"cluster"}
	})
}

// BenchmarkPushParallel is like BenchmarkPushV1 with concurrent senders that write disjoint series.
func BenchmarkPushParallel(b *testing.B) {
	bodies := fleetBodies(remotewrite.Protocol1, 50)
	push := newPusher(b, remotewrite.Protocol1, bodies, nil)
	var senders atomic.Int64
	share := max(1, len(bodies)/runtime.GOMAXPROCS(0))
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		first := int(senders.Add(1)-1) * share
		for n := 0; pb.Next(); n++ {
			push(bodies[(first+n%share)%len(bodies)])
		}
	})
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/2000, "ns/sample")
}

// BenchmarkPushNew measures series that the cache has yet to see.
func BenchmarkPushNew(b *testing.B) {
	for _, p := range []remotewrite.Protocol{remotewrite.Protocol1, remotewrite.Protocol2} {
		b.Run(fmt.Sprint("v", p), func(b *testing.B) {
			bodies := fleetBodies(p, 50)
			b.ReportAllocs()
			for b.Loop() {
				push := newPusher(b, p, nil, nil)
				for _, body := range bodies {
					push(body)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*len(bodies))/2000, "ns/sample")
		})
	}
}
