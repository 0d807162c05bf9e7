package fleet

import (
	"math"
	"slices"
	"strings"
)

// kubeletSource simulates what cAdvisor and kube-state-metrics report about a node and its pods. A real cluster has one
// kube-state-metrics target, whose labels its series get here, so that queries must join to find a pod's node.
type kubeletSource struct {
	baseSource
	readers [][]valueReader // parallel to the groups and their values
	valid   span            // times during which the set of pods does not change
	down    bool            // whether the node is down during those times
}

// refresh implements source. A target with kube-state-metrics is up even while the node is down; see build.
func (s *kubeletSource) refresh(t int64) bool {
	if !s.valid.contains(t) {
		s.build(t)
	}
	if s.down && s.target.Kind == cadvisorTarget {
		return false
	}
	if s.startCollection(t) {
		for i, g := range s.current {
			// child derives an independent random key. Constants such as 310 are arbitrary, and only tell its uses
			// apart.
			noise := s.node.key.child(310).child(uint64(t)).child(uint64(i))
			for k, read := range s.readers[i] {
				g.vals[k] = read(t, noise)
			}
		}
	}
	return true
}

// build lists the series of the node, its daemon and the pods that have GPUs at t.
func (s *kubeletSource) build(t int64) {
	n := s.node
	s.current = nil
	s.readers = nil
	s.filled = false

	// state collects the series of kube-state-metrics, and usage those of cAdvisor.
	state := seriesList{help: "Kubernetes metric."}
	usage := seriesList{help: "Kubernetes metric."}
	node := label{"node", n.name}
	const allocatable = "kube_node_status_allocatable"
	state.add(allocatable, gauge, constantly(112), node, label{"resource", "cpu"})
	state.add(allocatable, gauge, constantly(2<<40), node, label{"resource", "memory"})
	gpus := s.fleet.cfg.GPUsPerNode
	if n.timeSliced {
		gpus *= maxTimeSlices
	}
	state.add(allocatable, gauge, constantly(float64(gpus)), node, label{"resource", gpuResource})

	failure, failureValid := s.fleet.failureAt(n, t)
	driver, driverValid := s.fleet.driverAt(n, t)
	s.valid = failureValid.intersect(driverValid).intersect(driver.down.steadyAround(t))
	down := failure.is(nodeDown, t) || driver.down.contains(t)
	ready := label{"condition", "Ready"}
	state.add("kube_node_status_condition", gauge, constantly(boolToFloat(!down)), node, ready, label{"status", "true"})
	state.add("kube_node_status_condition", gauge, constantly(boolToFloat(down)), node, ready, label{"status", "false"})
	state.add("kube_node_spec_unschedulable", gauge, constantly(boolToFloat(failure.is(drain, t))), node)

	// The daemon is not in the schedule. Its job has only what addPod needs: a random key, names and a start time.
	daemon := &job{key: n.key.child(311), name: "node-agent", namespace: "kube-system", container: "agent"}
	daemon.allocatedAt = epoch
	s.addPod(kubePod{of: daemon, workload: daemon.workload(n, noTimeSlice), owner: "DaemonSet"}, &state, &usage)
	pods, podsValid := s.gpuPods(t)
	s.valid = s.valid.intersect(podsValid)
	for _, p := range pods {
		s.addPod(p, &state, &usage)
	}
	if s.fleet.cfg.RunMetrics {
		s.addEndedPods(t, &state)
	}
	if down { // cAdvisor goes down with the node, whereas kube-state-metrics runs elsewhere.
		usage = seriesList{}
	}

	s.down = down

	spec := s.target.groupSpec(s.replica, nil)
	switch s.target.Kind {
	case cadvisorTarget:
		s.addGroup(spec, usage)
	case kubeStateTarget:
		s.addGroup(spec, state)
	default:
		s.addGroup(spec, usage)
		// kube-state-metrics has only those target labels that the whole cluster shares.
		shared := slices.DeleteFunc(spec.target, func(l label) bool {
			return !slices.Contains([]string{"cluster", "region", "prometheus", ReplicaLabel}, l.name)
		})
		spec.target = append(shared, label{"job", "kube-state-metrics"}, label{"instance", "kube-state-metrics:8080"})
		s.addGroup(spec, state)
	}
}

