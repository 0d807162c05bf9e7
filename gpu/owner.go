package gpu

import (
	"cmp"
	"maps"
	"math"
	"regexp"
	"slices"

	"github.com/prometheus/common/model"
)

// This file works out who uses a GPU. The labels of a row make a claim, which names a pod or a batch job. If that is a
// real workload, it becomes an owner, with the team and the name that its scheduler reports. A holder ties an owner to
// a GPU or to one partition, and a usage adds up all that an owner holds of one GPU.
//
// A row is one input series at the current step (row.go). r.Labels is not its label set: it lists the names under which
// the row's source reports each fact, and r.first returns the first value among them. A partition is a fixed part of a
// GPU, such as a MIG instance, and r.partition is "" for a whole GPU.

// workloadKey identifies a pod or, without a namespace, a batch job within a cluster.
type workloadKey struct{ namespace, name string }

func (k workloadKey) isJob() bool { return k.namespace == "" }

// claim is what the labels of a row say about a workload.
type claim struct {
	job string
	pod workloadKey
	// targetPod is the label that may also have come from the scrape target, whose pod is the exporter's.
	targetPod targetKey
	stemName  string // Caches stem.
}

type targetKey struct{ instance, pod string }

// jobHostKey identifies a set of pods that run batch jobs, such as Slurm's workers in Kubernetes.
type jobHostKey struct {
	cluster string
	stem    workloadKey
}

// These match what Kubernetes appends to the name of a workload. Generated names contain no vowels.
var (
	deploymentSuffix = regexp.MustCompile(`-[b-df-hj-np-tv-z2-9]{8,10}-[b-df-hj-np-tv-z2-9]{5}$`) // Of its pods.
	replicaSetSuffix = regexp.MustCompile(`-[b-df4-9]{5,10}$|-[b-df-hj-np-tv-z2-9]{8,10}$`)
	// Of the pods of other controllers, and of training operators.
	memberSuffix = regexp.MustCompile(`(-(master|worker|launcher|chief)(-\d+)?|-\d{1,3})?(-[b-df-hj-np-tv-z2-9]{5})?$`)
	// Of a pod whose name gives its role in a job.
	roleSuffix = regexp.MustCompile(`-(master|worker|launcher|chief)(-\d+)?(-[b-df-hj-np-tv-z2-9]{5})?$`)
)

// claims parses the labels of a row.
func (r *row) claims() *claim {
	if r.claim != nil {
		return r.claim
	}
	c := &claim{
		job: r.first(r.Labels.Job), pod: workloadKey{r.first(r.Labels.Namespace), r.podName()},
		targetPod: targetKey{r.get(model.InstanceLabel), r.get("pod")},
	}
	if c.job == "0" || (c.job != "" && placeholder.MatchString(c.job)) {
		c.job = ""
	}
	r.claim = c
	return c
}

// podName returns the first pod in the labels that is not known to be an exporter's.
func (r *row) podName() string {
	for _, name := range r.Labels.Pod {
		if pod := r.get(name); pod != "" && !r.ExporterPods.matches(pod) {
			return pod
		}
	}
	return ""
}

// stem returns the pod without its generated suffix.
func (c *claim) stem() workloadKey {
	if c.stemName == "" {
		suffix := memberSuffix
		if deploymentSuffix.MatchString(c.pod.name) {
			suffix = deploymentSuffix
		}
		c.stemName = suffix.ReplaceAllString(c.pod.name, "")
	}
	return workloadKey{c.pod.namespace, c.stemName}
}

// key identifies the innermost workload: a batch job that runs inside a pod takes precedence over the pod.
func (c *claim) key() workloadKey {
	if c.job != "" {
		return workloadKey{name: c.job}
	}
	return c.pod
}

// observeClaim notes the pods that a GPU's row shows not to be workloads: exporters, and hosts of batch jobs. For
// example, with pod="exporter-x" and exported_pod="train-0", the former is the exporter's own pod.
func (t *tracker) observeClaim(r *row) {
	c := r.claims()
	if c.pod.name != c.targetPod.pod { // The scrape has renamed the workload's label, because the target has its own.
		t.exporterPods[c.targetPod] = true
	}
	if c.job != "" && c.pod.name != "" {
		t.jobHosts[jobHostKey{r.first(t.cfg.ClusterLabels), c.stem()}] = t.time
	}
}

// recordJobHosts records the sets of pods that only wait for jobs, and forgets those that have expired.
func (t *tracker) recordJobHosts(out *output) {
	for k, lastJob := range t.jobHosts {
		if t.time-lastJob > t.cfg.Expiry.Milliseconds() {
			delete(t.jobHosts, k)
		} else if t.lanes.recordsShared() { // Of the rulers that share the GPUs, only one records this.
			out.addTotal(metricJobHost, seconds(lastJob), "cluster", k.cluster, "namespace", k.stem.namespace,
				"workload", k.stem.name)
		}
	}
}

