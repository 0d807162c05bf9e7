# Prometheus 3. Run `make tools` first.
binary: .tools/prometheus-3
processes:
  - name: prometheus
    args:
      - --config.file=/dev/null
      - --web.enable-remote-write-receiver
      - --web.remote-write-receiver.accepted-protobuf-messages=prometheus.WriteRequest
      - --web.remote-write-receiver.accepted-protobuf-messages=io.prometheus.write.v2.Request
      - --web.listen-address={{http}}
      - --storage.tsdb.path={{dir}}/data
    ready: /-/ready
writeURL: http://{{prometheus-1.http}}/api/v1/write
queryURL: http://{{prometheus-1.http}}
