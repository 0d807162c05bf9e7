# A local VictoriaMetrics cluster with replication factor 3. Build vmstorage, vminsert and vmselect from a -cluster
# release tag and install them in .tools/victoria-metrics-cluster.
name: victoria-metrics-cluster
binary: benchmarks/clusters/victoria-metrics.sh
versionCommand: [sh, -c, ".tools/victoria-metrics-cluster/vminsert -version"]
args: [
  "{{cwd}}/.tools/victoria-metrics-cluster", "{{dir}}", "{{port1}}", "{{port2}}", "{{port3}}", "{{port4}}",
  "{{port5}}", "{{port6}}", "{{port7}}", "{{port8}}", "{{port9}}", "{{port10}}", "{{port11}}",
]
writeURL: http://127.0.0.1:{{port1}}/insert/0/prometheus/api/v1/write
queryURL: http://127.0.0.1:{{port2}}/select/0/prometheus
readyURL: http://127.0.0.1:{{port2}}/health
data: "{{dir}}"
protocols: [1]
queryParams: {nocache: "1"}
