package fleet

import (
	"fmt"
	"math"
	"strconv"
)

// hostSource simulates node_exporter with a configurable number of series.
type hostSource struct {
	baseSource
	group   *group
	readers []hostReader // parallel to group.vals
	driver  driver       // its load time doubles as the boot time
	valid   span         // times for which driver is valid
}

type hostReader func(t int64, noise randKey) float64

func newHostSource(base baseSource) source {
	s := &hostSource{baseSource: base}
	families := map[string]*family{}
	var extra []extraSeries
	add := func(name, kind string, ls []label, read hostReader) {
		fam := families[name]
		if fam == nil {
			fam = &family{name: name, kind: kind, help: "Host metric."}
			families[name] = fam
		}
		extra = append(extra, extraSeries{family: fam, name: name, labels: ls})
		s.readers = append(s.readers, read)
	}
	for i := 0; len(extra) < s.fleet.cfg.HostSeries; i++ {
		s.addSeries(i, add)
	}
	s.group = newGroup(s.target.groupSpec(s.replica, exporter{}, nil), nil, extra)
	s.current = []*group{s.group}
	return s
}

// addSeries adds series i. The mix is 40% CPU time, 20% each of network and file system metrics, and 10% each of
// InfiniBand and system metrics.
func (s *hostSource) addSeries(i int, add func(name, kind string, ls []label, read hostReader)) {
	modes := [...]string{"idle", "user", "system", "iowait"}
	k := s.node.key.child(300).child(uint64(i))
	switch n := i / 10; i % 10 {
	case 0, 1, 2, 3:
		share := [...]float64{0.8, 0.15, 0.045, 0.005}[i%10]
		ls := []label{{"cpu", strconv.Itoa(n)}, {"mode", modes[i%10]}}
		add("node_cpu_seconds_total", counter, ls, func(t int64, noise randKey) float64 {
			return math.Round(100*share*s.uptime(t, noise)) / 100
		})
	case 4:
		ls := []label{{"device", fmt.Sprintf("eth%d", n)}}
		add("node_network_receive_bytes_total", counter, ls, func(t int64, noise randKey) float64 {
			return math.Floor(k.between(1e4, 1e7) * s.uptime(t, noise))
		})
	case 5:
		ls := []label{{"device", fmt.Sprintf("mlx5_%d", n)}, {"port", "1"}}
		add("node_infiniband_port_data_received_bytes_total", counter, ls, func(t int64, noise randKey) float64 {
			return math.Floor(k.between(1e6, 2e10) * s.uptime(t, noise))
		})
	case 6:
		s.addSystemSeries(n, k, add)
	case 7:
		add("node_filesystem_avail_bytes", gauge, mountLabels(n), func(t int64, _ randKey) float64 {
			return 4096 * math.Floor(k.between(1e6, 1e9)-float64(t/(10*minute)%1000))
		})
	case 8:
		add("node_filesystem_size_bytes", gauge, mountLabels(n), constantly(4096e9))
	default:
		ls := []label{{"device", fmt.Sprintf("eth%d", n)}}
		add("node_network_transmit_bytes_total", counter, ls, func(t int64, noise randKey) float64 {
			return math.Floor(k.between(1e4, 1e7) * s.uptime(t, noise))
		})
	}
}

func mountLabels(n int) []label {
	return []label{{"mountpoint", fmt.Sprintf("/mnt/%d", n)}, {"fstype", [...]string{"ext4", "xfs", "tmpfs"}[n%3]}}
}

// addSystemSeries adds the nth series that describes the whole host.
func (s *hostSource) addSystemSeries(n int, k randKey, add func(name, kind string, ls []label, read hostReader)) {
	memory := func(_ int64, noise randKey) float64 {
		return 4096 * math.Floor(k.between(1e4, 5e8)*(1+0.002*noise.normal()))
	}
	switch n {
	case 0:
		add("node_memory_MemAvailable_bytes", gauge, nil, memory)
	case 1:
		add("node_memory_MemTotal_bytes", gauge, nil, constantly(2<<40))
	case 2:
		add("node_load1", gauge, nil, func(_ int64, noise randKey) float64 {
			return roundTo(noise.logNormal(k.between(0.5, 8), 0.2), 2)
		})
	case 3:
		add("node_boot_time_seconds", gauge, nil, func(int64, randKey) float64 { return float64(s.driver.loadedAt / second) })
	case 4:
		add("node_uname_info", gauge, []label{{"nodename", s.node.name}, {"release", "6.8.0"}}, constantly(1))
	default:
		add("node_memory_bytes", gauge, []label{{"kind", fmt.Sprintf("k%d", n)}}, memory)
	}
}

// uptime returns the seconds since boot, with up to two seconds of read jitter.
func (s *hostSource) uptime(t int64, noise randKey) float64 {
	return max(0, seconds(t-s.driver.loadedAt)-2*noise.uniform())
}

func (s *hostSource) refresh(t int64) bool {
	if !s.valid.contains(t) {
		var v span
		s.driver, s.valid = s.fleet.driverAt(s.node, t)
		_, v = s.fleet.failureAt(s.node, t)
		s.valid = s.valid.intersect(v)
	}
	if s.driver.down.contains(t) || s.nodeDownAt(t) {
		return false
	}
	if at := floorDiv(t, 5*second) * 5 * second; s.startCollection(at) {
		noise := s.node.key.child(301).child(uint64(at))
		for i, read := range s.readers {
			s.group.vals[i] = read(at, noise.child(uint64(i)))
		}
	}
	return true
}
