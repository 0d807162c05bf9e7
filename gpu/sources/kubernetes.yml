# kube-state-metrics. It needs --metric-labels-allowlist to export the labels that name racks and teams.
source: kubernetes
scheduler: kubernetes
labels:
  pod: [exported_pod, pod]
  namespace: [exported_namespace, namespace]
  # The pods of a JobSet or a LeaderWorkerSet have several owners.
  workload: [label_jobset_sigs_k8s_io_jobset_name, label_leaderworkerset_sigs_k8s_io_name, owner_name]
  kind: [owner_kind]
  replica: [label_leaderworkerset_sigs_k8s_io_group_index]
  resource: [resource, exported_container, container]
# The pods of these controllers do not wait for each other.
independent_kinds: ReplicaSet|ReplicationController|DaemonSet
fields:
  # A missing GPU whose node has left this list was removed on purpose, for example by an autoscaler.
  node_info: [{metric: kube_node_info}, {metric: kube_node_labels}]
  # Without NODE_NAME in its environment, an exporter reports its pod's name as the host name.
  node_alias: [{metric: 'kube_pod_info{pod=~".*(dcgm|metrics)-exporter.*", node!=""}'}]
  workload_info: [{metric: kube_pod_labels}, {metric: 'kube_pod_owner{owner_kind!~"Node|<none>|"}'}]
  workload_running: [{metric: 'kube_pod_status_phase{phase="Running"}'}]
  workload_ended: [{metric: 'kube_pod_status_phase{phase=~"Succeeded|Failed"}'}]
  workload_requested_gpus:
    - metric: kube_pod_container_resource_requests{resource=~"(nvidia|amd).com.gpu(.shared)?|gpu.intel.com.(i915|xe)"}
  node_ready: [{metric: 'kube_node_status_condition{condition="Ready", status="true"}'}]
  node_closed: [{metric: kube_node_spec_unschedulable}]
  # The device plugin lowers only the second of these for a GPU that it finds unhealthy.
  node_capacity_gpus:
    - metric: kube_node_status_capacity{resource=~"(nvidia|amd).com.gpu(.shared)?|gpu.intel.com.(i915|xe)"}
  node_allocatable_gpus:
    - metric: kube_node_status_allocatable{resource=~"(nvidia|amd).com.gpu(.shared)?|gpu.intel.com.(i915|xe)"}
