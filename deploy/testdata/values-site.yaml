# What a site adds to fit the chart into its cluster.
image: {digest: "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"}
commonLabels: {cost-center: "42", release: common}
serviceAccount: {create: false, name: my-account, annotations: null}
backup: {enabled: true, existingSecret: my-backup}
pod:
  extraInitContainers: [{name: prepare, image: example}]
  extraContainers: [{name: logs, image: example}]
querier:
  extraContainers: [{name: cache, image: example}]
networkPolicy:
  extraIngress: [{ports: [{port: 8080, protocol: TCP}]}]
extraObjects:
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: '{{ include "varve.name" . }}-object', namespace: metrics, labels: {cost-center: "42"}}
  - |
    apiVersion: v1
    kind: ConfigMap
    metadata:
      name: text
      namespace: {{ .Release.Namespace }}
      labels: {{- include "varve.labels" . | nindent 4 }}
    data: {literal: '{{ "{{" }} $value }}'}
