package fleet

import (
	"bytes"
	"compress/gzip"
	_ "embed" // For captureFile.
	"encoding/json"
	"math"
	"regexp"
	"strconv"
	"strings"
)

//go:embed capture/node.json.gz
var captureFile []byte

// capture is one real scrape of a node's exporters; see capture/README.md. Its labels are real, but it has only one
// value of each series, so the way in which values change is synthetic.
type capture map[TargetKind][]*capturedPod

// capturedPod holds an exporter's series of one pod or, if the name is empty, of the node itself.
type capturedPod struct {
	name, namespace string
	series          []capturedSeries
}

type capturedSeries struct {
	Name   string
	Labels map[string]string
	Value  float64

	family   *family
	motion   motion
	rate     float64 // per second, if the series is growing
	decimals int
}

// motion is the way in which the value of a captured series changes.
type motion uint8

const (
	unchanging  motion = iota
	growing            // from zero, at about its average rate before the capture
	fluctuating        // around the captured value
	startTime          // of the pod or the node
	currentTime
)

// motionRules assign a motion to a metric's name. The first match applies, and other metrics are unchanging.
var motionRules = []struct {
	names  *regexp.Regexp
	motion motion
}{
	// Only the simulator's own failures may raise alerts.
	{regexp.MustCompile(`(?i)err(or)?s|discards|drop|restarts|throttles|carrier`), unchanging},
	// These are sizes and limits, whose names resemble those below.
	{regexp.MustCompile(`inodes_total$|Total|Limit|size|_max_`), unchanging},
	{regexp.MustCompile(`_total$|^node_vmstat_|^node_netstat_.*_(In|Out)`), growing},
	{regexp.MustCompile(`^(node|container)_memory_|^node_(load|procs_|sockstat_)|_frequency_hertz$`), fluctuating},
	{regexp.MustCompile(`_(created|started|time|timestamp|start_time_seconds)$`), startTime},
	{regexp.MustCompile(`_last_seen$`), currentTime},
}

func motionOf(metricName string) motion {
	for _, rule := range motionRules {
		if rule.names.MatchString(metricName) {
			return rule.motion
		}
	}
	return unchanging
}

func loadCapture() (capture, error) {
	text, err := gzip.NewReader(bytes.NewReader(captureFile))
	if err != nil {
		return nil, err
	}
	var pages map[TargetKind][]capturedSeries
	if err := json.NewDecoder(text).Decode(&pages); err != nil {
		return nil, err
	}

	// The counters had been running for about this many seconds.
	ages := map[TargetKind]float64{nodeExporterTarget: 11_500, cadvisorTarget: 150, kubeStateTarget: 150}
	c := capture{}
	for kind, page := range pages {
		pods := map[string]*capturedPod{}
		for _, s := range page {
			name := s.Labels["pod"]
			if pods[name] == nil {
				pods[name] = &capturedPod{name: name, namespace: s.Labels["namespace"]}
				c[kind] = append(c[kind], pods[name])
			}
			s.inferMotion(ages[kind])
			pods[name].series = append(pods[name].series, s)
		}
	}
	return c, nil
}

// inferMotion sets the fields that the file lacks. age is that of the counters, in seconds.
func (s *capturedSeries) inferMotion(age float64) {
	_, fraction, _ := strings.Cut(strconv.FormatFloat(s.Value, 'f', -1, 64), ".")
	s.decimals = min(len(fraction), 6)
	s.motion = motionOf(s.Name)
	s.family = &family{name: s.Name, kind: gauge, help: "Captured metric."}
	if s.motion == growing || strings.HasSuffix(s.Name, "_total") {
		s.family.kind = counter
	}
	s.rate = s.Value / age
	if strings.HasSuffix(s.Name, "_seconds_total") {
		// node-exporter's test output mixes machines of different ages, but no CPU or disk is more than always busy.
		s.rate = min(s.rate, 1)
	}
}

// valueAt returns the value at t, a multiple of hostCollectInterval, of the copy k of the series, which began at start.
func (s *capturedSeries) valueAt(k randKey, start, t int64) float64 {
	noise := k.child(uint64(t))
	switch s.motion {
	case growing:
		// The lag makes the rate vary. It is shorter than the time between two values, so the counter never falls.
		age := max(0, seconds(t-start)-noise.uniform())
		return roundTo(s.rate*k.between(0.9, 1)*age, s.decimals)
	case fluctuating:
		v := s.Value * k.between(0.8, 1) * (1 + 0.01*noise.normal())
		const pageSize = 4096
		if s.decimals == 0 && int64(s.Value)%pageSize == 0 {
			return pageSize * math.Round(v/pageSize)
		}
		return roundTo(v, s.decimals)
	case startTime:
		return float64(start / second)
	case currentTime:
		return float64(t / second)
	default:
		return s.Value
	}
}
