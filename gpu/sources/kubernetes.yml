# kube-state-metrics. It needs --metric-labels-allowlist to export the labels that name racks and teams.
source: kubernetes
scheduler: kubernetes
labels:
  pod: [exported_pod, pod]
  namespace: [exported_namespace, namespace]
  # The pods of a JobSet or a LeaderWorkerSet have several owners.
  workload: [label_jobset_sigs_k8s_io_jobset_name, label_leaderworkerset_sigs_k8s_io_name, owner_name]
fields:
  # A missing GPU whose node has left this list was removed on purpose, for example by an autoscaler.
  node_info: [{metric: kube_node_info}, {metric: kube_node_labels}]
  # Without NODE_NAME in its environment, an exporter reports its pod's name as the host name.
  node_alias: [{metric: 'kube_pod_info{pod=~".*(dcgm|metrics)-exporter.*", node!=""}'}]
  workload_info: [{metric: kube_pod_labels}, {metric: 'kube_pod_owner{owner_kind!~"ReplicaSet|Node|<none>|"}'}]