// owner is a workload that holds a GPU or one of its partitions.
type owner struct {
	key       workloadKey // Zero if the GPU is in use, but the exporter does not say by whom.
	labels    []string    // Names and values, sorted by name.
	peers     peerGroup
	described bool // A scheduler has contributed to the labels.
}

// peerGroup identifies the GPUs of a cluster that work in step: those of a job, or of one replica of a service.
type peerGroup struct {
	workloadKey
	replica string
}

func newOwner(key workloadKey, values map[string]string, replica string) *owner {
	o := &owner{key: key, peers: peerGroup{workloadKey{values["namespace"], values["workload"]}, replica}}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if values[name] != "" {
			o.labels = append(o.labels, name, values[name])
		}
	}
	return o
}

// isNamed reports whether the workload is known. The zero owner only says that a GPU or a partition is taken.
func (o *owner) isNamed() bool { return o.labels != nil }

// appendWorkloadLabels appends the owner's labels except for the pod, whose name would only multiply the series.
func (o *owner) appendWorkloadLabels(dst []string) []string {
	for pair := range slices.Chunk(o.labels, 2) {
		if pair[0] != "pod" {
			dst = append(dst, pair...)
		}
	}
	return dst
}

// holder is the hold of an owner on one partition, or on a whole GPU.
type holder struct {
	*owner
	row   *row
	share float64 // The fraction of the GPU that it pays for; see divideAmongHolders.
}

// findHolders returns the holders of a GPU. An owner that several scrapes report counts once.
func (t *tracker) findHolders(d *device) (holders []holder) {
	// d.info has the exporter's rows that show the GPU to be present, and d.holds the rows of fieldHolder.
	for _, r := range d.info {
		if d.current(r) && t.namesWorkload(r) && !t.hasLeft(d, r.claims().key()) {
			holders = addHolder(holders, t.ownerOf(d, r), r)
		}
	}
	for _, r := range d.holds {
		if t.namesWorkload(r) && !t.hasLeft(d, r.claims().key()) {
			holders = addHolder(holders, t.ownerOf(d, r), r)
		}
	}
	// A partition that uses more memory than an idle one is taken, even if nothing says by whom.
	for _, r := range d.partReadings {
		isPartitionMemory := r.field == fieldMemoryUsed && r.partition != ""
		if isPartitionMemory && r.IdlePartitionBytes > 0 && r.value > r.IdlePartitionBytes {
			holders = addHolder(holders, &owner{}, r)
		}
	}
	return holders
}

// addHolder lets an owner hold the partition or GPU of a row, unless it does already. An unnamed owner holds only what
// nobody else does, and gives way to a named one.
func addHolder(holders []holder, o *owner, r *row) []holder {
	for _, h := range holders {
		if h.row.partition == r.partition && (h.key == o.key || !o.isNamed()) {
			return holders
		}
	}
	holders = slices.DeleteFunc(holders, func(h holder) bool { return h.row.partition == r.partition && !h.isNamed() })
	return append(holders, holder{owner: o, row: r})
}

// namesWorkload reports whether a row names a job or a pod. The exporter's own pod does not count, nor do pods such as
// Slurm's workers that only wait for jobs.
func (t *tracker) namesWorkload(r *row) bool {
	c := r.claims()
	if c.job != "" {
		return true
	}
	if c.pod.name == "" || c.pod.name == "N/A" {
		return false
	}
	isJobHost := len(t.jobHosts) > 0 && t.jobHosts[jobHostKey{r.first(t.cfg.ClusterLabels), c.stem()}] != 0
	if isJobHost {
		return false
	}
	isExporter := c.pod.name == c.targetPod.pod && t.exporterPods[c.targetPod]
	return !isExporter
}

// ownerOf describes the workload of a row, with the help of what its scheduler reports.
func (t *tracker) ownerOf(d *device, r *row) *owner {
	c := r.claims()
	key := c.key()
	// info has the scheduler's descriptions of the workload, and targets the up series of the row's scrape target.
	info := t.inCluster(t.workloads[key], d.cluster)
	targets := t.inCluster(t.targets[c.targetPod.instance], d.cluster)
	listing := info // The rows that show that a scheduler knows the workload.
	if len(info) == 0 {
		listing = t.inCluster(t.running[key], d.cluster)
	}

	// The row's label set caches the owner for as long as it is joined with the same rows.
	joined := make([]*labelSet, 0, 8)
	for _, listed := range listing {
		joined = append(joined, listed.labelSet)
	}
	for _, target := range targets {
		joined = append(joined, target.labelSet)
	}
	if r.owner != nil && slices.Equal(joined, r.ownerInfo) {
		return r.owner
	}

	r.ownerInfo = append(r.ownerInfo[:0], joined...)
	// A pod in a namespace such as runai-reservation only reserves the GPU for other pods, so it stays unnamed.
	if r.ReservationNamespaces.matches(key.namespace) {
		r.owner = &owner{}
		return r.owner
	}
	r.owner = newOwner(key, t.ownerLabels(r, info, targets), replicaOf(c, listing))
	r.owner.described = len(info) > 0
	return r.owner
}

