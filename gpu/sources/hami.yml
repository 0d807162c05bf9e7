# The scheduler of HAMi. dcgm-exporter names no pods for the GPUs that it shares.
source: hami
labels:
  id: [device_uuid, deviceuuid]
  pod: [podname, exported_pod, pod]
  namespace: [podnamespace, exported_namespace, namespace]
  resource: [container_index, containeridx]
fields:
  holder: [{metric: hami_vgpu_memory_allocated_bytes}, {metric: vGPUMemoryAllocated}, {metric: vGPUPodsDeviceAllocated}]
  holder_memory_bytes:
    - {metric: hami_vgpu_memory_allocated_bytes}
    - {metric: vGPUMemoryAllocated}
    - {metric: vGPUPodsDeviceAllocated}
  holder_cores_ratio: # All of these are in percent.
    - {metric: hami_vgpu_core_allocated_ratio, factor: 0.01}
    - {metric: vGPUCoreAllocated, factor: 0.01}
    - {metric: vGPUCorePercentage, factor: 0.01}
  shared_memory_bytes: [{metric: hami_gpu_memory_limit_bytes, if: "> 0"}, {metric: GPUDeviceMemoryLimit, if: "> 0"}]
