# Values for Varve's chart, as the release varve in the namespace monitoring. See ../README.md.
alertmanager:
  urls: [dns+http://alertmanager-operated.monitoring.svc:9093] # Resolves to every replica.
serviceMonitor:
  enabled: true
  tokenSecret: varve-metrics-token
prometheusRule:
  enabled: true
dashboards:
  enabled: true
