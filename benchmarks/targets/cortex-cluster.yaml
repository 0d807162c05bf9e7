# A local Cortex cluster with replication factor 3. Build a release and install it as .tools/cortex.
name: cortex-cluster
binary: benchmarks/clusters/cortex.sh
versionCommand: [.tools/cortex, -version]
args: [
  "{{cwd}}/.tools/cortex", "{{dir}}", "{{port1}}", "{{port2}}", "{{port3}}", "{{port4}}", "{{port5}}",
  "{{port6}}", "{{port7}}", "{{port8}}", "{{port9}}", "{{port10}}", "{{port11}}", "{{port12}}", "{{port13}}",
  "{{port14}}", "{{port15}}",
]
writeURL: http://127.0.0.1:{{port1}}/api/v1/push
queryURL: http://127.0.0.1:{{port2}}/prometheus
readyURL: http://127.0.0.1:{{port2}}/ready
data: "{{dir}}"
walDirs: [wal]
protocols: [1]
