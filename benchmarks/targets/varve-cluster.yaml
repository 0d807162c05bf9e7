# A local Varve cluster with replication factor 3.
name: varve-cluster
binary: benchmarks/clusters/varve.sh
versionCommand: [bin/varve, --version]
args: [
  "{{cwd}}/bin/varve", "{{dir}}", "{{port1}}", "{{port2}}", "{{port3}}", "{{port4}}", "{{port5}}", "{{port6}}",
  "{{port7}}", "{{port8}}", "{{port9}}", "{{port10}}", "{{port11}}", "{{port12}}", "{{port13}}", "{{port14}}",
  "{{port15}}",
]
writeURL: http://127.0.0.1:{{port3}}/api/v1/write
queryURL: http://127.0.0.1:{{port4}}
readyURL: http://127.0.0.1:{{port4}}/-/ready
data: "{{dir}}"
walDirs: [wal, wbl]
protocols: [1, 2]
