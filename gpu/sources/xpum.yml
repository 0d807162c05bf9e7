# Intel XPU Manager 1.x. It follows the exporter's list of metrics, and is untested on hardware. Its uuid label is not
# known to be unique across nodes, so a GPU is identified by its position. The series of single tiles are not read.
source: xpum
exporter: Intel XPU Manager
vendor: intel
presence: ['xpum_power_watts{pci_bdf!="", sub_dev=""}']
labels:
  slot: [pci_bdf]
  model: [dev_name]
  pod: [kube_pod]
  namespace: [kube_namespace]
fields:
  utilization_ratio: [{metric: 'xpum_engine_ratio{sub_dev=""}'}]
  memory_used_bytes: [{metric: 'xpum_memory_used_bytes{sub_dev=""}'}]
  power_watts: [{metric: 'xpum_power_watts{sub_dev=""}'}]
  energy_joules_total: [{metric: 'xpum_energy_joules{sub_dev=""}'}]
  clock_hertz: [{metric: 'xpum_frequency_mhz{location="gpu", type="actual"}', factor: 1e6}]
  temperature_celsius: [{metric: 'xpum_temperature_celsius{location="gpu"}'}]
  memory_temperature_celsius: [{metric: 'xpum_temperature_celsius{location="mem"}'}]