// replicaOf names the replica of a service that a pod belongs to, or returns "" for a member of a job. listing has the
// scheduler's rows for the pod.
//
// An independent pod is a replica of its own, under the pod's name. In order of precedence:
//  1. The first row with a replica label names the replica.
//  2. The last row with a kind or a workload decides. The pod is independent only if that kind is in IndependentKinds.
//  3. A claim with a job is not independent.
//  4. A pod is independent if it is named like a Deployment's, or if it is listed and its name has a suffix that is
//     not a role: notebook-1, but not train-worker-1.
func replicaOf(c *claim, listing []*row) string {
	independent := c.job == "" && deploymentSuffix.MatchString(c.pod.name)
	if c.job == "" && len(listing) > 0 && c.stem() != c.pod {
		// Unless the scheduler names a controller below, notebook-1 and notebook-2 have only their name in common.
		independent = independent || !roleSuffix.MatchString(c.pod.name)
	}
	for _, i := range listing {
		if replica := i.first(i.Labels.Replica); replica != "" {
			return replica
		}
		if kind := i.first(i.Labels.Kind); kind != "" {
			independent = i.IndependentKinds.matches(kind)
		} else if i.first(i.Labels.Workload) != "" {
			independent = false
		}
	}
	if independent {
		return c.pod.name
	}
	return ""
}

// workloadName returns the name that a row of fieldWorkloadInfo has for a workload, or "".
func (r *row) workloadName() string {
	if r.first(r.Labels.Kind) == "ReplicaSet" { // Its Deployment outlasts it.
		return replicaSetSuffix.ReplaceAllString(r.first(r.Labels.Workload), "")
	}
	return r.first(r.Labels.Workload)
}

// ownerLabels combines the labels of a GPU's row with those of the scheduler's rows for its workload.
func (t *tracker) ownerLabels(r *row, info, targets []*row) map[string]string {
	c := r.claim
	workload := c.job
	user := r.first(r.Labels.User)
	var namespace, pod string
	if c.job == "" {
		namespace = c.pod.namespace
		pod = c.pod.name
	}
	for _, i := range info {
		workload = cmp.Or(workload, i.workloadName())
		user = cmp.Or(user, i.first(i.Labels.User))
	}
	workload = cmp.Or(workload, c.stem().name)
	values := map[string]string{"workload": workload, "namespace": namespace, "pod": pod, "user": user}

	// The first team label with a value names the team. A value that the scrape target has too, such as team="infra"
	// on all series of an exporter, says little about the workload, and is only the last resort.
	var team, targetTeam string
	for _, name := range t.cfg.TeamLabels { // Keep them all: a credential may be restricted by any of them.
		value := ""
		for _, from := range slices.Concat([]*row{r}, info) {
			v := from.get(name)
			isTargetLabel := slices.ContainsFunc(targets, func(up *row) bool { return up.get(name) == v })
			if !isTargetLabel {
				value = cmp.Or(value, v)
			} else if name != "namespace" {
				targetTeam = cmp.Or(targetTeam, v)
			}
		}
		// The literal label may be the exporter's namespace, so use that of the claim, which is empty for a batch job.
		if name == "namespace" {
			value = namespace
		}
		team = cmp.Or(team, value)
		values[name] = value
	}
	values["team"] = cmp.Or(team, targetTeam)
	return values
}

// inCluster returns the rows of a scheduler that apply to a cluster. Either side may lack the label, as long as that is
// not ambiguous.
func (t *tracker) inCluster(rows []*row, cluster string) []*row {
	if len(rows) == 0 {
		return rows
	}
	if exact := t.withClusterLabel(rows, cluster); len(exact) > 0 {
		return exact
	}
	if cluster != "" {
		return t.withClusterLabel(rows, "")
	}
	// Only the rows name a cluster. They apply if they all name the same one.
	firstCluster := rows[0].first(t.cfg.ClusterLabels)
	if len(t.withClusterLabel(rows, firstCluster)) == len(rows) {
		return rows
	}
	return nil
}