func (s *kubeletSource) addGroup(spec groupSpec, list seriesList) {
	s.current = append(s.current, newGroup(spec, nil, list.extra))
	s.readers = append(s.readers, list.readers)
}

const gpuResource = "nvidia_com_gpu"

// kubePod is a pod of a job, and what it requests.
type kubePod struct {
	of *job
	*workload
	owner    string  // kind of the owner, such as "Job"
	resource string  // name of the requested GPU resource
	gpus     float64 // requested amount of that resource
}

// gpuPods returns the pods that the node's GPU exporter names at t, and the times during which that holds.
func (s *kubeletSource) gpuPods(t int64) (pods []kubePod, steady span) {
	n := s.node
	steady = span{0, never}
	// add counts one more GPU for a pod. A Slurm job is not a pod, and is left out.
	add := func(j *job, w *workload, owner, resource string) {
		if i := slices.IndexFunc(pods, func(p kubePod) bool { return p.pod == w.pod }); i >= 0 {
			pods[i].gpus++
		} else if w.slurmID == "" {
			pods = append(pods, kubePod{of: j, workload: w, owner: owner, resource: resource, gpus: 1})
		}
	}
	for gpu := range s.fleet.cfg.GPUsPerNode {
		j := s.fleet.jobAt(n, gpu, t)
		valid := span{j.start, j.end}.intersect(splitAt(j.allocatedAt, t))
		switch {
		case n.role == roleMIG:
			var instances []migInstance
			instances, valid = s.fleet.migLayout(n, gpu, t)
			for _, in := range instances {
				if in.pod != nil {
					server := &job{key: n.key.child(313).child(uint64(gpu)).child(uint64(in.id)), allocatedAt: valid.from}
					add(server, in.pod, "Job", "nvidia_com_mig_"+strings.ReplaceAll(in.profile.name, ".", "_"))
				}
			}
		case !j.holdsGPUs(t):
		case n.timeSliced:
			for slice := range j.timeSlices() {
				add(j, j.workload(n, slice), "ReplicaSet", gpuResource)
			}
		case n.role == roleTraining, n.role == roleVideo && s.fleet.cfg.RunMetrics:
			add(j, j.workload(n, noTimeSlice), "Job", gpuResource)
		default:
			add(j, j.workload(n, noTimeSlice), "ReplicaSet", gpuResource)
		}
		steady = steady.intersect(valid)
	}
	return pods, steady
}

// ttlAfterFinished is how long Kubernetes keeps the pods of a Job that has ended. Those of a ReplicaSet just vanish.
const ttlAfterFinished = hour

// addEndedPods adds the final phase of the pods that Kubernetes still keeps at t, and narrows s.valid.
func (s *kubeletSource) addEndedPods(t int64, state *seriesList) {
	listed, steady := s.gpuPods(t)
	// Walk back through the changes of the node's pods. A pod that is new to the list has ended with that change.
	for end := steady.from; end > t-ttlAfterFinished; end = steady.from {
		var earlier []kubePod
		earlier, steady = s.gpuPods(end - 1)
		for _, p := range earlier {
			isListed := slices.ContainsFunc(listed, func(o kubePod) bool { return o.pod == p.pod })
			if isListed || p.owner != "Job" {
				continue
			}
			listed = append(listed, p)
			s.valid.to = min(s.valid.to, end+ttlAfterFinished)
			phase := label{"phase", "Succeeded"}
			if p.of.fails() {
				phase = label{"phase", "Failed"}
			}
			state.add("kube_pod_status_phase", gauge, constantly(1), s.podLabels(p, phase)...)
		}
	}
}

func (s *kubeletSource) podKey(p kubePod) randKey {
	return p.of.key.child(312).child(uint64(s.node.index))
}

