# The optional features that work in both modes.
image: {tag: "1.0", pullSecrets: [registry]}
auth:
  credentials:
    - {name: ops, tenants: ["*"], scopes: [admin], certificate: ops.example.net}
  anonymousScopes: [read, metrics]
config:
  query: {timeout: 5m, split-samples: 30000000}
  web.tls.client-ca-file: /etc/varve/tls/tls.crt
  retention: ['{} raw 30d, downsampled 2y']
limits:
  tenants: {fleet: {max_series: 5000000}}
rules:
  fleet:
    text.yml: "  groups:\n  - name: indented\n    rules: [{record: one, expr: vector(1)}]\n"
  team(a):
    object.yaml:
      groups:
        - name: object
          rules:
            - {alert: Down, expr: up == 0, annotations: {summary: "{{ $labels.instance }} is down."}}
    operator.yaml:
      kind: PrometheusRule
      metadata: {name: operator}
      spec: {groups: [{name: object, rules: [{record: two, expr: 2}]}]}
prices:
  - {from: 2026-01-01, price: 2.5}
organization:
  teams:
    - {from: 2026-01-01, team: a, department: research, cost_center: "0047", budget: 2000000, per: year}
alertmanager:
  urls: [dns+http://alertmanager-operated.monitoring.svc:9093, https://alerts.example.net]
  existingSecret: my-alertmanager
tls: {existingSecret: my-tls}
pod:
  annotations: {a: b}
  labels: {a: b}
  nodeSelector: {pool: general}
  tolerations: [{key: dedicated, operator: Exists}]
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - {weight: 1, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {c: d}}}}
  priorityClassName: monitoring
  extraArgs: [--log.format=json]
  extraEnv: [{name: GOGC, value: "50"}]
  extraEnvFrom: [{secretRef: {name: my-environment}}]
  extraVolumes: [{name: extra, emptyDir: {}}]
  extraVolumeMounts: [{name: extra, mountPath: /extra}]
single:
  persistence: {storageClass: fast}
ingester:
  nodeSelector: {disk: nvme}
serviceAccount:
  annotations: {a: b}
service:
  type: LoadBalancer
  annotations: {a: b}
networkPolicy:
  httpFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
ingress: {enabled: true, host: varve.example.net, className: traefik, tlsSecret: my-ingress, annotations: {a: b}}
serviceMonitor:
  enabled: true
  labels: {release: monitoring}
  tokenSecret: my-token
  tlsConfig: {serverName: varve.example.net}
prometheusRule:
  enabled: true
  labels: {release: monitoring}
dashboards:
  enabled: true
  annotations: {grafana_folder: Varve}