// withClusterLabel returns the rows that name exactly this cluster. It makes a copy only if it must drop some.
func (t *tracker) withClusterLabel(rows []*row, cluster string) []*row {
	isElsewhere := func(r *row) bool { return r.first(t.cfg.ClusterLabels) != cluster }
	if !slices.ContainsFunc(rows, isElsewhere) {
		return rows
	}
	return slices.DeleteFunc(slices.Clone(rows), isElsewhere)
}

type partitionKind struct{ model, profile string }

// partitionSize caches a result of source.share, which runs regular expressions.
type partitionSize struct {
	partitionKind
	share float64
}

// shareOf returns the fraction of the GPU that the partition of a row has, or NaN if that is unknown.
func (d *device) shareOf(r *row) float64 {
	if r.field == fieldHolder { // It does not say which partition it holds.
		if !d.isWhole() {
			return math.NaN()
		}
		return 1
	}
	if r.partition == "" {
		return 1
	}
	kind := partitionKind{model: d.model, profile: d.profileOf(r)}
	if r.size == nil || r.size.partitionKind != kind {
		r.size = &partitionSize{partitionKind: kind, share: r.share(kind.model, kind.profile)}
	}
	return r.size.share
}

// profileOf returns the name of the profile of a row's partition, or "".
func (d *device) profileOf(r *row) string {
	if profile := r.first(r.Labels.Profile); profile != "" {
		return profile
	}
	if profile := r.profileIn(d.partitionInfo); profile != "" {
		return profile
	}
	return r.profileIn(d.info)
}

// profileIn returns the first profile that other rows of the same source and partition name, or "".
func (r *row) profileIn(others []*row) string {
	for _, other := range others {
		if other.source != r.source || other.partition != r.partition {
			continue
		}
		if profile := other.first(other.Labels.Profile); profile != "" {
			return profile
		}
	}
	return ""
}

// sharers returns the number of holders that have the same partition or whole GPU as h, including h.
func (d *device) sharers(h holder) (n float64) {
	for _, other := range d.holders {
		if other.row.partition == h.row.partition {
			n++
		}
	}
	return n
}

// unseenShare returns the fraction of a GPU that belongs to partitions that its exporter omits.
func (d *device) unseenShare() float64 {
	seen := map[string]bool{}
	unseen := 1.0
	for _, r := range d.info {
		// Unless partitions always add up to the whole GPU, the remainder may simply be free.
		if !r.PartitionsAreComplete {
			return 0
		}
		if !seen[r.partition] {
			seen[r.partition] = true
			unseen -= d.shareOf(r)
		}
	}
	// unseen is NaN if a partition's size is unknown. With 1, the ledger books all that nobody holds as Unknown.
	return max(0, known(unseen, 1))
}

// activity returns the utilization of what a holder has. An exporter may measure it for each of the pods on a GPU.
func (d *device) activity(h holder, utilization float64) float64 {
	if math.IsNaN(utilization) {
		return utilization
	}
	for _, p := range d.partitions {
		if h.row.partition != "" && p.partition == h.row.partition {
			return p.value
		}
	}
	if h.row.isOfInstance() { // The GPU's average says nothing about it.
		return math.NaN()
	}
	// Several readings can be one for each pod. The holder's is the one with the same labels as its own row.
	for _, u := range d.utilizations {
		if len(d.utilizations) > 1 && u.labelSet == h.row.labelSet {
			return u.value
		}
	}
	return utilization
}

// usage is what a workload holds and uses of one GPU.
type usage struct {
	*owner
	share float64 // The fraction of the GPU that it holds.
	busy  float64 // That fraction, weighted by its utilization.
	// The parts of share that are not idle, and that have no known activity.
	active, unknown float64
}

// recordOwners divides a GPU among its workloads. It returns false if the size of a partition is unknown.
func recordOwners(out *output, d *device, utilization, power float64) (usages []usage, ok bool) {
	if !d.divideAmongHolders() {
		return nil, false
	}
	for _, h := range d.holders {
		i := slices.IndexFunc(usages, func(u usage) bool { return u.key == h.key })
		if i < 0 {
			i = len(usages)
			usages = append(usages, usage{owner: h.owner})
		}
		share := h.share
		activity := d.activity(h, utilization)
		usages[i].share += share
		usages[i].busy += share * activity
		if activity >= busyThreshold {
			usages[i].active += share
		} else if math.IsNaN(activity) {
			usages[i].unknown += share
		}
	}
	for _, u := range usages {
		out.add(metricShare, u.share, u.labels...)
		out.add(metricWorkloadBusy, u.busy, u.labels...)
		out.add(metricWorkloadPower, u.share*power, u.labels...)
	}
	return usages, true
}
