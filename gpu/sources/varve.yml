# The conditions of Varve's own hardware alerts, as faults. One of them explains why its node is taken out of service
# soon afterward. The model needs no entry for XIDs, for missing and unhealthy GPUs, or for ports that go down.
source: varve
fields:
  node_fault:
    - {reason: GPUTemperatureHigh, metric: 'varve:gpu_temperature_headroom_celsius', if: "<= 3"}
    - {reason: GPUMemoryTemperatureHigh, metric: 'varve:gpu_memory_temperature_headroom_celsius', if: "<= 5"}
    - {reason: GPUThermalThrottling, metric: 'varve:gpu_thermal_throttling_ratio', if: "> 0.1"}
    - {reason: GPUPowerBrake, metric: 'varve:gpu_power_brake'}
    - {reason: GPUHardwareSlowdown, metric: 'varve:gpu_hardware_slowdown'}
    - {reason: GPURowRemapPending, metric: 'varve:gpu_row_remap_pending'}
    - {reason: GPUUncorrectableMemoryErrors, metric: 'varve:gpu_uncorrected_ecc_errors'}
    - {reason: GPUUncorrectableMemoryErrors, metric: 'varve:gpu_recent_uncorrectable_remapped_rows'}
    - {reason: GPUCorrectedMemoryErrors, metric: 'varve:gpu_recent_corrected_ecc_errors', if: "> 1000"}
    - {reason: GPUHealthCheckFailing, metric: 'varve:gpu_failed_check'}
    - {reason: GPULinkErrors, metric: 'varve:gpu_recent_link_errors', if: "> 100"}
    - {reason: GPUPCIeReplays, metric: 'varve:gpu_recent_pcie_replays', if: "> 100"}
    - {reason: GPUPCIeWidthDegraded, metric: 'varve:gpu_pcie_width_ratio', if: "< 1"}
    - {reason: PortRateDegraded, metric: 'varve:port_expected_rate_bytes_per_second'}
    - {reason: PortFailing, metric: 'varve:port_errors{kind="symbol"}', if: "> 2"}
    - {reason: PortFailing, metric: 'varve:port_errors{kind=~"link_integrity|buffer_overrun"}'}
    - {reason: CoolantSupplyTemperatureHigh, metric: 'varve:coolant_supply_temperature_celsius', if: "> 45"}
    - {reason: CoolantLeak, metric: 'varve:coolant_leak'}
