# Prometheus 3.x. Run `make tools` or set PROMETHEUS3 to the binary.
name: prometheus-3
binary: .tools/prometheus-3
binaryEnv: PROMETHEUS3
version: [--version]
args:
  - --config.file=/dev/null
  - --web.enable-remote-write-receiver
  - --web.listen-address=127.0.0.1:{{port}}
  - --storage.tsdb.path={{dir}}/data
writeURL: http://127.0.0.1:{{port}}/api/v1/write
queryURL: http://127.0.0.1:{{port}}
readyURL: http://127.0.0.1:{{port}}/-/ready
profileURL: http://127.0.0.1:{{port}}/debug/pprof/profile
data: "{{dir}}/data"
walDirs: [wal, wbl]
protocols: [1, 2]
history:
  args: [--storage.tsdb.retention.time=1y]
