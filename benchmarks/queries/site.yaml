# The queries of the site command, in the shapes of node and Kubernetes dashboards. See tuned.yaml for the format.
# Every selector must have cluster="$cluster", beside which the harness adds a replica to compare the stores' results.
- name: node, CPU by mode
  kind: panel
  query: sum by (mode) (rate(node_cpu_seconds_total{cluster="$cluster", instance="$node"}[$__rate_interval]))
- name: node, each CPU
  kind: panel
  query: >-
    avg by (cpu) (rate(node_cpu_seconds_total{cluster="$cluster", instance="$node", mode="user"}[$__rate_interval]))
- name: node, disk writes
  kind: panel
  query: rate(node_disk_written_bytes_total{cluster="$cluster", instance="$node"}[$__rate_interval])
- name: node, CPU count
  kind: stat
  query: count(count by (cpu) (node_cpu_seconds_total{cluster="$cluster", instance="$node"}))
- name: nodes, idle CPU
  kind: panel
  query: avg by (instance) (rate(node_cpu_seconds_total{cluster="$cluster", mode="idle"}[$__rate_interval]))
- name: nodes, busy cores
  kind: rule
  query: sum by (instance) (rate(node_cpu_seconds_total{cluster="$cluster", mode!~"idle|iowait|steal"}[5m]))
- name: nodes, available memory
  kind: panel
  query: node_memory_MemAvailable_bytes{cluster="$cluster"} / node_memory_MemTotal_bytes{cluster="$cluster"}
- name: namespaces, CPU
  kind: panel
  query: >-
    sum by (namespace) (rate(container_cpu_usage_seconds_total{cluster="$cluster", container!=""}[$__rate_interval]))
- name: namespaces, requests of running pods
  kind: panel
  query: >-
    sum by (namespace) (kube_pod_container_resource_requests{cluster="$cluster", resource="cpu"} * on (namespace, pod)
    group_left () max by (namespace, pod) (kube_pod_status_phase{cluster="$cluster", phase="Running"}))
- name: workloads, memory
  kind: panel
  query: >-
    sum by (owner_name) (container_memory_working_set_bytes{cluster="$cluster", container!=""} * on (namespace, pod)
    group_left (owner_name) max by (namespace, pod, owner_name) (kube_pod_owner{cluster="$cluster"}))
- name: pods, received bytes
  kind: panel
  query: >-
    sum by (pod) (rate(container_network_receive_bytes_total{cluster="$cluster",
    namespace="kube-system"}[$__rate_interval]))
- name: pods, most memory
  kind: stat
  query: topk(10, sum by (namespace, pod) (container_memory_rss{cluster="$cluster", container!=""}))
- name: pods, by phase
  kind: panel
  query: sum by (phase) (kube_pod_status_phase{cluster="$cluster"})
- name: pod label values
  kind: labels
  label: pod
  query: kube_pod_info{cluster="$cluster"}
