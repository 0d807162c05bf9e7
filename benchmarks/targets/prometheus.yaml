# Prometheus 2.x, from PATH or $PROMETHEUS. `make tools` installs it as .tools/prometheus-2.
name: prometheus
binary: prometheus
binaryEnv: PROMETHEUS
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
protocols: [1]
