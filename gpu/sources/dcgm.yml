# NVIDIA's dcgm-exporter. Names are those of release 4.8; Varve's metric aliases extend them to later ones and 1.x.
source: dcgm
exporter: dcgm-exporter
vendor: nvidia
presence:
  - DCGM_FI_DEV_GPU_TEMP
  - DCGM_FI_DEV_GPU_UTIL
  # Since release 4.9, only memory and profiling series show the MIG instances of a GPU.
  - DCGM_FI_DEV_FB_USED{GPU_I_ID!=""}
  - DCGM_FI_PROF_GR_ENGINE_ACTIVE{GPU_I_ID!=""}
  - DCGM_FI_DEV_POWER_USAGE
labels:
  id: [UUID, uuid]
  index: [gpu]
  slot: [pci_bus_id]
  model: [modelName]
  driver: [DCGM_FI_DRIVER_VERSION, DCGM_FI_SYSTEM_DRIVER_VERSION]
  serial: [DCGM_FI_DEV_SERIAL, DCGM_FI_DEV_BOARD_SERIAL]
  partition: [GPU_I_ID]
  profile: [GPU_I_PROFILE]
  check: [health_error_code]
  job: [hpc_job]
  slice: [vgpu]
  pod: [exported_pod, pod_name, pod]
  namespace: [exported_namespace, pod_namespace, namespace]
placeholder_ids: (GPU-)?(0{8}[0-]*|f{8}[f-]*)
exporter_pods: .*dcgm-exporter.*
# The pods of Run:ai and KAI hold a GPU on behalf of the workloads that share it.
reservation_namespaces: runai-reservation|kai-resource-reservation
# A MIG profile names its compute slices. How many there are depends on the model.
partitions:
  - {model: '.*\b(A30|RTX PRO 6000)\b.*', profile: '(?:\dc\.)?(\d)g\..*', share: $1/4}
  - {model: '.*\b([AH][18]00|H20|G?H200|G?B[23]00)X?\b.*', profile: '(?:\dc\.)?(\d)g\..*', share: $1/7}
# The exporter often fails to map MIG instances to pods. One that holds more memory than this is in use.
idle_partition_bytes: 268435456
rated_power: # The first match counts.
  - {model: '.*\bGB300\b.*', watts: 1400}
  - {model: '.*\bGB200\b.*', watts: 1200}
  - {model: '.*\bB300\b.*', watts: 1100}
  - {model: '.*\bB200\b.*', watts: 1000}
  - {model: '.*\bH200.NVL\b.*', watts: 600}
  - {model: '.*\bH100.NVL\b.*', watts: 400}
  - {model: '.*\bH[18]00.PCIe\b.*', watts: 350}
  - {model: '.*\b(H[128]00|GH200)\b.*', watts: 700}
  - {model: '.*\bA100.PCIE.40GB\b.*', watts: 250}
  - {model: '.*\bA[18]00.*PCIe\b.*', watts: 300}
  - {model: '.*\bA[18]00\b.*', watts: 400}
  - {model: '.*\bL40S\b.*', watts: 350}
  - {model: '.*\b(L40|A40)\b.*', watts: 300}
  - {model: '.*\bL4\b.*', watts: 72}
  - {model: '.*\bT4\b.*', watts: 70}
# Every release accepts the names below. From 4.10, two lines for one field must be identical, so each help text is that
# of deploy/examples/dcgm-exporter/counters.csv.
enable:
  where: Add to the counters file of dcgm-exporter (--collectors), unless it has the field under another name
  line: $metric, $type, $help
  defaults: "DCGM_FI_(DEV_((GPU|MEM_COPY|ENC|DEC)_UTIL|FB_.*|POWER_USAGE|TOTAL_ENERGY_CONSUMPTION|SM_CLOCK|\
    (GPU|MEMORY)_TEMP|.*_REMAPPED_ROWS|ROW_REMAP_FAILURE|PCIE_REPLAY_COUNTER|XID_ERRORS)|\
    PROF_(GR_ENGINE_ACTIVE|PIPE_TENSOR_ACTIVE|DRAM_ACTIVE|PCIE_.X_BYTES))"
