# The scheduler of HAMi. dcgm-exporter names no pods for the GPUs that it shares.
source: hami
labels:
  id: [device_uuid, deviceuuid]
  pod: [podname, exported_pod, pod]
  namespace: [podnamespace, exported_namespace, namespace]
fields:
  holder: [{metric: hami_vgpu_memory_allocated_bytes}, {metric: vGPUMemoryAllocated}, {metric: vGPUPodsDeviceAllocated}]
