# kube-state-metrics and Kueue.
groups:
  - name: varve.gpu.kubernetes
    rules:
      # The scheduler's own view. With partitions or time slicing, it counts slices rather than boards.
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: capacity}
        expr: |
          sum by (cluster) (max by (cluster, node, resource) (kube_node_status_allocatable{
            resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)"}))
      # kube-state-metrics does not count the devices of a DRA claim, but dcgm-exporter labels them.
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: allocated}
        expr: |
          sum by (cluster) (
            max by (cluster, namespace, pod, container, resource) (kube_pod_container_resource_requests{
              resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)", node!=""})
            unless on (cluster, namespace, pod) kube_pod_status_phase{phase=~"Succeeded|Failed"} == 1
            or group by (cluster, UUID, GPU_I_ID) (DCGM_FI_DEV_GPU_TEMP{dra_claim_name!=""}))
      # Kueue's queue includes its gated pods, so pending pods count only in clusters without it.
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: queued}
        expr: |
          sum by (cluster) (max by (cluster, cluster_queue, resource) (kueue_cluster_queue_resource_pending{
            resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)"}))
          or sum by (cluster) (
            max by (cluster, namespace, pod, container, resource) (kube_pod_container_resource_requests{
              resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)", node=""})
            and on (cluster, namespace, pod) kube_pod_status_phase{phase="Pending"} == 1)
