# kube-state-metrics and Kueue.
groups:
  - name: varve.gpu.kubernetes
    rules:
      # A missing GPU whose node has left this list was removed on purpose, for example by an autoscaler.
      - record: source:gpu_node_info
        labels: {scheduler: kubernetes}
        expr: kube_node_info
      # Node labels, which may name the rack. kube-state-metrics needs --metric-labels-allowlist to export them.
      - record: source:gpu_node_info
        expr: kube_node_labels
      # Without NODE_NAME in its environment, dcgm-exporter reports its pod's name as the host name.
      - record: source:gpu_node_alias
        expr: label_replace(kube_pod_info{pod=~".*dcgm-exporter.*", node!=""}, "alias", "$1", "pod", "(.+)")
      - record: source:gpu_workload_info
        expr: |
          label_replace(kube_pod_owner{owner_kind!~"ReplicaSet|Node|<none>|"}, "workload", "$1", "owner_name", "(.+)")
          and on (namespace, pod) kube_pod_container_resource_requests{resource=~"(nvidia|amd)_com_(gpu|mig).*"}
      # Pod labels, which may name the team.
      - record: source:gpu_workload_info
        expr: |
          kube_pod_labels
          and on (namespace, pod) kube_pod_container_resource_requests{resource=~"(nvidia|amd)_com_(gpu|mig).*"}

      # The scheduler's own view. With MIG or time slicing, it counts slices rather than boards.
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: capacity}
        expr: |
          sum by (cluster) (
            max by (cluster, node, resource) (kube_node_status_allocatable{resource=~"(nvidia|amd)_com_gpu"}))
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: allocated}
        expr: |
          sum by (cluster) (max by (cluster, namespace, pod, container) (
              kube_pod_container_resource_requests{resource=~"(nvidia|amd)_com_gpu", node!=""})
            unless on (cluster, namespace, pod) kube_pod_status_phase{phase=~"Succeeded|Failed"} == 1)
      # Kueue's queue includes its gated pods, so pending pods count only in clusters without it.
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: queued}
        expr: |
          sum by (cluster) (max by (cluster, cluster_queue, resource) (
            kueue_cluster_queue_resource_pending{resource=~"(nvidia|amd).com.gpu"}))
          or sum by (cluster) (max by (cluster, namespace, pod, container) (
              kube_pod_container_resource_requests{resource=~"(nvidia|amd)_com_gpu", node=""})
            and on (cluster, namespace, pod) kube_pod_status_phase{phase="Pending"} == 1)
