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
  # Scrape the pods that have a port with this name; see ../training/metrics.py.
  additionalPodMonitors:
    - name: training
      namespaceSelector: {any: true}
      selector: {matchLabels: {}}
      podMetricsEndpoints: [{port: train-metrics}]

# Without these labels, a workload's team is its namespace, a job has no user, and a GPU has no rack.
# If you restrict the metrics, keep those in gpu/sources/kubernetes*.yml and gpu/rules.
kube-state-metrics:
  metricLabelsAllowlist:
    - nodes=[rack]
    - "pods=[team,user,varve-ignore-stalls,jobset.sigs.k8s.io/jobset-name,\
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
