package fleet

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/cespare/xxhash/v2"
)

const (
	// kubePrometheusHostSeries makes hostSource simulate the ten ports of the capture.
	kubePrometheusHostSeries = 100
	// capturedPodLifetime applies to the pods outside kube-system, at a Config.Churn of 1.
	capturedPodLifetime = 6 * hour
)

// kubePrometheusLabels returns the labels, other than job, that kube-prometheus gives the target. It leaves out those
// that the exporter's labels would override, so the result of a scrape does not depend on honor_labels.
func (tg *Target) kubePrometheusLabels() []label {
	n := tg.node
	cluster := label{"cluster", n.cluster}
	switch tg.Kind {
	case nodeExporterTarget:
		return []label{
			cluster, {"instance", n.name}, {"container", "kube-rbac-proxy"}, {"endpoint", "https"},
			{"namespace", "monitoring"}, {"pod", "node-exporter-" + podSuffix(tg.key, 5)}, {"service", "node-exporter"},
		}
	case cadvisorTarget:
		return []label{
			cluster, {"instance", n.address() + ":10250"}, {"endpoint", "https-metrics"},
			{"metrics_path", "/metrics/cadvisor"}, {"node", n.name}, {"service", "kubelet"},
		}
	default: // kube-state-metrics has a shard for each node, so that no page grows with the fleet.
		return []label{cluster, {"instance", n.address() + ":8443"}}
	}
}

// captureSource adds a node's copy of the [capture] to the series that another source simulates. That source decides
// whether the target is up. INVARIANT: the capture has none of its series; see TestKubePrometheusSeries.
type captureSource struct {
	baseSource
	simulated source
	pods      []podCopy // parallel to the capture of the target's kind
}

// podCopy is the pod that takes the place of a captured one, on one node and for some time.
type podCopy struct {
	key   randKey
	life  span
	group *group
}

func newCaptureSource(base baseSource, simulated source) source {
	pods := make([]podCopy, len(base.fleet.capture[base.target.Kind]))
	return &captureSource{baseSource: base, simulated: simulated, pods: pods}
}

// refresh implements source.
func (s *captureSource) refresh(t int64) bool {
	if !s.simulated.refresh(t) {
		return false
	}
	s.current = append(s.current[:0], s.simulated.groups()...)
	driver, _ := s.fleet.driverAt(s.node, t)
	at := floorDiv(t, hostCollectInterval) * hostCollectInterval
	for i, captured := range s.fleet.capture[s.target.Kind] {
		pod := &s.pods[i]
		if !pod.life.contains(t) {
			*pod = s.copyPod(captured, t)
		}
		start := pod.life.from
		if s.target.Kind != kubeStateTarget { // A reboot resets counters, but Kubernetes' objects outlive it.
			start = max(start, driver.loadedAt)
		}
		for k := range captured.series {
			pod.group.vals[k] = captured.series[k].valueAt(pod.key.child(uint64(k)), start, at)
		}
		s.current = append(s.current, pod.group)
	}
	return true
}

// copyPod returns the copy that exists at t. Its key does not depend on the target, so that cAdvisor and
// kube-state-metrics agree on its name and IDs.
func (s *captureSource) copyPod(captured *capturedPod, t int64) podCopy {
	pod := podCopy{key: s.node.key.child(320).child(xxhash.Sum64String(captured.name)), life: span{epoch, never}}
	isWorkload := captured.name != "" && captured.namespace != "kube-system"
	if isWorkload && s.fleet.cfg.Churn > 0 {
		lifetime := max(second, int64(float64(capturedPodLifetime)/s.fleet.cfg.Churn))
		offset := int64(pod.key.uniform() * float64(lifetime))
		start := floorDiv(t-offset, lifetime)*lifetime + offset
		pod.life = span{start, start + lifetime}
		pod.key = pod.key.child(uint64(start))
	}

	copies := map[label]string{} // Most labels recur in many series.
	extra := make([]extraSeries, 0, len(captured.series))
	for _, c := range captured.series {
		ls := make([]label, 0, len(c.Labels))
		for name, value := range c.Labels {
			original := label{name, value}
			if copies[original] == "" {
				copies[original] = copyLabelValue(original, s.node, pod.key)
			}
			ls = append(ls, label{name, copies[original]})
		}
		extra = append(extra, extraSeries{family: c.family, name: c.Name, labels: ls})
	}
	pod.group = newGroup(s.target.groupSpec(s.replica, nil), nil, extra)
	return pod
}

// hexID matches UUIDs and the IDs of containers, also within the path of a cgroup.
var hexID = regexp.MustCompile(`[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{64}|[0-9a-f]{32}\b`)

// copyLabelValue replaces what identifies the captured node or pod.
func copyLabelValue(l label, n *gpuNode, pod randKey) string {
	if strings.HasPrefix(l.name, "image") { // All nodes run the same images, with the same digests.
		return l.value
	}
	const capturedNode, capturedAddress, capturedPodNetwork = "datagen-1-35", "192.168.67.2", "10.244.0."
	podNetwork := fmt.Sprintf("100.%d.%d.", n.indexInCluster>>8&255, n.indexInCluster&255)
	value := strings.ReplaceAll(l.value, capturedNode, n.name)
	value = strings.ReplaceAll(value, capturedPodNetwork, podNetwork)
	value = strings.ReplaceAll(value, capturedAddress, n.address())
	if l.name == "pod" {
		return value + "-" + podSuffix(pod, 5)
	}
	return hexID.ReplaceAllStringFunc(value, func(id string) string {
		k := pod.child(xxhash.Sum64String(id))
		digits := []byte(id)
		for i, digit := range digits {
			if digit != '-' {
				digits[i] = "0123456789abcdef"[k.child(uint64(i)).pick(16)]
			}
		}
		return string(digits)
	})
}