// podLabels appends the labels that identify a pod to ls.
func (s *kubeletSource) podLabels(p kubePod, ls ...label) []label {
	return append(ls, label{"namespace", p.namespace}, label{"pod", p.pod}, label{"uid", podSuffix(s.podKey(p), 32)})
}

var users = [...]string{"amara", "bo", "carlos", "dana", "emil", "farah"}

// addPod adds a pod's kube-state-metrics series to state, and its cAdvisor series to usage.
func (s *kubeletSource) addPod(p kubePod, state, usage *seriesList) {
	j := p.of
	gpus := p.gpus
	k := s.podKey(p)
	node := label{"node", s.node.name}
	container := label{"container", p.container}
	pod := func(ls ...label) []label { return s.podLabels(p, ls...) }
	cores := 0.5 + 12*gpus
	memory := (1 + 128*gpus) * (1 << 30)
	state.add("kube_pod_info", gauge, constantly(1), pod(node, label{"host_ip", s.node.address()})...)
	state.add("kube_pod_owner", gauge, constantly(1), pod(label{"owner_kind", p.owner}, label{"owner_name", p.job})...)
	// These draws use the job's key, so that its pods agree.
	user := users[j.key.child(314).pick(len(users))]
	wait := math.Floor(j.key.child(315).logNormal(seconds(5*minute), 1))
	started := math.Floor(seconds(j.allocatedAt))
	state.add("kube_pod_labels", gauge, constantly(1), pod(label{"label_user", user})...)
	state.add("kube_pod_created", gauge, constantly(started-wait), pod()...)
	state.add("kube_pod_start_time", gauge, constantly(started), pod()...)
	pending := func(t int64, _ randKey) float64 { return boolToFloat(t < j.readyAt()) }
	running := func(t int64, _ randKey) float64 { return boolToFloat(t >= j.readyAt()) }
	state.add("kube_pod_status_phase", gauge, pending, pod(label{"phase", "Pending"})...)
	state.add("kube_pod_status_phase", gauge, running, pod(label{"phase", "Running"})...)

	resource := func(kind, name string, v float64) {
		state.add("kube_pod_container_resource_"+kind, gauge, constantly(v), pod(node, container, label{"resource", name})...)
	}
	resource("requests", "cpu", cores)
	resource("requests", "memory", memory)
	if gpus > 0 {
		resource("requests", p.resource, gpus)
	}
	resource("limits", "memory", 1.25*memory)
	state.add("kube_pod_container_status_restarts_total", counter, func(t int64, _ randKey) float64 {
		return k.child(1).eventCount(seconds(t-j.allocatedAt), k.child(2).logNormal(seconds(2*day), 1.5))
	}, pod(container)...)

	// Counters lag by up to a second, which makes their rates vary.
	total := func(perSecond float64, decimals int) valueReader {
		return func(t int64, noise randKey) float64 {
			return roundTo(perSecond*max(0, seconds(t-j.allocatedAt)-noise.child(uint64(k)).uniform()), decimals)
		}
	}
	ls := pod(container, label{"image", "registry.example.com/" + p.container + ":1.0"})
	usage.add("container_cpu_usage_seconds_total", counter, total(cores*k.child(3).between(0.05, 0.95), 6), ls...)
	// A CFS period is 100 ms. Half of the pods draw a negative rate below, and are never throttled.
	usage.add("container_cpu_cfs_periods_total", counter, total(10, 0), ls...)
	usage.add("container_cpu_cfs_throttled_periods_total", counter, total(max(0, k.child(4).between(-6, 6)), 0), ls...)
	usage.add("container_network_receive_bytes_total", counter, total(k.child(5).logNormal(1e6, 2), 0),
		pod(label{"interface", "eth0"})...)
	usage.add("container_memory_working_set_bytes", gauge, func(_ int64, noise randKey) float64 {
		return 4096 * math.Floor(memory/4096*k.child(6).between(0.1, 1.1)*(1+0.001*noise.child(uint64(k)).normal()))
	}, ls...)
}
