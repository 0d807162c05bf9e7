# Debian's single-node VictoriaMetrics. It has no WAL, so a crash loses recently acknowledged samples.
# The default 30 s query latency offset and the result cache are disabled.
name: victoria-metrics
binary: victoria-metrics
binaryEnv: VICTORIA_METRICS
versionCommand: [dpkg-query, --show, victoria-metrics]
args:
  - --httpListenAddr=127.0.0.1:{{port}}
  - --storageDataPath={{dir}}/data
  - --search.latencyOffset=0s
writeURL: http://127.0.0.1:{{port}}/api/v1/write
queryURL: http://127.0.0.1:{{port}}
readyURL: http://127.0.0.1:{{port}}/health
profileURL: http://127.0.0.1:{{port}}/debug/pprof/profile
data: "{{dir}}/data"
protocols: [1]
queryParams: {nocache: "1"}
history:
  args: [--retentionPeriod=10y, --search.maxQueryDuration=10m]
  mergeURL: http://127.0.0.1:{{port}}/internal/force_merge
  metricsURL: http://127.0.0.1:{{port}}/metrics
  busy: [vm_active_merges]
  sampleDirs: [small, big] # Persisted caches are not counted.
  indexDirs: [indexdb]
