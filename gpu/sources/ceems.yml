# CEEMS. Under Kubernetes, the GPU's exporter names the same pods.
source: ceems
labels: {id: [gpuuuid], job: [uuid], user: [user]}
fields:
  holder: [{metric: 'ceems_compute_unit_gpu_index_flag{manager!="k8s"}', if: "> 0"}]
