# Single-node VictoriaMetrics 1.150 or later. It has no WAL, so a crash loses recently acknowledged samples.
kind: victoria-metrics
binary: .tools/victoria-metrics
processes:
  - name: victoria-metrics
    args:
      - --httpListenAddr={{http}}
      - --storageDataPath={{dir}}/data
      - --retentionPeriod=10y
      - --search.latencyOffset=0s
      - --search.maxQueryDuration=10m
      - --search.maxSamplesPerQuery=0
      - --search.maxPointsSubqueryPerTimeseries=1000000
    ready: /health
writeURL: http://{{victoria-metrics-1.http}}/api/v1/write
queryURL: http://{{victoria-metrics-1.http}}
noCache: {nocache: "1"}
