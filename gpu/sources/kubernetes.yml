# kube-state-metrics, and Kueue. The labels that name racks and teams must be in --metric-labels-allowlist.
source: kubernetes
scheduler: kubernetes
labels:
  pod: [exported_pod, pod]
  namespace: [exported_namespace, namespace]
  # The pods of a JobSet or a LeaderWorkerSet have several owners.
  workload: [label_jobset_sigs_k8s_io_jobset_name, label_leaderworkerset_sigs_k8s_io_name, owner_name]
  kind: [owner_kind]
  state: [phase]
  queue: [cluster_queue]
  replica: [label_leaderworkerset_sigs_k8s_io_group_index]
  resource: [resource, device, exported_container, container]
  profile: [resource, device, label_amd_com_compute_memory_partition]
  claim: [resourceclaim]
  consumer: [consumer_name]
  pool: [pool]
  # The model of a node without an exporter, from NVIDIA's feature discovery or AMD's node labeller.
  model: [label_nvidia_com_gpu_product, label_amd_com_gpu_product_name]
# The pods of these controllers do not wait for each other.
independent_kinds: ReplicaSet|ReplicationController|DaemonSet
fields:
  # A missing GPU whose node has left this list was removed on purpose, for example by an autoscaler.
  node_info: [{metric: kube_node_info}, {metric: kube_node_labels}]
  # Without NODE_NAME in its environment, an exporter reports its pod's name as the host name.
  node_alias: [{metric: 'kube_pod_info{pod=~".*(dcgm|metrics)-exporter.*", node!=""}'}]
  workload_info:
    - {metric: kube_pod_labels}
    - {metric: 'kube_pod_owner{owner_kind!~"Node|<none>|"}'}
    - {metric: 'kube_pod_owner{owner_kind=~"<none>|"}', kind: Pod}
  namespace_info: [{metric: kube_namespace_labels}]
  workload_pending: [{metric: 'kube_pod_status_phase{phase="Pending"}'}]
  workload_gated: [{metric: 'kube_pod_status_reason{reason="SchedulingGated"}', if: '>= 0'}]
  workload_running: [{metric: 'kube_pod_status_phase{phase="Running"}'}]
  workload_ended: [{metric: 'kube_pod_status_phase{phase=~"Succeeded|Failed"}'}]
  workload_submit_timestamp_seconds: [{metric: kube_pod_created}]
  workload_start_timestamp_seconds: [{metric: kube_pod_start_time}]
  workload_requested_gpus:
    - &requests
      metric: >-
        kube_pod_container_resource_requests{
          resource=~"(nvidia|amd).com.gpu(.shared)?|nvidia.com.mig.[0-9]g.[0-9]+gb(.me)?|gpu.intel.com.(i915|xe)"}
  # Dynamic Resource Allocation, since kube-state-metrics 2.21. NVIDIA's driver names a pool after its node, and a
  # MIG instance after its profile.
  claim_device:
    - metric: >-
        kube_resourceclaim_status_allocation_device_info{driver="gpu.nvidia.com", admin_access!="true", share_id=""}
  claim_consumer: [{metric: 'kube_resourceclaim_status_reserved_for{consumer_resource="pods"}'}]
  scrape_timestamp_seconds: [{metric: kube_node_info}, *requests]
  # Any other kind of accelerator, or part of one, so that the ledger notices if it cannot see its owner.
  workload_needs_gpu:
    - metric: >-
        kube_pod_container_resource_requests{
          resource=~"(?i).*(gpu|nvidia|amd.com|neuron|gaudi|ascend|[-./_0-9][nt]pu).*",
          resource!~"(nvidia|amd).com.gpu(.shared)?|nvidia.com.mig.[0-9]g.[0-9]+gb(.me)?|gpu.intel.com.(i915|xe)",
          resource!~"(?i).*(rdma|roce|sriov|hostdev|mlnx|nic|net|[-./_0-9]ib).*"}
  node_ready: [{metric: 'kube_node_status_condition{condition="Ready", status="true"}'}]
  node_closed:
    - {metric: kube_node_spec_unschedulable, reason: cordoned}
    # Taints that only repeat the state of the node, or reserve it for certain pods, are left out.
    - metric: >-
        kube_node_spec_taint{effect=~"NoSchedule|NoExecute",
          key!~"node.kubernetes.io/(not-ready|unreachable|unschedulable|(memory|pid)-pressure)",
          key!~"node.(cloudprovider.kubernetes|cilium).io/.*|node-role.*|(nvidia|amd).com/gpu",
          key!~"(?i)(.*/)?(gpu|sku|dedicated|reserved|reservation|team|tenant|workload|(node-?)?pool)"}
      reason: taint $key
      only_new: true
    - metric: >-
        kube_node_spec_taint{effect=~"NoSchedule|NoExecute", key=~"(nvidia|amd).com/gpu",
          value!~"(?i)|true|present|exists|1"}
      reason: taint $key=$value
      only_new: true
  node_fault:
    # node-problem-detector and NVSentinel set a condition to true for a problem.
    - metric: >-
        kube_node_status_condition{status="true",
          condition=~".*(Watch|Error|Fail|Fault|Problem|Unhealthy|Unavailable|NotReady|Missing|Deadlock|Read[Oo]nly).*",
          condition!~"No[A-Z].*"}
      reason: $condition
    # Any other condition counts if it turns true, unless it is known to be good news, no news, or caused by pods.
    - metric: >-
        kube_node_status_condition{status="true",
          condition!~".*(Watch|Error|Fail|Fault|Problem|Unhealthy|Unavailable|NotReady|Missing|Deadlock|Read[Oo]nly).*",
          condition!~".*(Ready|Healthy|Available|OK|Ok|Passed|Succeeded|Complete|Completed|Changed)",
          condition!~"No[A-Z].*|(Memory|Disk|PID)Pressure|Slurm.*State.*|Deprecated.*|EtcdIsVoter|Swap"}
      reason: $condition
      only_new: true
    # The agent of EKS sets conditions such as AcceleratedHardwareReady to false instead.
    - metric: >-
        kube_node_status_condition{status="false", condition=~".+(Ready|Healthy|OK|Ok|Passed)|No[A-Z].*Errors?",
          condition!~".*Not.*"}
      reason: $condition=false
  node_maintenance:
    - metric: >-
        kube_node_status_condition{status="true", condition=~".*(Maintenance|Scheduled|Upgrad|Terminat).*",
          condition!~".*(Error|Fail).*"}
      reason: $condition
    - metric: kube_node_spec_taint{key=~"(?i).*(maint|upgrad|reboot|terminat|ToBeDeleted|karpenter.sh/disrupt).*"}
      reason: taint $key
  # The device plugin lowers only the second of these for a GPU that it finds unhealthy.
  node_capacity_gpus:
    - metric: kube_node_status_capacity{resource=~"(nvidia|amd).com.gpu(.shared)?|gpu.intel.com.(i915|xe)"}
  node_allocatable_gpus:
    - metric: kube_node_status_allocatable{resource=~"(nvidia|amd).com.gpu(.shared)?|gpu.intel.com.(i915|xe)"}
  # The scheduler's own totals. With partitions or time slicing, it counts slices rather than boards.
  scheduler_capacity_gpus:
    - metric: >-
        kube_node_status_allocatable{
          resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)"}
      per: [node, resource]
  scheduler_allocated_gpus:
    - &slices
      metric: >-
        kube_pod_container_resource_requests{
          resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)"}
      per: [namespace, pod, container, resource]
  # Kueue's queue includes the pods that it gates. Any other pending pod has left that queue, or was never in it.
  scheduler_queued_gpus:
    - metric: >-
        kueue_cluster_queue_resource_pending{
          resource=~"(nvidia|amd).com.(gpu(.shared)?|mig.*|.px.nps.)|gpu.intel.com.(i915|xe)"}
      per: [cluster_queue, resource]
    - *slices
  # Each replica of Kueue's controller exports the same quotas.
  scheduler_quota_gpus:
    - metric: kueue_cluster_queue_nominal_quota{resource=~"(nvidia|amd).com.gpu|gpu.intel.com.(i915|xe)"}
      per: [cluster_queue, flavor, resource]
  scheduler_quota_slices:
    - metric: kueue_cluster_queue_nominal_quota{resource=~"(nvidia|amd).com.(gpu.shared|mig.*|.px.nps.)"}
      per: [cluster_queue, flavor, resource]
