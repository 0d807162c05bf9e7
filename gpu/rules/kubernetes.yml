# kube-state-metrics and Kueue.
#
# A scrape that adds the node or the pod of the exporter renames the original labels to exported_node and so on. The
# rules rename them back, so that the exporter's replicas count once. The label "target" keeps their series distinct.
#
# kube_pod_status_phase has no node of its own. A pending pod whose request has the same node labels thus has no node.
groups:
  - name: varve.gpu.kubernetes
    rules:
      # The scheduler's own view. With partitions or time slicing, it counts slices rather than boards.
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: capacity}
        expr: |
          sum by (cluster) (max by (cluster, node, resource) (label_replace(label_join(
            kube_node_status_allocatable{
              resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)"},
            "target", "", "node"), "node", "$1", "exported_node", "(.+)")))
      # kube-state-metrics does not count the devices of a DRA claim, but dcgm-exporter labels them.
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: allocated}
        expr: |
          sum by (cluster) (
            max by (cluster, namespace, pod, container, resource) (label_replace(label_replace(label_replace(label_join(
              kube_pod_container_resource_requests{
                resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)", node!=""}
              unless on (cluster, namespace, pod, exported_namespace, exported_pod)
                kube_pod_status_phase{phase=~"Succeeded|Failed"} == 1
              unless on (cluster, namespace, pod, exported_namespace, exported_pod, node, exported_node)
                kube_pod_status_phase{phase="Pending"} == 1,
              "target", "/", "namespace", "pod", "container"),
              "namespace", "$1", "exported_namespace", "(.+)"),
              "pod", "$1", "exported_pod", "(.+)"),
              "container", "$1", "exported_container", "(.+)"))
            or group by (cluster, UUID, GPU_I_ID) (DCGM_FI_DEV_GPU_TEMP{dra_claim_name!=""}))
      # Kueue's queue includes its gated pods, so pending pods count only in clusters without it.
      - record: varve:scheduler_gpus
        labels: {scheduler: kubernetes, state: queued}
        expr: |
          sum by (cluster) (max by (cluster, cluster_queue, resource) (kueue_cluster_queue_resource_pending{
            resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)"}))
          or sum by (cluster) (
            max by (cluster, namespace, pod, container, resource) (label_replace(label_replace(label_replace(label_join(
              kube_pod_container_resource_requests{
                resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)"}
              and on (cluster, namespace, pod, exported_namespace, exported_pod, node, exported_node)
                kube_pod_status_phase{phase="Pending"} == 1,
              "target", "/", "namespace", "pod", "container"),
              "namespace", "$1", "exported_namespace", "(.+)"),
              "pod", "$1", "exported_pod", "(.+)"),
              "container", "$1", "exported_container", "(.+)")))
