name: varve
binary: bin/varve # make build
binaryEnv: VARVE
version: [--version]
args:
  - --web.listen-address=127.0.0.1:{{port}}
  - --storage.path={{dir}}/data
  - --no-gpu.model # The peers evaluate no rules either. The rules benchmark measures the model.
writeURL: http://127.0.0.1:{{port}}/api/v1/write
queryURL: http://127.0.0.1:{{port}}
readyURL: http://127.0.0.1:{{port}}/-/ready
profileURL: http://127.0.0.1:{{port}}/debug/pprof/profile
data: "{{dir}}/data"
walDirs: [wal, wbl]
protocols: [1, 2]
history:
  args: # Shorten delays so that uploads and compaction finish promptly.
    - --ingester.maintenance-interval=1s
    - --ingester.idle-timeout=20s
    - --ingester.visible-after=3s
    - --compactor.interval=5s
    - --compactor.wait-period=1s
    - --compactor.deletion-delay=2s
    - --query.timeout=10m
  writeArgs: [--compactor.interval=24h]
  metricsURL: http://127.0.0.1:{{port}}/metrics
  busy: [varve_ingester_memory_series, varve_ingester_blocks_pending_upload, varve_compactor_todo_compactions]
  data: "{{dir}}/data/bucket"