fields:
  utilization_ratio:
    - {metric: 'DCGM_FI_DEV_GPU_UTIL{GPU_I_ID=""}', factor: 0.01}
    - {metric: 'DCGM_FI_PROF_GR_ENGINE_ACTIVE{GPU_I_ID=""}', optional: true}
  partition_utilization_ratio: [{metric: 'DCGM_FI_PROF_GR_ENGINE_ACTIVE{GPU_I_ID!=""}'}]
  memory_activity_ratio: [{metric: DCGM_FI_DEV_MEM_COPY_UTIL, factor: 0.01}]
  media_activity_ratio: [{metric: DCGM_FI_DEV_ENC_UTIL, factor: 0.01}, {metric: DCGM_FI_DEV_DEC_UTIL, factor: 0.01}]
  sm_activity_ratio: [{metric: DCGM_FI_PROF_SM_ACTIVE}]
  tensor_activity_ratio: [{metric: DCGM_FI_PROF_PIPE_TENSOR_ACTIVE}]
  memory_used_bytes: [{metric: DCGM_FI_DEV_FB_USED, factor: 1048576}]
  memory_free_bytes: [{metric: DCGM_FI_DEV_FB_FREE, factor: 1048576}]
  memory_reserved_bytes: [{metric: DCGM_FI_DEV_FB_RESERVED, factor: 1048576}]
  power_watts: [{metric: DCGM_FI_DEV_POWER_USAGE}]
  energy_joules_total: [{metric: DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION, factor: 0.001}]
  clock_hertz: [{metric: DCGM_FI_DEV_SM_CLOCK, factor: 1e6}]
  temperature_celsius: [{metric: DCGM_FI_DEV_GPU_TEMP, limit: 87}]
  temperature_limit_celsius: [{metric: DCGM_FI_DEV_GPU_MAX_OP_TEMP, help: Temperature limit of the GPU (C).}]
  memory_temperature_celsius: [{metric: DCGM_FI_DEV_MEMORY_TEMP, limit: 95}]
  memory_temperature_limit_celsius: [{metric: DCGM_FI_DEV_MEM_MAX_OP_TEMP, help: Temperature limit of the memory (C).}]
  # From 4.9, the exporter does not start if it is to export the mask of reasons. All releases can count the samples
  # with each reason instead, by default among the ten of the last five minutes. A single sample would then outlast an
  # alert's delay, so the bits select a count of two or more.
  thermal_throttling_ratio:
    - metric: DCGM_FI_DEV_THERMAL_VIOLATION
      function: rate
      factor: 1e-9
      help: Time in which heat lowered the clock (ns).
    - &clock_events
      metric: DCGM_EXP_CLOCK_EVENTS_COUNT{clock_event=~"[hs]w_thermal"}
      bits: 0xfffffe
      help: Recent samples with a lowered clock.
    - {metric: DCGM_FI_DEV_CLOCKS_EVENT_REASONS, bits: 0x60, optional: true}
  power_brake:
    - {<<: *clock_events, metric: 'DCGM_EXP_CLOCK_EVENTS_COUNT{clock_event="hw_power_brake"}'}
    - {metric: DCGM_FI_DEV_CLOCKS_EVENT_REASONS, bits: 0x80, optional: true}
  hardware_slowdown:
    - {<<: *clock_events, metric: 'DCGM_EXP_CLOCK_EVENTS_COUNT{clock_event="hw_slowdown"}'}
    - {metric: DCGM_FI_DEV_CLOCKS_EVENT_REASONS, bits: 0x08, optional: true}
  power_limit_watts: [{metric: DCGM_FI_DEV_POWER_MGMT_LIMIT}]
  nvlink_transmit_bytes_per_second: [{metric: DCGM_FI_PROF_NVLINK_TX_BYTES}]
  nvlink_receive_bytes_per_second: [{metric: DCGM_FI_PROF_NVLINK_RX_BYTES}]
  pcie_transmit_bytes_per_second: [{metric: DCGM_FI_PROF_PCIE_TX_BYTES}]
  pcie_receive_bytes_per_second: [{metric: DCGM_FI_PROF_PCIE_RX_BYTES}]
  recent_corrected_ecc_errors:
    - {metric: DCGM_FI_DEV_ECC_SBE_VOL_TOTAL, help: Corrected ECC errors since the last reset.}
  uncorrected_ecc_errors:
    - {metric: DCGM_FI_DEV_ECC_DBE_VOL_TOTAL, help: Uncorrectable ECC errors since the last reset.}
  recent_uncorrectable_remapped_rows: [{metric: DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS}]
  row_remap_pending: [{metric: DCGM_FI_DEV_ROW_REMAP_PENDING, help: 1 if a row remapping waits for a reset.}]
  row_remap_failed: [{metric: DCGM_FI_DEV_ROW_REMAP_FAILURE}]
  recent_pcie_replays: [{metric: DCGM_FI_DEV_PCIE_REPLAY_COUNTER}]
  pcie_width: [{metric: DCGM_FI_DEV_PCIE_LINK_WIDTH, help: PCIe lanes in use.}]
  pcie_max_width: [{metric: DCGM_FI_DEV_PCIE_MAX_LINK_WIDTH, help: PCIe lanes available.}]
  recent_link_errors:
    - {metric: DCGM_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL, help: CRC errors in NVLink flow control.}
    - {metric: DCGM_FI_DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL, help: CRC errors in NVLink data.}
    - {metric: DCGM_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL, help: Repeated NVLink transfers.}
    - {metric: DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL, help: NVLink recoveries.}
    # Hopper counts in these, and leaves those above at 0.
    - metric: DCGM_FI_DEV_NVLINK_ERROR_DL_CRC
      model: &hopper '.*\b(H[18]00|H20|G?H200)X?\b.*'
      help: NVLink CRC errors.
    - {metric: DCGM_FI_DEV_NVLINK_ERROR_DL_REPLAY, model: *hopper, help: Repeated NVLink transfers.}
    - {metric: DCGM_FI_DEV_NVLINK_ERROR_DL_RECOVERY, model: *hopper, help: NVLink recoveries.}
    # Blackwell has these instead. Its other counts are of traffic, of bit errors that the link repairs, and of packets
    # that were damaged or held up elsewhere in the fabric. With DCGM 4.4.1, enabling them can hide ECC errors.
    - metric: DCGM_FI_DEV_NVLINK_COUNT_RX_ERRORS
      model: &blackwell '.*\bG?B[123]00\b.*'
      help: NVLink packets that arrived damaged.
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_MALFORMED_PACKET_ERRORS, model: *blackwell, help: Malformed NVLink packets.}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_GENERAL_ERRORS, model: *blackwell, help: NVLink packets with a wrong header.}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_BUFFER_OVERRUN_ERRORS, model: *blackwell, help: Dropped NVLink packets.}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_SYMBOL_ERRORS, model: *blackwell, help: Uncorrected NVLink symbols.}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_LOCAL_LINK_INTEGRITY_ERRORS, model: *blackwell, help: Bursts of NVLink errors.}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_SUCCESSFUL_EVENTS, model: *blackwell, help: NVLinks restored.}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_FAILED_EVENTS, model: *blackwell, help: NVLinks not restored.}
  xid: [{metric: DCGM_FI_DEV_XID_ERRORS}]
  # Other checks, such as those of IMEX and NVLink, also fail on GPUs that work. XIDs count by their class.
  unhealthy:
    - metric: >-
        DCGM_EXP_GPU_HEALTH_STATUS{health_error_code=~
          ".*_(DBE_.*|PAGES_LIMIT|FAULTY_MEMORY|REMAP_FAILURE|UNCONTAINED_ERROR|OFF_BUS|RECOVERY.*_(RESET|REBOOT))"}
      if: ">= 20"
      help: &health Result of each DCGM health check.
  failed_check:
    - {metric: 'DCGM_EXP_GPU_HEALTH_STATUS{health_error_code!~"DCGM_FR_(OK|XID_ERROR)"}', if: ">= 20", help: *health}
  # kube-state-metrics does not count the devices of a DRA claim.
  scheduler_claimed_gpus:
    - {metric: 'DCGM_FI_DEV_GPU_TEMP{dra_claim_name!=""}', if: ">= bool 0", per: [UUID, GPU_I_ID], kind: kubernetes}
