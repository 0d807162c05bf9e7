# Values for the kube-prometheus-stack chart, in the namespace monitoring. See ../README.md.
prometheus:
  prometheusSpec:
    replicas: 2 # The operator adds the label prometheus_replica, by which Varve deduplicates.
    externalLabels:
      cluster: gpu-1
    remoteWrite:
      - url: http://varve-write.monitoring.svc:9433/api/v1/write
        authorization:
          credentials: {name: varve-write-token, key: token}
        sendNativeHistograms: true
        queueConfig:
          retryOnRateLimit: true
    # Also select the monitors and rules of other releases, such as Varve and the GPU Operator.
    serviceMonitorSelectorNilUsesHelmValues: false
    podMonitorSelectorNilUsesHelmValues: false
    ruleSelectorNilUsesHelmValues: false

# Without these labels, a workload's team is its namespace, and a GPU has no rack.
kube-state-metrics:
  metricLabelsAllowlist:
    - nodes=[rack]
    - "pods=[team,varve-ignore-stalls,jobset.sigs.k8s.io/jobset-name,\
      leaderworkerset.sigs.k8s.io/name,leaderworkerset.sigs.k8s.io/group-index]"

grafana:
  envValueFrom:
    VARVE_TOKEN:
      secretKeyRef: {name: varve-read-token, key: token}
  additionalDataSources:
    - name: Varve
      uid: varve
      type: prometheus
      access: proxy
      url: http://varve-read.monitoring.svc:9433
      jsonData:
        httpMethod: POST
        timeInterval: 30s # The scrape interval.
        httpHeaderName1: Authorization
      secureJsonData:
        httpHeaderValue1: Bearer $VARVE_TOKEN
