package fleet

import (
	"fmt"
	"math"
	"strconv"
)

// hostSource simulates node_exporter with a configurable number of series.
type hostSource struct {
	baseSource
	readers []valueReader // parallel to the values of the only group
	driver  driver        // its load time doubles as the boot time
	valid   span          // times for which driver is valid
}

// valueReader computes the value of a series at t.
type valueReader func(t int64, noise randKey) float64

func constantly(v float64) valueReader { return func(int64, randKey) float64 { return v } }

// seriesList collects the series of a group with the functions that compute them.
type seriesList struct {
	help    string // of all families
	extra   []extraSeries
	readers []valueReader
}

func (l *seriesList) add(name, kind string, read valueReader, ls ...label) {
	f := &family{name: name, kind: kind, help: l.help}
	l.extra = append(l.extra, extraSeries{family: f, name: name, labels: ls})
	l.readers = append(l.readers, read)
}

func newHostSource(base baseSource, numSeries int) source {
	s := &hostSource{baseSource: base}
	list := seriesList{help: "Host metric."}
	for i := range numSeries {
		s.addSeries(i, &list)
	}
	s.current = []*group{newGroup(s.target.groupSpec(s.replica, nil), nil, list.extra)}
	s.readers = list.readers
	return s
}

// addSeries adds series i. The mix is 40% CPU time, 20% each of network and file system metrics, and 10% each of
// InfiniBand and system metrics.
func (s *hostSource) addSeries(i int, list *seriesList) {
	// A key is a seed: k.between returns the same number at every call. 300, like 301 in refresh, is an arbitrary
	// constant that separates this use of the node's key from the others.
	k := s.node.key.child(300).child(uint64(i))
	traffic := func(minRate, maxRate float64) valueReader {
		return func(t int64, noise randKey) float64 {
			return math.Floor(k.between(minRate, maxRate) * s.uptime(t, noise))
		}
	}
	n := i / 10
	ethernet := label{"device", fmt.Sprintf("eth%d", n)}
	mount := []label{{"mountpoint", fmt.Sprintf("/mnt/%d", n)}, {"fstype", [...]string{"ext4", "xfs", "tmpfs"}[n%3]}}
	switch i % 10 {
	case 0, 1, 2, 3:
		mode := [...]string{"idle", "user", "system", "iowait"}[i%10]
		share := [...]float64{0.8, 0.15, 0.045, 0.005}[i%10]
		list.add("node_cpu_seconds_total", counter, func(t int64, noise randKey) float64 {
			return math.Round(100*share*s.uptime(t, noise)) / 100
		}, label{"cpu", strconv.Itoa(n)}, label{"mode", mode})
	case 4:
		list.add("node_network_receive_bytes_total", counter, traffic(1e4, 1e7), ethernet)
	case 5:
		port := []label{{"device", fmt.Sprintf("mlx5_%d", n)}, {"port", "1"}}
		list.add("node_infiniband_port_data_received_bytes_total", counter, traffic(1e6, 2e10), port...)
		if s.fleet.cfg.InfiniBand {
			s.addPortSeries(n, port, list)
		}
	case 6:
		s.addSystemSeries(n, k, list)
	case 7:
		list.add("node_filesystem_avail_bytes", gauge, func(t int64, _ randKey) float64 {
			return 4096 * math.Floor(k.between(1e6, 1e9)-float64(t/(10*minute)%1000))
		}, mount...)
	case 8:
		list.add("node_filesystem_size_bytes", gauge, constantly(4096e9), mount...)
	default:
		list.add("node_network_transmit_bytes_total", counter, traffic(1e4, 1e7), ethernet)
	}
}

// A flapping port goes down once per flapInterval, for flapDuration.
const (
	flapInterval = 7 * minute
	flapDuration = 20 * second
)

// addPortSeries adds the state and the errors of the nth port.
// An injected portFlap affects only port 0.
func (s *hostSource) addPortSeries(n int, port []label, list *seriesList) {
	flaps := func(t int64, _ randKey) float64 { // since the boot
		count := int64(0)
		for _, x := range s.node.injected {
			if n == 0 && x.Kind == portFlap && x.At >= s.driver.loadedAt && x.At <= t {
				count += (min(t, x.Until-1)-x.At)/flapInterval + 1
			}
		}
		return float64(count)
	}
	state := func(t int64, noise randKey) float64 {
		const down, active = 1, 4 // InfiniBand port states
		justFlapped := flaps(t, noise) > flaps(t-flapDuration, noise)
		if justFlapped {
			return down
		}
		return active
	}
	list.add("node_infiniband_link_downed_total", counter, flaps, port...)
	list.add("node_infiniband_state_id", gauge, state, port...)
	list.add("node_infiniband_rate_bytes_per_second", gauge, constantly(50e9), port...)
	list.add("node_infiniband_symbol_error_total", counter, constantly(0), port...)
}

// addSystemSeries adds the nth series that describes the whole host.
func (s *hostSource) addSystemSeries(n int, k randKey, list *seriesList) {
	memory := func(_ int64, noise randKey) float64 {
		return 4096 * math.Floor(k.between(1e4, 5e8)*(1+0.002*noise.normal()))
	}
	switch n {
	case 0:
		list.add("node_memory_MemAvailable_bytes", gauge, memory)
	case 1:
		list.add("node_memory_MemTotal_bytes", gauge, constantly(2<<40))
	case 2:
		list.add("node_load1", gauge, func(_ int64, noise randKey) float64 {
			return roundTo(noise.logNormal(k.between(0.5, 8), 0.2), 2)
		})
	case 3:
		list.add("node_boot_time_seconds", gauge, func(int64, randKey) float64 { return float64(s.driver.loadedAt / second) })
	case 4:
		list.add("node_uname_info", gauge, constantly(1), label{"nodename", s.node.name}, label{"release", "6.8.0"})
	default:
		list.add("node_memory_bytes", gauge, memory, label{"kind", fmt.Sprintf("k%d", n)})
	}
}

// uptime returns the seconds since boot, with up to two seconds of read jitter.
func (s *hostSource) uptime(t int64, noise randKey) float64 {
	return max(0, seconds(t-s.driver.loadedAt)-2*noise.uniform())
}

// hostCollectInterval is how often the values of a host change.
const hostCollectInterval = 5 * second

// refresh implements source. It reports whether the target is up at t.
func (s *hostSource) refresh(t int64) bool {
	if !s.valid.contains(t) {
		driver, driverValid := s.fleet.driverAt(s.node, t)
		// The repair of a failure may reboot the node, which reloads the driver before driverValid ends.
		_, failureValid := s.fleet.failureAt(s.node, t)
		s.driver = driver
		s.valid = driverValid.intersect(failureValid)
	}
	if s.driver.down.contains(t) || s.nodeDownAt(t) {
		return false
	}
	if at := floorDiv(t, hostCollectInterval) * hostCollectInterval; s.startCollection(at) {
		noise := s.node.key.child(301).child(uint64(at))
		for i, read := range s.readers {
			s.current[0].vals[i] = read(at, noise.child(uint64(i)))
		}
	}
	return true
}
