# A local VictoriaMetrics cluster with replication factor 3. Build vmstorage, vminsert and vmselect from a -cluster
# release tag, 1.150 or later. To add a vmstorage, list it in both storageNode flags too.
binary: .tools/victoria-metrics-cluster/vmstorage
args: ["--httpListenAddr={{http}}", --loggerLevel=WARN]
processes:
  - name: vmstorage
    replicas: 3
    args:
      - --storageDataPath={{dir}}/data/{{name}}
      - --vminsertAddr={{insert}}
      - --vmselectAddr={{select}}
      - --dedup.minScrapeInterval=1ms
    ready: /health
  - name: vminsert
    binary: vminsert
    args:
      - --storageNode={{vmstorage-1.insert}},{{vmstorage-2.insert}},{{vmstorage-3.insert}}
      - --replicationFactor=3
    ready: /health
  - name: vmselect
    binary: vmselect
    args:
      - --storageNode={{vmstorage-1.select}},{{vmstorage-2.select}},{{vmstorage-3.select}}
      - --dedup.minScrapeInterval=1ms
      - --search.latencyOffset=0s
      - --cacheDataPath={{dir}}/data/{{name}}
    ready: /health
writeURL: http://{{vminsert-1.http}}/insert/0/prometheus/api/v1/write
queryURL: http://{{vmselect-1.http}}/select/0/prometheus
noCache: {nocache: "1"}
