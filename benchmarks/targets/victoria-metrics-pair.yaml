# Like victoria-metrics.yaml, but set up for an HA pair that scrapes every 30s: both servers write to the same series,
# of which the store keeps one sample for each interval.
kind: victoria-metrics
binary: .tools/victoria-metrics
files:
  relabel.yaml: |
    - {action: labeldrop, regex: prometheus_replica}
processes:
  - name: victoria-metrics
    args:
      - --httpListenAddr={{http}}
      - --storageDataPath={{dir}}/data
      - --retentionPeriod=10y
      - --relabelConfig={{dir}}/relabel.yaml
      - --dedup.minScrapeInterval=30s
      - --search.latencyOffset=0s
      - --search.maxQueryDuration=10m
      - --search.maxSamplesPerQuery=0
    ready: /health
writeURL: http://{{victoria-metrics-1.http}}/api/v1/write
queryURL: http://{{victoria-metrics-1.http}}
noCache: {nocache: "1"}
