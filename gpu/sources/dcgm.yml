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
enable: {where: Add to the counters file of dcgm-exporter (--collectors), line: "$metric, $type, for Varve"}
fields:
  utilization_ratio: [{metric: 'DCGM_FI_DEV_GPU_UTIL{GPU_I_ID=""}', factor: 0.01}]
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
  temperature_limit_celsius: [{metric: DCGM_FI_DEV_GPU_MAX_OP_TEMP}]
  memory_temperature_celsius: [{metric: DCGM_FI_DEV_MEMORY_TEMP, limit: 95}]
  memory_temperature_limit_celsius: [{metric: DCGM_FI_DEV_MEM_MAX_OP_TEMP}]
  thermal_throttling_ratio:
    - {metric: DCGM_FI_DEV_THERMAL_VIOLATION, function: rate, factor: 1e-9}
    - {metric: DCGM_FI_DEV_CLOCKS_EVENT_REASONS, bits: 0x60}
  power_brake: [{metric: DCGM_FI_DEV_CLOCKS_EVENT_REASONS, bits: 0x80}]
  hardware_slowdown: [{metric: DCGM_FI_DEV_CLOCKS_EVENT_REASONS, bits: 0x08}]
  power_limit_watts: [{metric: DCGM_FI_DEV_POWER_MGMT_LIMIT}]
  nvlink_transmit_bytes_per_second: [{metric: DCGM_FI_PROF_NVLINK_TX_BYTES}]
  nvlink_receive_bytes_per_second: [{metric: DCGM_FI_PROF_NVLINK_RX_BYTES}]
  pcie_transmit_bytes_per_second: [{metric: DCGM_FI_PROF_PCIE_TX_BYTES}]
  pcie_receive_bytes_per_second: [{metric: DCGM_FI_PROF_PCIE_RX_BYTES}]
  recent_corrected_ecc_errors: [{metric: DCGM_FI_DEV_ECC_SBE_VOL_TOTAL}]
  uncorrected_ecc_errors: [{metric: DCGM_FI_DEV_ECC_DBE_VOL_TOTAL}]
  recent_uncorrectable_remapped_rows: [{metric: DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS}]
  row_remap_pending: [{metric: DCGM_FI_DEV_ROW_REMAP_PENDING}]
  row_remap_failed: [{metric: DCGM_FI_DEV_ROW_REMAP_FAILURE}]
  recent_pcie_replays: [{metric: DCGM_FI_DEV_PCIE_REPLAY_COUNTER}]
  pcie_width: [{metric: DCGM_FI_DEV_PCIE_LINK_WIDTH}]
  pcie_max_width: [{metric: DCGM_FI_DEV_PCIE_MAX_LINK_WIDTH}]
  recent_link_errors:
    - {metric: DCGM_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL}
    - {metric: DCGM_FI_DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL}
    - {metric: DCGM_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL}
    - {metric: DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL}
    # Blackwell has these instead. Its other counts are of traffic, of bit errors that the link repairs, and of packets
    # that were damaged or held up elsewhere in the fabric. With DCGM 4.4.1, enabling them can hide ECC errors.
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_ERRORS, optional: true}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_MALFORMED_PACKET_ERRORS, optional: true}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_GENERAL_ERRORS, optional: true}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_BUFFER_OVERRUN_ERRORS, optional: true}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_RX_SYMBOL_ERRORS, optional: true}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_LOCAL_LINK_INTEGRITY_ERRORS, optional: true}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_SUCCESSFUL_EVENTS, optional: true}
    - {metric: DCGM_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_FAILED_EVENTS, optional: true}
  xid: [{metric: DCGM_FI_DEV_XID_ERRORS}]
  # Other checks, such as those of IMEX and NVLink, also fail on GPUs that work. XIDs count by their class.
  unhealthy:
    - metric: >-
        DCGM_EXP_GPU_HEALTH_STATUS{health_error_code=~
          ".*_(DBE_.*|PAGES_LIMIT|FAULTY_MEMORY|REMAP_FAILURE|UNCONTAINED_ERROR|OFF_BUS|RECOVERY.*_(RESET|REBOOT))"}
      if: ">= 20"
  failed_check: [{metric: 'DCGM_EXP_GPU_HEALTH_STATUS{health_error_code!~"DCGM_FR_(OK|XID_ERROR)"}', if: ">= 20"}]
  # kube-state-metrics does not count the devices of a DRA claim.
  scheduler_claimed_gpus:
    - {metric: 'DCGM_FI_DEV_GPU_TEMP{dra_claim_name!=""}', if: ">= bool 0", per: [UUID, GPU_I_ID], kind: kubernetes}
